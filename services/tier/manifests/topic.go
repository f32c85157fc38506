package manifests

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
)

// manifestState describes the latest manifest known to be in a bucket.
type manifestState struct {
	version uint64
	at      time.Time
	changed time.Time                          // when a newer version was first seen, or zero
	starts  map[storage.RangeID]storage.Offset // range start offsets in the manifest
	to      root.Location                      // of the cluster's manifest
	none    bool                               // the bucket was asked and has none
}

// syncTopic writes a topic's manifest to each current and former bucket where it is due. A restore
// may start from any of them and must see later deletions. The content comes from a linearizable
// read. Only a failure of the policy's bucket is returned; the next scan retries the others. next
// is when the topic is due again.
func (s *Service) syncTopic(
	ctx context.Context, t *metadata.Topic, known map[root.Location]manifestState,
) (next storage.Time, _ error) {
	now, own := time.Now(), s.topics.Location(s.topics.Policy(t).Bucket)
	callCtx, cancel := context.WithTimeout(ctx, formerBucketTimeout)
	defer cancel()
	first := ""
	if p := s.topics.Policy(t); p.Tiering || s.isOrphaned(callCtx, t, known) {
		first = p.Bucket
	}
	all := s.currentBuckets(t, first)
	former, err := s.formerBuckets(callCtx, t, all, known)
	next = storage.Never
	if err != nil {
		next = workqueue.Again
		s.log.DebugContext(ctx, "failed to check a bucket for a topic's manifests", "topic", t.Name, "error", err)
	}
	var stale []root.Location // the policy's first
	for _, at := range append(all, former...) {
		// The first sight of a newer version starts manifestDelay.
		if w := known[at]; w.version > 0 && t.MetaVersion > w.version && w.changed.IsZero() {
			w.changed = now
			known[at] = w
		}
		freshUntil := known[at].findFreshUntil(now, s.cfg.RewriteInterval)
		next = min(next, storage.Time(freshUntil.UnixNano()))
		if now.Before(freshUntil) || s.buckets.ClaimLost(at.URL) {
			continue
		}
		if at == own {
			stale = slices.Insert(stale, 0, at)
		} else if s.checkAvailable(callCtx, at) == nil {
			stale = append(stale, at)
		}
	}
	if len(stale) == 0 {
		return next, nil
	}
	latest, err := s.readTopic(ctx, t.Name, t.UID)
	if err != nil {
		return workqueue.Again, err
	}
	// RemoveDeleted deletes expired objects according to the start offsets in known. Only a
	// successful write updates them, so they are never ahead of the bucket.
	note := func(all []root.Location, errs []error) error {
		for i, at := range all {
			if errs[i] == nil {
				known[at] = manifestState{version: latest.MetaVersion, at: now, starts: startsOf(latest)}
			}
			if b, berr := s.buckets.Get(ctx, at.URL); at != own && berr == nil {
				b.FormerTopics.Observe(time.Now(), errs[i])
			}
		}
		return errors.Join(errs...)
	}
	// The policy's bucket is written first and alone, so that a former bucket that hangs cannot
	// delay it.
	if stale[0] == own {
		err = note(stale[:1], s.writeToAll(ctx, stale[:1], latest))
		stale = stale[1:]
	}
	callCtx, cancel = context.WithTimeout(ctx, formerBucketTimeout)
	defer cancel()
	if lerr := note(stale, s.writeToAll(callCtx, stale, latest)); lerr != nil {
		s.log.DebugContext(ctx, "failed to update a topic's manifest in a former bucket",
			"topic", t.Name, "error", lerr)
	}
	return workqueue.Again, err // the next visit finds which were written
}

// isOrphaned reports whether a topic has no policy, but has objects or a manifest.
// It needs one in the default bucket, because nothing else there leads a restore to it (INV-F3).
func (s *Service) isOrphaned(ctx context.Context, t *metadata.Topic, known map[root.Location]manifestState) bool {
	if s.topics.Policy(t).Resolved {
		return false
	}
	for seg := range topics.SealedSegments(t) {
		if seg.Location() != nil { // also in the source of a restore
			return true
		}
	}
	found, _ := s.formerBuckets(ctx, t, nil, known) // the next scan asks an unreachable bucket again
	return len(found) > 0
}

// formerBucketTimeout limits the wait for a bucket that the topic no longer uses. Failures trigger
// a backoff.
const formerBucketTimeout = 30 * time.Second

