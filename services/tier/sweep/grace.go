package sweep

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/page"
)

// gracePeriods says how long the objects of deleted topics stay, whichever broker sweeps (INV-B7).
type gracePeriods struct {
	deletions map[storage.TopicUID]metadata.Deletion
	fallback  storage.Time // this broker's setting
}

// readGracePeriods must precede readBorrowed. An undelete that has not seen a purge then has
// recorded what it borrows.
func (s *Service) readGracePeriods(ctx context.Context) (*gracePeriods, error) {
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return nil, fmt.Errorf("find the grace periods of deleted topics: %w", err)
	}
	deletions := all.ListDeletions()
	g := &gracePeriods{deletions: map[storage.TopicUID]metadata.Deletion{}, fallback: storage.Time(s.cfg.Grace)}
	for _, d := range deletions {
		g.deletions[d.UID] = d
	}
	return g, nil
}

// apply sets the end of the grace period in a verdict on an object of a deleted topic. topic is the
// verdict on the topic, which must not be older than v. keptUntil is when the last deleted topic
// that reads its objects can no longer be undeleted, or 0.
func (g *gracePeriods) apply(uid storage.TopicUID, v, topic verdict, keptUntil storage.Time) verdict {
	if topic.DeleteReason == "" {
		return v
	}
	end := keptUntil
	if d, isListed := g.deletions[uid]; isListed {
		end = max(end, d.Grace.End(d.Time, g.fallback))
	} else if !topic.Since.IsZero() { // it was deleted during this sweep
		end = storage.Never
	}
	v.GraceEnd = time.Unix(0, int64(end))
	return v
}

// listKeptCopies returns the deleted topics that share records with a topic, and whose grace
// periods have not ended.
func (g *gracePeriods) listKeptCopies(uid storage.TopicUID, now storage.Time) []metadata.Deletion {
	copies := metadata.SelectCopies(slices.Collect(maps.Values(g.deletions)), uid)
	copies = slices.DeleteFunc(copies, func(d metadata.Deletion) bool { return d.Grace.End(d.Time, g.fallback) <= now })
	// The latest comes first, because it must be purged first.
	slices.SortFunc(copies, func(a, b metadata.Deletion) int { return cmp.Compare(b.Time, a.Time) })
	return copies
}

// applyToRun ends the wait for the key index of a purged topic. An undelete does not need the
// index, so no stored period prolongs that wait.
func (g *gracePeriods) applyToRun(n tiering.RunName, v verdict) verdict {
	if g.deletions[n.Range.Topic].Grace.Purged {
		v.GraceEnd = time.Unix(0, 0)
	}
	return v
}

// Purged is the result of PurgeTopic.
type Purged struct {
	Removed Sum
	// Copies are the deleted topics that still have the same records. A purge leaves them, because
	// they can also have records that the purged topic lacks.
	Copies []metadata.Deletion
}

// PurgeTopic ends the grace period of a deleted topic, and deletes its objects, pages and uploads.
// Later sweeps delete its manifests, and finish a purge that has failed. Errors:
// storage.ErrTopicNotFound, ErrConflict with the obstacle, ErrUnavailable, ErrOutcomeUnknown.
func (s *Service) PurgeTopic(ctx context.Context, name string, uid storage.TopicUID) (out Purged, _ error) {
	periods, err := s.readGracePeriods(ctx)
	if err != nil {
		return out, err
	}
	if err := s.checkPurge(ctx, periods, name, uid); err != nil {
		return out, err
	}
	if err := s.deps.ControlPlane.PurgeTopic(ctx, name, uid); err != nil {
		return out, err
	}
	s.log.InfoContext(ctx, "ended the grace period of a deleted topic", "topic", name, "uid", uid.String())
	var failures error
	for _, url := range s.buckets.Claimed() {
		r, err := s.sweepPurged(ctx, url, uid)
		out.Removed.Count += r.Removed.Count
		out.Removed.Bytes += r.Removed.Bytes
		if left := r.Live.Count + r.Waiting.Count + r.Failed.Count; err == nil && left > 0 {
			err = fmt.Errorf("%d objects remain: see `malachi sweep --dry-run`: %w", left, storage.ErrUnavailable)
		}
		if err != nil {
			failures = errors.Join(failures, fmt.Errorf("bucket %s: %w", url, err))
		}
	}
	out.Copies = periods.listKeptCopies(uid, s.topics.Now())
	return out, failures
}

// checkPurge refuses a purge that would leave objects. Their safety does not depend on it, because
// every sweep checks the same conditions.
func (s *Service) checkPurge(ctx context.Context, periods *gracePeriods, name string, uid storage.TopicUID) error {
	lent, err := s.readBorrowed(ctx, periods)
	switch {
	case err != nil:
		return err
	case periods.deletions[uid].Name != name:
		return fmt.Errorf("no deleted topic has this name and the UID %s: %w", uid, storage.ErrTopicNotFound)
	case lent.readers[uid] != "":
		return fmt.Errorf("topic %s still reads its objects: run `malachi restore adopt` first: %w",
			lent.readers[uid], storage.ErrConflict)
	case lent.deleted.Find(uid).End > s.topics.Now():
		last := lent.deleted.Find(uid)
		return fmt.Errorf("a topic that was undeleted or restored from it is deleted too, and an undelete can need "+
			"its objects: first purge the later topic with `malachi topic purge %s --uid %s`: %w",
			last.Name, last.UID, storage.ErrConflict)
	}
	return s.checkDeleteAllowed()
}

func (s *Service) sweepPurged(ctx context.Context, url string, uid storage.TopicUID) (Report, error) {
	if s.topics.CachedState().Claim(url).Epoch == 0 {
		return Report{}, nil // configured, but never written to
	}
	b, o, err := s.prepareSweep(ctx, url, false)
	if err != nil {
		return Report{}, err
	}
	w := &sweeper{b: b, o: o}
	prefix := tiering.TopicPrefix(o.Cluster, uid)
	if err := w.sweepUploads(ctx, prefix); err != nil {
		return w.out, buckets.ToStorageError(err)
	}
	if err := w.sweepData(ctx, &cursors{}, prefix, page.TopicPrefix(o.Cluster, uid)); err != nil {
		return w.out, buckets.ToStorageError(err)
	}
	if err := w.flushDeletes(ctx); err != nil {
		return w.out, buckets.ToStorageError(err)
	}
	return w.out, nil
}
