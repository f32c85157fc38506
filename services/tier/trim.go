package tier

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/retention"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// Roll seals a topic's non-empty open segments and returns their number. Errors:
// storage.ErrTopicNotFound, ErrUnavailable.
func (s *Service) Roll(ctx context.Context, name string) (sealed int, err error) {
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err != nil {
		return 0, err
	}
	open, err := s.findNonEmptyOpen(ctx, t)
	if err != nil {
		return 0, err
	}
	return len(open), s.sealAndWait(ctx, t, open)
}

// hasOpenRecords reports whether any open segment of a topic holds committed records.
func (s *Service) hasOpenRecords(ctx context.Context, t *metadata.Topic) (bool, error) {
	open, err := s.findNonEmptyOpen(ctx, t)
	return len(open) > 0, err
}

// findNonEmptyOpen returns the open segments that hold committed records.
func (s *Service) findNonEmptyOpen(ctx context.Context, t *metadata.Topic) (open []storage.SegmentID, err error) {
	ranges := t.Ranges()
	ends, errs := make([]storage.End, len(ranges)), make([]error, len(ranges))
	each.Run(len(ranges), maxConcurrentBounds, func(i int) {
		if ranges[i].Open != nil {
			ends[i], errs[i] = s.readCommitted(ctx, ranges[i].Open)
		}
	})
	if err := cmp.Or(errs...); err != nil {
		return nil, err
	}
	for i, r := range ranges {
		if end := ends[i]; r.Open != nil && end.Holds(r.Open.Base) {
			open = append(open, r.Open.ID)
		}
	}
	return open, nil
}

func (s *Service) sealAndWait(ctx context.Context, t *metadata.Topic, open []storage.SegmentID) error {
	_, err := s.trySeal(ctx, t, open)
	return err
}

// trySeal waits until segments of t are sealed. After an error, it returns those that may be open.
func (s *Service) trySeal(
	ctx context.Context, t *metadata.Topic, open []storage.SegmentID,
) ([]storage.SegmentID, error) {
	for open = slices.Clone(open); len(open) > 0; {
		for _, id := range open {
			s.deps.Close(id)
		}
		if err := pause.For(ctx, flushPollInterval); err != nil {
			return open, fmt.Errorf("%d segments are not sealed yet: %w: %w", len(open), storage.ErrUnavailable, err)
		}
		cached, err := s.Topics.CachedActiveTopic(t.UID)
		if err != nil {
			return open, err
		}
		if cached.MetaVersion > t.MetaVersion { // an older version can lack a segment that is open
			t = cached
		}
		open = slices.DeleteFunc(open, func(id storage.SegmentID) bool {
			r := t.Range(id.Range)
			return r == nil || r.Open == nil || r.Open.ID != id
		})
	}
	return nil, nil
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
	// BucketOptional lets the trim succeed before its buckets record it.
	BucketOptional bool
}

// Trimmed describes what a trim deleted, or would delete.
type Trimmed struct {
	retention.Expired
	UID  storage.TopicUID
	Open int // only in a dry run; their offsets are counted, their bytes are not
}

// Trim deletes records from the front of a topic's ranges. On success the topic's buckets have
// recorded the trim, so a restore does not undo it. With BucketOptional, it can succeed before
// that. It is safe to repeat.
//
// A range in which the bound cannot be found still loses the segments that are known to precede it,
// and the call then fails. A dry run then fails too, because its counts would be too low.
//
// Errors: storage.ErrTopicNotFound, ErrConflict (the topic is protected, or tiering is paused),
// ErrInvalid, ErrUnavailable, ErrOutcomeUnknown.
func (s *Service) Trim(ctx context.Context, trim Trim) (out Trimmed, err error) {
	t, err := s.readTrimmable(ctx, trim)
	if err != nil {
		return out, err
	}
	trim.UID, out.UID = t.UID, t.UID
	// The bound is fixed before the seals, so that records which arrive during the seals are kept.
	//
	// If a range cannot be searched, its bound is too low but safe. The trim then continues, and
	// reports unresolved at the end.
	bound, unresolved := s.resolveBound(ctx, t, trim)
	bound.SkipsPages = trim.BucketOptional
	open := listSealsFor(t, bound, trim.All)
	if len(open) > 0 && !trim.DryRun {
		unresolved = cmp.Or(unresolved, s.sealOrSpare(ctx, t, open, bound))
		// Read the topic again to see the seals. trim.UID is set now, so this cannot find a new
		// topic of the same name.
		if t, err = s.readTrimmable(ctx, trim); err != nil {
			return out, err
		}
	}
	if trim.KafkaOffsets != nil { // Kafka Streams deletes records while their producers can still retry
		bound.Prepare = s.Compact.SaveProducers
	}
	out.Expired, err = s.Retention.ExpireBefore(ctx, t, bound, trim.DryRun)
	if trim.DryRun && trim.All {
		out.Open, out.Hidden = len(open), 0 // the open segments would be sealed and deleted
	}
	if err == nil && trim.DryRun && unresolved != nil {
		err = fmt.Errorf("the records that a trim of topic %s would delete cannot be counted, because a range could "+
			"not be searched (%s): try again later, or trim without a preview (--yes): %w",
			t.Name, storage.Text(unresolved), storage.ErrUnavailable)
	}
	if err != nil || trim.DryRun {
		return out, err
	}
	// The trim is now durable in the metadata, but a restore would undo it until a manifest records
	// it. That is done even if nothing was deleted, because this call may repeat a trim that failed
	// at this step.
	if trim.BucketOptional {
		s.tryRecordTrim(ctx, t, trim)
	} else {
		err = s.recordTrim(ctx, trim)
	}
	switch {
	case unresolved != nil:
		return out, fmt.Errorf("topic %s is trimmed only in part, by %d offsets, because a range could not be "+
			"searched or sealed (%s): repeat the trim when that range is available: %w",
			t.Name, out.Offsets, storage.Text(unresolved), storage.ErrUnavailable)
	case err != nil:
		return out, fmt.Errorf("topic %s is trimmed, but a restore would bring the records back, because its manifest "+
			"could not be written (%s): repeat the trim when the bucket is available: %w",
			t.Name, storage.Text(err), storage.ErrUnavailable)
	}
	return out, nil
}

