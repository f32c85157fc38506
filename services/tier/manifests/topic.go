package manifests

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
)

// written is the newest manifest that this broker knows to be in a bucket.
type written struct {
	version uint64
	at      time.Time
	starts  map[storage.RangeID]storage.Offset // of the topic's ranges, as it tells them
	to      root.Place                         // of the cluster's manifest
	none    bool                               // the bucket was asked and has none
}

// settleTopic writes a topic's state into every bucket that knows the topic, where it has changed since and the last one is old enough. A restore may begin with
// any of them, and is to find there what was deleted since. It is written behind a read of the metadata that nobody can have overtaken, so that a deposed leader cannot
// give a version another content. Only a failure of the policy's bucket is an error; the others are tried again with the next look.
func (s *Service) settleTopic(ctx context.Context, t *metadata.Topic, known map[root.Place]written) error {
	now, own := time.Now(), s.topics.Place(s.topics.Policy(t).Bucket)
	first := ""
	if p := s.topics.Policy(t); p.Tiering {
		first = p.Bucket
	}
	all := s.homes(t, first)
	hasty, cancel := context.WithTimeout(ctx, leftPatience)
	defer cancel()
	left, err := s.mentioned(hasty, t, all, known)
	if err != nil {
		s.log.DebugContext(ctx, "a bucket cannot be asked whether it knows a topic", "topic", t.Name, "error", err)
	}
	var due []root.Place // the policy's first
	for _, at := range append(all, left...) {
		if known[at].stands(t.MetaVersion, now, s.cfg.Again) || s.buckets.Lost(at.URL) {
			continue
		}
		if at == own {
			due = slices.Insert(due, 0, at)
		} else if s.answers(hasty, at) == nil {
			due = append(due, at)
		}
	}
	if len(due) == 0 {
		return nil
	}
	latest, err := s.latest(ctx, t.Name, t.UID)
	if err != nil {
		return err
	}
	note := func(all []root.Place, errs []error) error {
		for i, at := range all {
			if errs[i] == nil {
				known[at] = written{version: latest.MetaVersion, at: now, starts: startsOf(latest)}
			}
			if b, berr := s.buckets.Get(ctx, at.URL); at != own && berr == nil {
				b.Left.Observe(time.Now(), errs[i])
			}
		}
		return errors.Join(errs...)
	}
	if due[0] == own {
		err = note(due[:1], s.tell(ctx, due[:1], latest))
		due = due[1:]
	}
	hasty, cancel = context.WithTimeout(ctx, leftPatience)
	defer cancel()
	if lerr := note(due, s.tell(hasty, due, latest)); lerr != nil {
		s.log.DebugContext(ctx, "a bucket that a topic has left does not have its newest state yet", "topic", t.Name, "error", lerr)
	}
	return err
}

// leftPatience is how long a topic waits for a bucket that it has left. One that has not answered is left alone for a while.
const leftPatience = 30 * time.Second

var errLeftAlone = fmt.Errorf("the bucket has not answered a moment ago: %w", storage.ErrUnavailable)

// manifestEvery is the least time between two manifests of a topic.
const manifestEvery = time.Minute

// stands reports whether a manifest need not be written now. The store may have lost it: it is written again now and then, which changes nothing if it is there.
func (w written) stands(version uint64, now time.Time, again time.Duration) bool {
	since := now.Sub(w.at)
	return w.version > 0 && since >= 0 && (version == w.version && since < again || since < manifestEvery)
}

// homes are the places of the buckets in which a topic's manifests belong by its record: the first, if there is one, and those that hold objects of it.
func (s *Service) homes(t *metadata.Topic, first string) (out []root.Place) {
	last := ""
	add := func(url string) {
		if url == last {
			return // mostly
		}
		if last = url; !slices.Contains(out, s.topics.Place(url)) {
			out = append(out, s.topics.Place(url))
		}
	}
	add(first)
	for seg := range topics.Closed(t) {
		if seg.Object != nil && seg.Object.Origin == nil { // others' are only read
			add(seg.Object.Bucket)
		}
	}
	return out
}