var errBackingOff = fmt.Errorf("the bucket was recently unreachable: %w", storage.ErrUnavailable)

// manifestInterval is the least time between two manifests of a topic.
const manifestInterval = time.Minute

// manifestDelay is how long a change waits for those that follow it, so that a seal, the next
// segment and the upload share one manifest.
const manifestDelay = 15 * time.Second

// findFreshUntil returns the time until which writing the manifest can be skipped. Unchanged
// manifests are rewritten periodically, which is idempotent, in case the store has lost them.
func (w manifestState) findFreshUntil(now time.Time, rewriteInterval time.Duration) time.Time {
	switch {
	case w.version == 0 || now.Before(w.at):
		return now
	case w.changed.IsZero():
		return w.at.Add(max(rewriteInterval, manifestInterval))
	}
	return w.at.Add(max(manifestInterval, w.changed.Sub(w.at)+manifestDelay))
}

// currentBuckets returns the locations of first, if set, and of the buckets that hold the topic's
// objects.
func (s *Service) currentBuckets(t *metadata.Topic, first string) (out []root.Location) {
	last := ""
	add := func(url string) {
		if url == last {
			return // the common case
		}
		last = url
		if !slices.Contains(out, s.topics.Location(url)) {
			out = append(out, s.topics.Location(url))
		}
	}
	add(first)
	for seg := range topics.SealedSegments(t) {
		if at := seg.Location(); at != nil && at.Origin == nil { // restore sources are read-only
			add(at.Bucket)
		}
	}
	return out
}

