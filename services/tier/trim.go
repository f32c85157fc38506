package tier

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/retention"
	"github.com/malachilog/malachi/storage"
)

// Roll seals a topic's non-empty open segments and returns their number. Errors:
// storage.ErrTopicNotFound, ErrUnavailable.
func (s *Service) Roll(ctx context.Context, name string) (sealed int, err error) {
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err != nil {
		return 0, err
	}
	open, _, err := s.findNonEmptyOpen(ctx, t)
	if err != nil {
		return 0, err
	}
	return len(open), s.sealAndWait(ctx, t, open)
}

// findNonEmptyOpen returns the open segments that hold committed records, and their offset count.
func (s *Service) findNonEmptyOpen(
	ctx context.Context, t *metadata.Topic,
) (open []storage.SegmentID, offsets uint64, err error) {
	for _, r := range t.Ranges() {
		if r.Open == nil {
			continue
		}
		end, err := s.readCommitted(ctx, r.Open)
		if err != nil {
			return nil, 0, err
		}
		if end.Holds(r.Open.Base) {
			open = append(open, r.Open.ID)
			offsets += uint64(end.Next() - r.Open.Base)
		}
	}
	return open, offsets, nil
}

func (s *Service) sealAndWait(ctx context.Context, t *metadata.Topic, open []storage.SegmentID) (err error) {
	for open = slices.Clone(open); len(open) > 0; {
		for _, id := range open {
			s.deps.Close(id)
		}
		if err := pause.For(ctx, flushPollInterval); err != nil {
			return fmt.Errorf("%d segments are not sealed yet: %w: %w", len(open), storage.ErrUnavailable, err)
		}
		if t, err = s.Topics.CachedActiveTopic(t.UID); err != nil {
			return err
		}
		open = slices.DeleteFunc(open, func(id storage.SegmentID) bool {
			r := t.Range(id.Range)
			return r == nil || r.Open == nil || r.Open.ID != id
		})
	}
	return nil
}

// Trim selects the records that Service.Trim deletes.
type Trim struct {
	Topic  string
	UID    storage.TopicUID // if not zero, the topic must have it
	Before storage.Time     // the records that were appended before this time
	All    bool             // instead of Before: all records
	DryRun bool
	// KafkaOffsets, instead of Before, selects the records below an offset of a partition.
	KafkaOffsets map[int32]int64
}

// Trimmed describes what a trim deleted, or would delete.
type Trimmed struct {
	retention.Expired
	UID  storage.TopicUID
	Open int // only in a dry run; their offsets are counted, their bytes are not
}

// Trim deletes records from the front of a topic's ranges. Below metadata.LevelExactTrim, it takes
// only whole sealed segments, and compares a time with their seals. On success the topic's buckets
// record that, so a restore does not undo it. It is safe to repeat. Errors:
// storage.ErrTopicNotFound, ErrConflict (the topic is protected, or tiering is paused),
// ErrInvalid, ErrUnavailable, ErrOutcomeUnknown.
func (s *Service) Trim(ctx context.Context, trim Trim) (out Trimmed, err error) {
	t, err := s.readTrimmable(ctx, trim)
	if err != nil {
		return out, err
	}
	trim.UID, out.UID = t.UID, t.UID
	// The bound is fixed first, so that the records which arrive during the seals stay.
	bound, err := s.resolveBound(ctx, t, trim)
	if err != nil {
		return out, err
	}
	var open []storage.SegmentID
	var openOffsets uint64
	if trim.All {
		if open, openOffsets, err = s.findNonEmptyOpen(ctx, t); err != nil {
			return out, err
		}
	}
	if len(open) > 0 && !trim.DryRun {
		if err := s.sealAndWait(ctx, t, open); err != nil {
			return out, err
		}
		if t, err = s.readTrimmable(ctx, trim); err != nil {
			return out, err
		}
	}
	if trim.KafkaOffsets != nil { // Kafka Streams deletes records while their producers can still retry
		bound.Prepare = s.Compact.SaveProducers
	}
	out.Expired, err = s.Retention.ExpireBefore(ctx, t, bound, trim.DryRun)
	if trim.DryRun {
		out.Open = len(open)
	}
	if trim.DryRun && !bound.IsExact {
		out.Offsets += openOffsets
	}
	if err != nil || trim.DryRun {
		return out, err
	}
	// Also if nothing was deleted, because this may repeat a trim that failed here.
	if err := s.recordTrim(ctx, trim); err != nil {
		return out, fmt.Errorf("topic %s is trimmed, but a restore would bring the records back, because its manifest "+
			"could not be written (%s): repeat the trim when the bucket is available: %w",
			t.Name, storage.Text(err), storage.ErrUnavailable)
	}
	return out, nil
}

