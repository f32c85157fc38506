package sweep

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// RemoveDeleted deletes the objects of expired segments and then their metadata. It waits for the
// grace period and for the bucket's manifest to record the expiry. sweepLocal deletes local
// replicas without waiting.
func (s *Service) RemoveDeleted(
	ctx context.Context, t *metadata.Topic, start func(bucket string, r storage.RangeID) storage.Offset,
) error {
	if s.topics.ClockFault() != "" {
		return nil
	}
	var borrowed map[tiering.Name]bool
	for _, r := range t.Ranges() {
		before := uint32(0) // segments below this seq can be removed from the metadata
		for _, seg := range r.Closed {
			if seg.DeleteTime() == 0 || seg.DeleteTime() > s.topics.Now()-storage.Time(s.cfg.Grace) ||
				s.topics.Paused() {
				break
			}
			if seg.Object != nil && seg.Object.Origin == nil && !s.buckets.ClaimLost(seg.Object.Bucket) {
				// Others are not ours to delete.
				if start(seg.Object.Bucket, r.ID) < seg.End.Next() {
					break // the manifest must record the expiry first, or a restore would report a hole
				}
				if borrowed == nil {
					var err error
					if borrowed, err = s.readBorrowed(ctx); err != nil || s.topics.Paused() {
						return err
					}
				}
				if borrowed[buckets.Name(seg)] {
					break
				}
				if err := s.deleteObject(ctx, seg); err != nil {
					return err
				}
			}
			before = seg.ID.Seq + 1
		}
		if before == 0 {
			continue
		}
		_, err := s.deps.ControlPlane.Tier(ctx, &metadata.ForgetSegments{
			TopicName: t.Name, Topic: t.UID, Range: r.ID, BeforeSeq: before,
		})
		if err != nil && !errors.Is(err, storage.ErrConflict) { // the next scan sees the change
			return err
		}
	}
	return nil
}

// deleteObject deletes a segment's object if the metadata marks it for deletion.
func (s *Service) deleteObject(ctx context.Context, seg *metadata.Segment) error {
	if why, _ := s.topics.ObsoleteReason(metadata.Name{Segment: seg.ID, Attempt: seg.Object.Attempt}); why == "" {
		return fmt.Errorf("object of segment %s is not marked for deletion: %w", seg.ID, storage.ErrConflict)
	}
	b, err := s.buckets.ForSegment(ctx, seg)
	if err != nil {
		return err
	}
	return objectstore.DeleteAndVerify(ctx, b, []string{s.buckets.Key(seg)})[0]
}

// readBorrowed returns this cluster's own objects that restored topics still
// read. They are kept until they have been copied, whatever the metadata of the
// original topic says. It also refreshes the cached pause flag, so it precedes
// every deletion from a bucket.
func (s *Service) readBorrowed(ctx context.Context) (map[tiering.Name]bool, error) {
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err == nil {
		_, err = s.deps.ControlPlane.ReadState(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("find the objects that restored topics read: %w", err)
	}
	out := map[tiering.Name]bool{}
	for t := range all.Topics() {
		if t.RestoreTime == 0 {
			continue
		}
		for seg := range topics.SealedSegments(t) {
			if o := seg.Object; o != nil && o.Origin != nil && o.Origin.Cluster == s.buckets.Cluster &&
				seg.DeleteTime() == 0 {
				out[buckets.Name(seg)] = true
			}
		}
	}
	return out, nil
}
