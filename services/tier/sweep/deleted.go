package sweep

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/page"
)

// maxRemovedAtOnce is the number of segments after which RemoveDeleted records its progress. That
// change triggers the next call.
const maxRemovedAtOnce = 4 * page.MaxEntries

// RemoveDeleted deletes the objects of expired segments and then their metadata. It waits for the
// grace period and for the bucket's manifest to record the expiry. SweepLocal deletes local
// replicas without waiting, and the bucket sweep deletes pages afterwards.
func (s *Service) RemoveDeleted(
	ctx context.Context, t *metadata.Topic, start func(bucket string, r storage.RangeID) storage.Offset,
) error {
	if s.topics.ClockFault() != "" {
		return nil
	}
	batch := removalBatch{objects: map[string][]expiredObject{}}
	planErr := s.planRemoval(ctx, t, start, &batch)
	for url, objects := range batch.objects {
		s.deleteObjects(ctx, url, objects)
	}
	// The objects go before their entries. After a crash in between, the next call finds the
	// entries again, and repeats the deletions.
	for _, r := range batch.ranges {
		if r.err == nil && r.before > 0 {
			_, err := s.deps.ControlPlane.Tier(ctx, &metadata.ForgetSegments{
				TopicName: t.Name, Topic: t.UID, Range: r.id, BeforeSeq: r.before,
			})
			if err != nil && !errors.Is(err, storage.ErrConflict) { // the next scan sees the change
				return err
			}
		}
		planErr = cmp.Or(planErr, r.err)
	}
	return planErr
}

// removalBatch is what one call of RemoveDeleted deletes. Requests are shared between segments and
// between ranges.
type removalBatch struct {
	ranges  []*rangeRemoval
	objects map[string][]expiredObject // by bucket
}

type rangeRemoval struct {
	id     storage.RangeID
	before uint32 // segments below this seq can be removed from the metadata, unless err is set
	err    error
}

type expiredObject struct {
	key     string
	removal *rangeRemoval
}

// planRemoval adds the entries that are due to batch, which is valid even after an error.
func (s *Service) planRemoval(
	ctx context.Context, t *metadata.Topic, start func(bucket string, r storage.RangeID) storage.Offset,
	batch *removalBatch,
) (err error) {
	var lent *borrowed
	removed := 0
	for _, r := range t.Ranges() {
		removal := &rangeRemoval{id: r.ID}
		batch.ranges = append(batch.ranges, removal)
		for _, seg := range r.Sealed {
			// Entries are removed only from the front, so the first one that must stay ends the
			// range's turn.
			isDue := seg.DeleteTime() != 0 && seg.DeleteTime() <= s.topics.Now()-storage.Time(s.cfg.Grace)
			if !isDue || s.topics.Paused() || removed >= maxRemovedAtOnce {
				break
			}
			// Objects in the source of a restore, or in a bucket that a clone has claimed, have
			// another owner. For those, only the entry is removed.
			if at := seg.Location(); at != nil && at.Origin == nil && !s.buckets.ClaimLost(at.Bucket) {
				// The manifest must record the expiry first, or a restore would report a hole.
				if start(at.Bucket, r.ID) < seg.End.Next() {
					break
				}
				// A restored topic may still read the object in place. Finding out needs a
				// linearizable read of all shards, during which tiering may be paused.
				if lent == nil {
					if lent, err = s.readBorrowed(ctx, nil); err != nil || s.topics.Paused() {
						return err
					}
				}
				keys, kept, err := s.listObjects(ctx, seg, lent)
				if err != nil {
					return err
				} else if kept {
					break
				}
				for _, key := range keys {
					batch.objects[at.Bucket] = append(batch.objects[at.Bucket], expiredObject{key, removal})
				}
			}
			removal.before = seg.LastSeq() + 1
			removed += seg.Count()
		}
	}
	return nil
}

// deleteObjects deletes objects from one bucket, and sets the error of each range that keeps any.
// After a failure it sends no further requests.
func (s *Service) deleteObjects(ctx context.Context, url string, objects []expiredObject) {
	b, failure := s.buckets.Get(ctx, url)
	for len(objects) > 0 {
		n := min(len(objects), objectstore.MaxDelete)
		if failure == nil && b.DeletesFail.Load() { // some stores take a request for each key
			n = 1
		}
		part := objects[:n]
		objects = objects[n:]
		failure = cmp.Or(failure, s.checkDeleteAllowed())
		errs := slices.Repeat([]error{failure}, len(part))
		if failure == nil {
			keys := make([]string, len(part))
			for i, o := range part {
				keys[i] = o.key
			}
			errs = objectstore.DeleteAndVerify(ctx, b, keys)
			b.DeletesFail.Store(!slices.Contains(errs, nil))
		}
		for i, o := range part {
			o.removal.err, failure = cmp.Or(o.removal.err, errs[i]), cmp.Or(failure, errs[i])
		}
	}
}

// listObjects returns the object keys of an entry that the metadata marks for deletion, or reports
// that a restored topic still reads one. Without a readable page it leaves them to the bucket
// sweep, which finds them once the entry is removed.
func (s *Service) listObjects(
	ctx context.Context, entry *metadata.Segment, lent *borrowed,
) (keys []string, kept bool, _ error) {
	if lent.deleted.Find(entry.ID.Range.Topic).End > s.topics.Now() {
		return nil, true, nil
	}
	segs := []*metadata.Segment{entry}
	if entry.State == metadata.SegmentFolded {
		p, err := s.buckets.Page(ctx, entry)
		if _, bad := errors.AsType[*page.Error](err); bad {
			return nil, false, nil
		} else if err != nil {
			return nil, false, err
		}
		segs = p.Segments()
	}
	for _, seg := range segs {
		if seg.Object == nil {
			continue
		}
		if lent.hasObject(buckets.Name(seg)) {
			return nil, true, nil
		}
		if why, _ := s.topics.ObsoleteReason(metadata.Name{Segment: seg.ID, Attempt: seg.Object.Attempt}); why == "" {
			return nil, false, fmt.Errorf("object of segment %s is not marked for deletion: %w",
				seg.ID, storage.ErrConflict)
		}
		keys = append(keys, s.buckets.Key(seg))
	}
	return keys, false, nil
}
