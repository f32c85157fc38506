package sweep

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/page"
)

// PurgeTopic ends the grace period of a deleted topic, deletes its objects, pages and uploads, and
// returns their sum. It does the same for others, which must name all deleted topics that still
// have the topic's records. Later sweeps delete the manifests, and finish a purge that has failed.
// Errors: storage.ErrTopicNotFound, ErrInvalid, ErrConflict with the obstacle, ErrUnavailable,
// ErrOutcomeUnknown.
func (s *Service) PurgeTopic(
	ctx context.Context, name string, uid storage.TopicUID, others ...storage.TopicUID,
) (removed Sum, _ error) {
	periods, err := s.readGracePeriods(ctx)
	if err != nil {
		return removed, err
	}
	purged, err := periods.selectPurged(name, uid, others, s.topics.Now())
	if err == nil {
		err = s.checkPurge(ctx, periods, purged)
	}
	if err != nil {
		return removed, err
	}
	for _, d := range purged {
		if err := s.deps.ControlPlane.PurgeTopic(ctx, d.Name, d.UID); err != nil {
			return removed, err
		}
		s.log.InfoContext(ctx, "ended the grace period of a deleted topic", "topic", d.Name, "uid", d.UID.String())
	}
	var failures error
	for _, d := range purged {
		for _, url := range s.buckets.Claimed() {
			r, err := s.sweepPurged(ctx, url, d.UID)
			removed.Count += r.Removed.Count
			removed.Bytes += r.Removed.Bytes
			if left := r.Live.Count + r.Waiting.Count + r.Failed.Count; err == nil && left > 0 {
				err = fmt.Errorf("%d objects remain: see `malachi sweep --dry-run`: %w", left, storage.ErrUnavailable)
			}
			if err != nil {
				failures = errors.Join(failures, fmt.Errorf("bucket %s: %w", url, err))
			}
		}
	}
	return removed, failures
}

// selectPurged returns the deleted topics that a purge names, the latest first, because that can
// read the objects of the earlier ones. It fails if the records would remain in another deleted
// topic. The purge does not add that topic unasked, because it can have further records.
func (g *gracePeriods) selectPurged(
	name string, uid storage.TopicUID, others []storage.TopicUID, now storage.Time,
) ([]metadata.Deletion, error) {
	if g.deletions[uid].Name != name {
		return nil, fmt.Errorf("no deleted topic has this name and the UID %s: %w", uid, storage.ErrTopicNotFound)
	}
	copies := metadata.SelectCopies(slices.Collect(maps.Values(g.deletions)), uid)
	for _, other := range others {
		if other != uid && !slices.ContainsFunc(copies, func(d metadata.Deletion) bool { return d.UID == other }) {
			return nil, fmt.Errorf("no deleted topic with the UID %s shares its records: %w", other, storage.ErrInvalid)
		}
	}
	latestFirst := func(a, b metadata.Deletion) int { return cmp.Compare(b.Time, a.Time) }
	slices.SortFunc(copies, latestFirst)
	purged, command := []metadata.Deletion{g.deletions[uid]}, fmt.Sprintf("malachi topic purge %s --uid %s", name, uid)
	var missing []string
	for _, d := range copies {
		isNamed := slices.Contains(others, d.UID)
		if !isNamed && d.Grace.End(d.Time, g.fallback) <= now {
			continue // no undelete can return its records
		}
		if !isNamed {
			missing = append(missing, d.Name)
		}
		purged, command = append(purged, d), command+" --uid "+d.UID.String()
	}
	if len(missing) > 0 {
		return nil, fmt.Errorf("because of an undelete or a restore, its records would remain in other deleted topics "+
			"(%s): to purge those too, with all of their records, run `%s`: %w",
			strings.Join(missing, ", "), command, storage.ErrConflict)
	}
	slices.SortFunc(purged, latestFirst)
	return purged, nil
}

// checkPurge refuses a purge that would leave objects. Their safety does not depend on it, because
// every sweep checks the same conditions.
func (s *Service) checkPurge(ctx context.Context, periods *gracePeriods, purged []metadata.Deletion) error {
	lent, err := s.readBorrowed(ctx, periods)
	if err != nil {
		return err
	}
	for _, d := range purged {
		if reader := lent.readers[d.UID]; reader != "" {
			return fmt.Errorf("topic %s still reads its objects: run `malachi restore adopt` first: %w",
				reader, storage.ErrConflict)
		}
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