// listSealsFor returns the open segments that a trim must seal first. A trim never ends in the open
// segment of an elastic range, whose primary can therefore check a condition without a read of the
// metadata (INV-K2). Kafka Streams trims its partitions too often for that.
func listSealsFor(t *metadata.Topic, bound retention.Bound, all bool) (open []storage.SegmentID) {
	for _, r := range t.Ranges() {
		if r.Open != nil && bound.Offsets[r.ID] > r.Open.Base && (all || !r.Partition.Pinned) {
			open = append(open, r.Open.ID)
		}
	}
	return open
}

// sealOrSpare seals segments. If it fails, it lowers the bound so that it spares those that may
// still be open.
func (s *Service) sealOrSpare(
	ctx context.Context, t *metadata.Topic, open []storage.SegmentID, bound retention.Bound,
) error {
	ctx, cancel := limitStep(ctx, maxBoundTime)
	defer cancel()
	open, err := s.trySeal(ctx, t, open)
	for _, id := range open {
		bound.Offsets[id.Range] = t.Range(id.Range).Open.Base
	}
	return err
}

// resolveBound converts a request into an offset for each range. After an error the bound is still
// safe, but selects too little.
func (s *Service) resolveBound(ctx context.Context, t *metadata.Topic, trim Trim) (retention.Bound, error) {
	ctx, cancel := limitStep(ctx, maxBoundTime)
	defer cancel()
	ranges := t.Ranges()
	offsets, errs := make([]storage.Offset, len(ranges)), make([]error, len(ranges))
	each.Run(len(ranges), maxConcurrentBounds, func(i int) {
		offsets[i], errs[i] = s.findFirstKept(ctx, t, ranges[i], trim)
	})
	bound := retention.Bound{Offsets: map[storage.RangeID]storage.Offset{}, IsKafka: trim.KafkaOffsets != nil}
	for i, r := range ranges {
		bound.Offsets[r.ID] = offsets[i]
	}
	return bound, cmp.Or(errs...)
}

const (
	// maxConcurrentBounds limits the ranges whose replicas a trim asks at a time.
	maxConcurrentBounds = 32
	maxBoundTime        = time.Minute
	// With Trim.BucketOptional, a bucket gets maxRecordTime. If it needs more, it is left alone
	// for recordPause, so that a request for many topics waits only once.
	maxRecordTime, recordPause = 5 * time.Second, 10 * time.Second
)

// findFirstKept returns the offset at which a trim ends in a range. It is never past the committed
// end, because the trim would then hide records that are written later. After an error, the
// offset is a lower bound.
func (s *Service) findFirstKept(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, trim Trim,
) (storage.Offset, error) {
	wanted := storage.MaxOffset
	if trim.KafkaOffsets != nil {
		wanted = storage.Offset(max(trim.KafkaOffsets[r.Partition.Number]-r.Partition.Base, 0))
	} else if !trim.All {
		return s.seekFirstKept(ctx, t, r, trim.Before)
	}
	if r.Open == nil || wanted <= r.SealedEnd.Next() {
		return min(wanted, r.SealedEnd.Next()), nil
	}
	end, err := s.readCommitted(ctx, r.Open)
	return min(wanted, max(end, r.SealedEnd).Next()), err
}

// seekFirstKept is findFirstKept for a time. A failed search has still passed the segments that
// were sealed before that time.
func (s *Service) seekFirstKept(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, before storage.Time,
) (storage.Offset, error) {
	first, err := s.deps.Seek(ctx, t, r, before)
	if r.Open != nil && first >= r.Open.Base && r.Open.CreateTime > before+storage.Time(tiering.MaxSkew) {
		return first, nil // the open segment is too new to matter, so it need not be readable
	}
	return first, err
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

// tryRecordTrim leaves the manifest to the background job if the bucket is slow or unavailable.
func (s *Service) tryRecordTrim(ctx context.Context, t *metadata.Topic, trim Trim) {
	bucket := s.Topics.Policy(t).Bucket
	if failed, ok := s.failedRecords.Load(bucket); ok && time.Since(failed.(time.Time)) < recordPause {
		return
	}
	began := time.Now()
	ctx, cancel := limitStep(ctx, maxRecordTime)
	defer cancel()
	if err := s.recordTrim(ctx, trim); err != nil {
		if time.Since(began) >= maxRecordTime { // an earlier failure can be the caller's or the topic's
			s.failedRecords.Store(bucket, time.Now())
		}
		s.log.WarnContext(ctx, "failed to record a trim in the bucket, so a restore would undo it; will retry",
			"topic", t.Name, "error", err)
	}
}

// limitStep gives a step at most half of the call's time, so that the next steps can still run.
func limitStep(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/2)
	}
	return context.WithTimeout(ctx, limit)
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