// resolveBound converts a request into an offset for each range, if the feature level allows that.
func (s *Service) resolveBound(ctx context.Context, t *metadata.Topic, trim Trim) (retention.Bound, error) {
	bound := retention.Bound{
		IsExact: s.Topics.CachedState().Level >= metadata.LevelExactTrim, IsKafka: trim.KafkaOffsets != nil,
	}
	if !bound.IsExact && !bound.IsKafka {
		if bound.Time = trim.Before; trim.All {
			bound.Time = math.MaxInt64
		}
		return bound, nil
	}
	ranges := t.Ranges()
	offsets, errs := make([]storage.Offset, len(ranges)), make([]error, len(ranges))
	each.Run(len(ranges), maxConcurrentBounds, func(i int) {
		offsets[i], errs[i] = s.findFirstKept(ctx, t, ranges[i], trim)
	})
	bound.Offsets = make(map[storage.RangeID]storage.Offset, len(ranges))
	for i, r := range ranges {
		bound.Offsets[r.ID] = offsets[i]
	}
	return bound, cmp.Or(errs...)
}

// maxConcurrentBounds limits the ranges whose replicas a trim asks at a time.
const maxConcurrentBounds = 32

// findFirstKept returns the offset at which a trim ends in a range. It is never past the committed
// end, because the trim would then hide records that are written later.
func (s *Service) findFirstKept(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, trim Trim,
) (storage.Offset, error) {
	wanted := storage.MaxOffset
	if trim.KafkaOffsets != nil {
		wanted = storage.Offset(max(trim.KafkaOffsets[r.Partition.Number]-r.Partition.Base, 0))
	} else if !trim.All {
		return s.deps.Seek(ctx, t, r, trim.Before)
	}
	if r.Open == nil || wanted <= r.SealedEnd.Next() {
		return min(wanted, r.SealedEnd.Next()), nil
	}
	end, err := s.readCommitted(ctx, r.Open)
	return min(wanted, end.Next()), err
}

func (s *Service) readCommitted(ctx context.Context, open *metadata.Segment) (storage.End, error) {
	end, err := s.deps.Committed(ctx, open)
	if err != nil {
		return 0, fmt.Errorf("the end of segment %s is unknown (%s): %w",
			open.ID, storage.Text(err), storage.ErrUnavailable)
	}
	return end, nil
}

// recordTrim writes the topic's manifests. Kafka Streams repeats its trims every few seconds, so a
// trim by offsets writes each version only once.
func (s *Service) recordTrim(ctx context.Context, trim Trim) error {
	if trim.KafkaOffsets == nil {
		return s.Manifests.WriteTrim(ctx, trim.Topic, trim.UID)
	}
	t, err := s.deps.ControlPlane.ReadTopic(ctx, trim.Topic)
	if err != nil {
		return err
	}
	if version, _ := s.recordedTrims.Load(trim.UID); version == t.MetaVersion {
		return nil
	}
	if err := s.Manifests.WriteTrim(ctx, trim.Topic, trim.UID); err != nil {
		return err
	}
	s.recordedTrims.Store(trim.UID, t.MetaVersion)
	return nil
}

// readTrimmable reads the topic, and checks that it may be trimmed.
func (s *Service) readTrimmable(ctx context.Context, trim Trim) (*metadata.Topic, error) {
	t, err := s.deps.ControlPlane.ReadTopic(ctx, trim.Topic)
	if err != nil {
		return nil, err
	}
	state, err := s.deps.ControlPlane.ReadState(ctx)
	switch {
	case err != nil:
		return nil, err
	case trim.UID != storage.TopicUID{} && trim.UID != t.UID:
		return nil, fmt.Errorf("topic %s with UID %s was deleted: %w", t.Name, trim.UID, storage.ErrTopicNotFound)
	case t.DeletionProtection:
		return nil, fmt.Errorf("topic %s is protected: to trim it, "+
			"run `malachi topic update %s --deletion-protection=false` first: %w", t.Name, t.Name, storage.ErrConflict)
	case state.TieringPaused:
		return nil, fmt.Errorf("nothing is deleted while tiering is paused: run `malachi tiering resume`: %w",
			storage.ErrConflict)
	}
	for number, offset := range trim.KafkaOffsets {
		if number < 0 || int(number) >= t.Partitions.Count || offset < 0 {
			return nil, fmt.Errorf("topic %s has no offset %d in Kafka partition %d: see `malachi topic describe`: %w",
				t.Name, offset, number, storage.ErrInvalid)
		}
	}
	return t, nil
}
