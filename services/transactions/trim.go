package transactions

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/transaction"
)

// tableAge is how long a staging partition remembers its Kafka producers after their last batch.
const tableAge = storage.Time(time.Hour)

// trimmer is what one trim passes to the next.
type trimmer struct {
	// sealedEnds delays the trim of a segment, so that native transactions can commit first.
	sealedEnds map[storage.RangeID]storage.End
}

// trim deletes the sealed staging segments that no transaction holds. The shard checks that again.
func (s *Service) trim(ctx context.Context, staging *metadata.Topic, table *transaction.Table, t *trimmer) {
	before := t.sealedEnds
	t.sealedEnds = map[storage.RangeID]storage.End{}
	for _, r := range staging.Ranges() {
		if len(r.Closed) == 0 {
			continue
		}
		t.sealedEnds[r.ID] = r.SealedEnd
		err := s.trimRange(ctx, staging, r, min(before[r.ID].Next(), table.FindFirstHeld(r.ID)))
		if !errors.Is(err, storage.ErrConflict) {
			s.warn(ctx, "failed to delete staged records of transactions; will retry", err)
		}
	}
}

func (s *Service) trimRange(ctx context.Context, t *metadata.Topic, r *metadata.Range, limit storage.Offset) error {
	start, trimmed := r.Start, 0
	for i, seg := range r.Closed {
		switch {
		case seg.DeleteTime() != 0:
			trimmed = i + 1
		case seg.End.Next() <= limit:
			start = seg.End.Next()
		}
	}
	if last := r.LastWithData(); last != nil && last.End.Next() <= start && start > r.Start &&
		r.Partition.Number < transaction.KafkaPartitions && now()-last.SealTime < tableAge {
		if last.HasOnlyControls() || s.deps.SaveProducers(ctx, t, r, last.End.Next()) != nil {
			start = last.Base
		}
	}
	var cmd metadata.TierCommand
	switch {
	case start > r.Start:
		cmd = &metadata.AdvanceStart{TopicName: t.Name, Topic: t.UID, Range: r.ID, Start: start, Time: now()}
	case trimmed > 0: // they have no objects, so nothing needs their entries
		cmd = &metadata.ForgetSegments{
			TopicName: t.Name, Topic: t.UID, Range: r.ID, BeforeSeq: r.Closed[trimmed-1].LastSeq() + 1,
		}
	default:
		return nil
	}
	_, err := s.cp.Tier(ctx, cmd)
	return err
}

// drainTime is about twice what the staging topic takes to seal and trim a segment.
const drainTime = 8 * tick

// Drain returns a function that returns nil once the metadata has deleted all records that are
// staged now. That function seals their segments, and waits for some seconds.
func (s *Service) Drain(ctx context.Context) (await func(context.Context) error, _ error) {
	before, err := s.cp.ReadTopic(ctx, transaction.StagingTopic)
	if errors.Is(err, storage.ErrTopicNotFound) { // the erased topic was restored
		return func(context.Context) error { return nil }, nil
	}
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, drainTime)
		defer cancel()
		for {
			if t, err := s.cp.CachedActiveTopic(before.UID); err == nil && !s.sealRemains(t, before) {
				return nil
			}
			if pause.For(ctx, tick/4) != nil {
				return fmt.Errorf(
					"transactions from before the erasure have not ended: see `malachi transaction list`: %w",
					storage.ErrUnavailable,
				)
			}
		}
	}, nil
}

// sealRemains reports whether t has records in segments that an earlier version had, and asks to
// seal those that are open.
func (s *Service) sealRemains(t, earlier *metadata.Topic) (remains bool) {
	for _, was := range earlier.Ranges() {
		r := t.Range(was.ID)
		if r == nil { // a recovery has lost it
			continue
		}
		if r.Open != nil && r.Open.ID.Seq < was.NextSegment {
			s.deps.RequestSeal(r.Open.ID)
			remains = true
		}
		remains = remains || slices.ContainsFunc(r.Closed, func(seg *metadata.Segment) bool {
			return seg.ID.Seq < was.NextSegment && seg.DeleteTime() == 0 && seg.HasData() && !seg.HasOnlyControls()
		})
	}
	return remains
}