// formerBuckets returns the cluster's other buckets that still have manifests of the topic, caching
// the results in known. The error covers the buckets that could not be checked.
func (s *Service) formerBuckets(
	ctx context.Context, t *metadata.Topic, homes []root.Location, known map[root.Location]manifestState,
) (out []root.Location, err error) {
	for _, c := range s.topics.CachedState().Buckets {
		at := s.topics.Location(c.URL)
		if c.MovedTo != "" || slices.Contains(homes, at) {
			continue
		}
		w, asked := known[at]
		if !asked {
			found, aerr := s.hasManifest(ctx, at, t.UID)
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

// hasManifest reports whether a bucket has a manifest of a topic.
func (s *Service) hasManifest(ctx context.Context, at root.Location, uid storage.TopicUID) (bool, error) {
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
	if b.FormerTopics.IsOpen(time.Now()) {
		return false, errBackingOff
	}
	versions, err := manifest.Versions(ctx, b, manifest.Ref{Cluster: s.buckets.Cluster, Topic: uid})
	b.FormerTopics.Observe(time.Now(), err)
	return len(versions) > 0, err
}

// checkAvailable returns nil if a former bucket is writable and not in backoff.
func (s *Service) checkAvailable(ctx context.Context, at root.Location) error {
	b, err := s.buckets.Get(ctx, at.URL)
	if err != nil {
		return err
	}
	if b.FormerTopics.IsOpen(time.Now()) {
		return errBackingOff
	}
	return b.CheckWritable()
}

// readTopic is a linearizable read of the topic with the given name and UID.
func (s *Service) readTopic(ctx context.Context, name string, uid storage.TopicUID) (*metadata.Topic, error) {
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err != nil {
		return nil, err
	}
	if t.UID != uid {
		return nil, fmt.Errorf("manifest of topic %s: the topic was deleted and recreated: %w",
			name, storage.ErrTopicNotFound)
	}
	return t, nil
}

// writeToAll writes a topic's manifest to the buckets concurrently and returns one error for each.
// It skips buckets that a clone owns.
func (s *Service) writeToAll(ctx context.Context, all []root.Location, t *metadata.Topic) []error {
	errs := make([]error, len(all))
	var running each.Group
	for i, at := range all {
		if !s.buckets.ClaimLost(at.URL) {
			running.Go(func() { errs[i] = s.openAndWrite(ctx, at, t) })
		}
	}
	running.Wait()
	return errs
}

func (s *Service) openAndWrite(ctx context.Context, at root.Location, t *metadata.Topic) error {
	b, err := s.buckets.Get(ctx, at.URL)
	if err != nil {
		return err
	}
	return s.writeManifest(ctx, b, t)
}

// WriteTopic writes a topic's manifest and consumer group backup to its bucket, and returns the
// manifest's version. Errors: storage.ErrTopicNotFound, storage.ErrUnavailable, or those of
// manifest.Write.
func (s *Service) WriteTopic(ctx context.Context, name string, uid storage.TopicUID) (uint64, error) {
	t, err := s.readTopic(ctx, name, uid)
	if err != nil {
		return 0, buckets.ClusterError{Err: err}
	}
	to := s.topics.Location(s.topics.Policy(t).Bucket)
	if err := s.openAndWrite(ctx, to, t); err != nil {
		return t.MetaVersion, err
	}
	_, _, err = s.putGroups(ctx, to, t, 0)
	return t.MetaVersion, err
}

// WriteDrainingGroups backs up the consumer groups of a draining topic. Errors as WriteTopic.
func (s *Service) WriteDrainingGroups(ctx context.Context, to root.Location, t *metadata.Topic) error {
	_, _, err := s.putGroups(ctx, to, t, 0)
	return err
}

// WriteDrained writes the manifest of a draining topic to its bucket. Errors as WriteTopic.
func (s *Service) WriteDrained(ctx context.Context, t *metadata.Topic) error {
	return s.openAndWrite(ctx, s.topics.Location(s.topics.Policy(t).Bucket), t)
}

// WriteBeforeDelete writes a topic's manifest to a bucket from which replaced objects are about to
// be deleted, and to the topic's current buckets. An older manifest could still name those objects.
func (s *Service) WriteBeforeDelete(ctx context.Context, url string, t *metadata.Topic) error {
	t, err := s.readTopic(ctx, t.Name, t.UID)
	if err != nil {
		return err
	}
	return errors.Join(s.writeToAll(ctx, s.currentBuckets(t, url), t)...)
}

// trimTimeout limits the wait of WriteTrim. It exceeds the wait for a claim after a restart.
const trimTimeout = 20 * time.Second

// WriteTrim writes a trimmed topic's manifest to every bucket from which a restore could bring its
// records back. It fails unless the policy's bucket and those with objects of the topic were
// written. Other former buckets are left to the next scan.
func (s *Service) WriteTrim(ctx context.Context, name string, uid storage.TopicUID) error {
	ctx, cancel := context.WithTimeout(ctx, trimTimeout)
	defer cancel()
	t, err := s.readTopic(ctx, name, uid)
	if err != nil {
		return err
	}
	first := ""
	if p := s.topics.Policy(t); p.Tiering {
		first = p.Bucket
	}
	all := s.currentBuckets(t, first)
	if err := errors.Join(s.writeToAll(ctx, all, t)...); err != nil {
		return err
	}
	former, err := s.formerBuckets(ctx, t, all, map[root.Location]manifestState{})
	if err = errors.Join(append(s.writeToAll(ctx, former, t), err)...); err != nil {
		s.log.WarnContext(ctx, "failed to record a trim in a former bucket; will retry", "topic", name, "error", err)
	}
	return nil
}

// TombstoneTimeout is how long a topic's removal waits for an unreachable bucket. After that, the
// sweep writes the tombstone.
const TombstoneTimeout = 10 * time.Minute

// WriteTombstone writes a deleted topic's final manifest to every bucket that has its objects or
// manifests, so that a restore does not revive it. The policy's bucket always gets one, because a
// first manifest can still be on its way there, and its writer can fail before recordIfDeleted.
func (s *Service) WriteTombstone(ctx context.Context, t *metadata.Topic) error {
	all := s.currentBuckets(t, "") // the cluster may never have written to the policy's bucket
	errs := s.writeToAll(ctx, all, t)
	_, err := s.deps.ControlPlane.ReadState(ctx) // so that the cache has the newest buckets
	errs = append(errs, err)
	known := map[root.Location]manifestState{}
	if p := s.topics.Policy(t); p.Tiering {
		known[s.topics.Location(p.Bucket)] = manifestState{none: false}
	}
	former, err := s.formerBuckets(ctx, t, all, known)
	err = errors.Join(append(append(errs, err), s.writeToAll(ctx, former, t)...)...)
	since := time.Duration(s.topics.Now() - t.DeleteTime)
	if err == nil || ctx.Err() != nil || (since >= 0 && since < TombstoneTimeout) {
		return err
	}
	s.log.WarnContext(ctx, "failed to record a topic's deletion in a bucket; "+
		"a restore from that bucket would revive the topic", "topic", t.Name, "uid", t.UID.String(), "error", err)
	return nil
}