// mentioned are the places of other buckets of this cluster that have manifests of a topic: what it had there is gone, and its policy names another. What they answer is kept
// in known. The error is that of those that could not be asked.
func (s *Service) mentioned(ctx context.Context, t *metadata.Topic, homes []root.Place, known map[root.Place]written) (out []root.Place, err error) {
	for _, c := range s.topics.CachedState().Buckets {
		at := s.topics.Place(c.URL)
		if c.MovedTo != "" || slices.Contains(homes, at) {
			continue
		}
		w, asked := known[at]
		if !asked {
			found, aerr := s.mentions(ctx, at, t.UID)
			if aerr != nil {
				err = errors.Join(err, aerr)
				continue
			}
			w.none = !found
			known[at] = w
		}
		if !w.none {
			out = append(out, at)
		}
	}
	return out, err
}

// mentions reports whether a bucket has a manifest of a topic.
func (s *Service) mentions(ctx context.Context, at root.Place, uid storage.TopicUID) (bool, error) {
	b, err := s.buckets.Get(ctx, at.URL)
	if err == nil {
		err = b.Wait(ctx) // one that does not answer is not asked
	}
	if errors.Is(err, claim.ErrTaken) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	if b.Left.IsOpen(time.Now()) {
		return false, errLeftAlone
	}
	versions, err := manifest.Versions(ctx, b, manifest.Ref{Cluster: s.buckets.Cluster, Topic: uid})
	b.Left.Observe(time.Now(), err)
	return len(versions) > 0, err
}

// answers is nil if a bucket that a topic has left can be asked now, as far as is known.
func (s *Service) answers(ctx context.Context, at root.Place) error {
	b, err := s.buckets.Get(ctx, at.URL)
	if err != nil {
		return err
	}
	if b.Left.IsOpen(time.Now()) {
		return errLeftAlone
	}
	return b.May()
}

// latest is a topic as of everything that was decided before the call.
func (s *Service) latest(ctx context.Context, name string, uid storage.TopicUID) (*metadata.Topic, error) {
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err != nil {
		return nil, err
	}
	if t.UID != uid {
		return nil, fmt.Errorf("manifest of topic %s: the name is another topic's now: %w", name, storage.ErrTopicNotFound)
	}
	return t, nil
}

// tell writes a topic's state into buckets, into all at once: one that does not answer keeps no other from it. The errors are in their order. Those that another copy of this
// cluster has are left alone.
func (s *Service) tell(ctx context.Context, all []root.Place, t *metadata.Topic) []error {
	errs := make([]error, len(all))
	var running sync.WaitGroup
	for i, at := range all {
		if !s.buckets.Lost(at.URL) {
			running.Go(func() { errs[i] = s.putAt(ctx, at, t) })
		}
	}
	running.Wait()
	return errs
}

func (s *Service) putAt(ctx context.Context, at root.Place, t *metadata.Topic) error {
	b, err := s.buckets.Get(ctx, at.URL)
	if err != nil {
		return err
	}
	return s.writeTo(ctx, b, t)
}

// WriteTopic writes the present state of a topic, and where its consumer groups stand, into its bucket and returns its version. Errors: storage.ErrTopicNotFound, storage.ErrUnavailable,
// or those of manifest.Write.
func (s *Service) WriteTopic(ctx context.Context, name string, uid storage.TopicUID) (uint64, error) {
	t, err := s.latest(ctx, name, uid)
	if err != nil {
		return 0, err
	}
	to := s.topics.Place(s.topics.Policy(t).Bucket)
	if err := s.putAt(ctx, to, t); err != nil {
		return t.MetaVersion, err
	}
	_, _, err = s.putGroups(ctx, to, t, 0)
	return t.MetaVersion, err
}

// FarewellMost is how long the removal of a deleted topic waits for a bucket that does not answer. After that the sweep tells it what it has missed.
const FarewellMost = 10 * time.Minute

// Farewell writes the last manifest of a topic that is being deleted into every bucket that knows it: a restore finds there that it is to stay so. Without a bucket it does nothing.
func (s *Service) Farewell(ctx context.Context, t *metadata.Topic) error {
	all := s.homes(t, "") // a bucket that its policy names only now knows nothing of it
	errs := s.tell(ctx, all, t)
	left, err := s.mentioned(ctx, t, all, map[root.Place]written{})
	err = errors.Join(append(append(errs, err), s.tell(ctx, left, t)...)...)
	since := time.Duration(s.topics.Time() - t.DeleteTime)
	if err == nil || ctx.Err() != nil || since >= 0 && since < FarewellMost {
		return err
	}
	s.log.WarnContext(ctx, "a bucket does not answer and is not told yet that a topic was deleted: a restore from there would bring it back", "topic", t.Name, "uid", t.UID.String(), "error", err)
	return nil
}
