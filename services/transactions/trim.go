package transactions

import (
	"context"
	"errors"
	"time"

	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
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
		if len(r.Sealed) == 0 {
			continue
		}
		t.sealedEnds[r.ID] = r.SealedEnd
		// A native transaction stages its batches before a span holds them. Only segments that were
		// already sealed at the previous trim are deleted, which gives it time to commit. If a trim
		// overtakes it anyway, its commit fails, and it stages the batches again.
		err := s.trimRange(ctx, staging, r, min(before[r.ID].Next(), table.FindFirstHeld(r.ID)))
		if !errors.Is(err, storage.ErrConflict) {
			s.warn(ctx, "failed to delete staged records of transactions; will retry", err)
		}
	}
}

// trimRange takes one step: it deletes the sealed segments that end at or before limit, or else
// removes the entries of segments that are already deleted.
func (s *Service) trimRange(ctx context.Context, t *metadata.Topic, r *metadata.Range, limit storage.Offset) error {
	start, trimmed := r.Start, 0
	for i, seg := range r.Sealed {
		switch {
		case seg.DeleteTime() != 0:
			trimmed = i + 1
		case seg.End.Next() <= limit:
			start = seg.End.Next()
		}
	}
	last := r.LastWithData()
	trimsLastSegment := last != nil && last.End.Next() <= start && start > r.Start
	isForKafka := r.Partition.Number < transaction.KafkaPartitions
	if trimsLastSegment && isForKafka && now()-last.SealTime < tableAge {
		// The last segment has the newest producer table, without which a Kafka producer's retry
		// would be staged twice. The table is written again before the segment is deleted. The
		// segment stays if that fails, or if it holds nothing but the table.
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
			TopicName: t.Name, Topic: t.UID, Range: r.ID, BeforeSeq: r.Sealed[trimmed-1].LastSeq() + 1,
		}
	default:
		return nil
	}
	_, err := s.cp.Tier(ctx, cmd)
	return err
}
