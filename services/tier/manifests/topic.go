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

// written describes the latest manifest known to be in a bucket.
type written struct {
	version uint64
	at      time.Time
	starts  map[storage.RangeID]storage.Offset // range start offsets in the manifest
	to      root.Place                         // of the cluster's manifest
	none    bool                               // the bucket was asked and has none
}

// settleTopic writes a topic's manifest to each current and former bucket where it is due. A restore may start from any of them and must see later deletions. The content comes from a linearizable read. Only a failure of the policy's bucket is returned; the next scan retries the others.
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
		s.log.DebugContext(ctx, "failed to check a bucket for a topic's manifests", "topic", t.Name, "error", err)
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
		s.log.DebugContext(ctx, "failed to update a topic's manifest in a former bucket", "topic", t.Name, "error", lerr)
	}
	return err
}

// leftPatience limits the wait for a bucket that the topic no longer uses. Failures trigger a backoff.
const leftPatience = 30 * time.Second

var errLeftAlone = fmt.Errorf("the bucket was recently unreachable: %w", storage.ErrUnavailable)

// manifestEvery is the least time between two manifests of a topic.
const manifestEvery = time.Minute

// stands reports whether writing the manifest can be skipped for now. Unchanged manifests are rewritten periodically, which is idempotent, in case the store has lost them.
func (w written) stands(version uint64, now time.Time, again time.Duration) bool {
	since := now.Sub(w.at)
	return w.version > 0 && since >= 0 && (version == w.version && since < again || since < manifestEvery)
}

// homes returns the locations of first, if set, and of the buckets that hold the topic's objects.
func (s *Service) homes(t *metadata.Topic, first string) (out []root.Place) {
	last := ""
	add := func(url string) {
		if url == last {
			return // the common case
		}
		if last = url; !slices.Contains(out, s.topics.Place(url)) {
			out = append(out, s.topics.Place(url))
		}
	}
	add(first)
	for seg := range topics.Closed(t) {
		if seg.Object != nil && seg.Object.Origin == nil { // restore sources are read-only
			add(seg.Object.Bucket)
		}
	}
	return out
}

// mentioned returns the cluster's other buckets that still have manifests of the topic, caching the results in known. The error covers the buckets that could not be checked.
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
		err = b.Wait(ctx) // skip unreachable buckets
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

// answers returns nil if a former bucket is writable and not in backoff.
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

// latest is a linearizable read of the topic with the given name and UID.
func (s *Service) latest(ctx context.Context, name string, uid storage.TopicUID) (*metadata.Topic, error) {
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err != nil {
		return nil, err
	}
	if t.UID != uid {
		return nil, fmt.Errorf("manifest of topic %s: the topic was deleted and recreated: %w", name, storage.ErrTopicNotFound)
	}
	return t, nil
}

// tell writes a topic's manifest to the buckets concurrently and returns one error for each. It skips buckets that a clone owns.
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

// WriteTopic writes a topic's manifest and consumer group backup to its bucket, and returns the manifest's version. Errors: storage.ErrTopicNotFound, storage.ErrUnavailable, or those of manifest.Write.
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

// FarewellMost is how long a topic's removal waits for an unreachable bucket. After that, the sweep writes the tombstone.
const FarewellMost = 10 * time.Minute

// Farewell writes a deleted topic's final manifest to every bucket that has its objects or manifests, so that a restore does not revive it.
func (s *Service) Farewell(ctx context.Context, t *metadata.Topic) error {
	all := s.homes(t, "") // the policy's bucket may never have held the topic
	errs := s.tell(ctx, all, t)
	left, err := s.mentioned(ctx, t, all, map[root.Place]written{})
	err = errors.Join(append(append(errs, err), s.tell(ctx, left, t)...)...)
	since := time.Duration(s.topics.Time() - t.DeleteTime)
	if err == nil || ctx.Err() != nil || since >= 0 && since < FarewellMost {
		return err
	}
	s.log.WarnContext(ctx, "failed to record a topic's deletion in a bucket; a restore from that bucket would revive the topic", "topic", t.Name, "uid", t.UID.String(), "error", err)
	return nil
}
