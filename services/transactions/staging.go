package transactions

import (
	"context"
	"errors"
	"fmt"
	"math/bits"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
)

// ReadEnd implements transaction.Env. It waits for a failover. No later segment exists at the time
// of its linearizable read, so the primary need not contact a quorum.
func (e env) ReadEnd(ctx context.Context, number int32) (transaction.Span, error) {
	const openingPauses = 5 // about a quarter of a second
	for n := 0; ; n++ {
		t, err := e.cp.ReadTopic(ctx, transaction.StagingTopic)
		if err != nil {
			return transaction.Span{}, err
		}
		r := t.RangeAt(partition.PositionOf(number))
		end := r.SealedEnd
		if r.State != metadata.RangeActive {
			err = fmt.Errorf("range %s is being sealed after a recovery", r.ID)
		} else if r.Open != nil {
			end, err = e.deps.Replicas.Served(ctx, r.Open)
		}
		if err == nil {
			return transaction.Span{Range: r.ID, Start: end.Next(), End: end.Next()}, nil
		}
		if errors.Is(err, storage.ErrUnknownSegment) && n >= openingPauses { // the primary may have lost it
			e.deps.RequestSeal(r.Open.ID)
		}
		if e.Pause(ctx, n+3) != nil {
			return transaction.Span{}, fmt.Errorf("find the end of staging partition %d: %s: %w",
				number, storage.Text(err), storage.ErrUnavailable)
		}
	}
}

// CheckRoom returns nil if an open Kafka transaction may stage more. Errors: storage.ErrDiskFull,
// transaction.ErrBlocked, *storage.LimitError.
func (s *Service) CheckRoom(r *transaction.Record) error {
	for _, target := range r.Targets {
		if err := s.checkSpace(target); err != nil {
			return err
		}
	}
	if err := s.cp.CachedTransactions().CheckBlocked(r); err != nil {
		return err
	}
	t, _ := s.cp.CachedTopic(transaction.StagingTopic)
	if held := findHeldRange(t, r); held != nil {
		if err := s.deps.CheckSpace(t, []*metadata.Range{held}); err != nil {
			return err
		}
	}
	if bytes := measureSpan(t, r); bytes > s.cfg.MaxBytes {
		limit := storage.Limit{
			Name:    "transaction_bytes",
			Subject: "transaction",
			Unit:    "bytes",
			Max:     int(s.cfg.MaxBytes),
		}
		return fmt.Errorf("commit more often, or raise transaction_max_bytes: %w", limit.Exceeded(int(bytes)))
	}
	return nil
}

// findHeldRange returns the range that has the batches of a transaction, or nil. staging may be
// nil.
func findHeldRange(staging *metadata.Topic, r *transaction.Record) *metadata.Range {
	if staging == nil || !r.HoldsSpan() {
		return nil
	}
	return staging.Range(r.Span.Range)
}

// measureSpan estimates the sealed bytes in the span of a transaction. staging may be nil.
func measureSpan(staging *metadata.Topic, r *transaction.Record) uint64 {
	held := findHeldRange(staging, r)
	if held == nil {
		return 0
	}
	end := r.Span.End
	if r.State == transaction.Open {
		end = storage.MaxOffset
	}
	return held.CountBytes(r.Span.Start, end)
}

// ConfirmRefusal is produce.Service.ConfirmRefusal for a batch of Stage.
func (s *Service) ConfirmRefusal(ctx context.Context, b []byte, refusal error) error {
	t, err := s.cp.EnsureStaging(ctx)
	if err != nil {
		return err
	}
	return s.deps.Produce.ConfirmRefusal(ctx, produce.OwnBatch{Topic: t, Data: b}, refusal)
}

// Stage appends batches to the staging topic, in any order. They are pinned to their partition.
// order may be nil.
func (s *Service) Stage(ctx context.Context, batches [][]byte, order produce.Sequencer) ([]produce.Result, error) {
	t, err := s.cp.EnsureStaging(ctx)
	if err != nil {
		return nil, err
	}
	own := make([]produce.OwnBatch, len(batches))
	for i, b := range batches {
		own[i] = produce.OwnBatch{Topic: t, Data: b}
	}
	return s.deps.Produce.AppendOwn(ctx, own, order), nil
}

// chooseNativePartition prefers one whose primary is this broker, and then one that can get it.
func (s *Service) chooseNativePartition(staging *metadata.Topic) int32 {
	first, chosen := s.firstNative.Load()+uint32(s.cfg.Self), int32(-1)
	stuck := s.stuckNative.Load()
	for i := range uint32(transaction.NativePartitions) {
		number := transaction.KafkaPartitions + int32((first+i)%transaction.NativePartitions)
		switch open := staging.RangeAt(partition.PositionOf(number)).Open; {
		case stuck&(1<<(number-transaction.KafkaPartitions)) != 0: // all that follows would be kept too
		case open != nil && open.Primary() == s.cfg.Self:
			return number
		case open == nil && chosen < 0 && int(i) < transaction.NativePartitions/8+bits.OnesCount64(stuck):
			chosen = number
		}
	}
	if chosen < 0 {
		return transaction.KafkaPartitions + int32(first%transaction.NativePartitions)
	}
	return chosen
}

// findStuckNative returns a bit for each native partition that a delayed publication holds.
func findStuckNative(staging *metadata.Topic, table *transaction.Table) (stuck uint64) {
	for r := range table.Unfinished("") {
		held := findHeldRange(staging, r)
		if r.Cause != "" && held != nil && held.Partition.Number >= transaction.KafkaPartitions {
			stuck |= 1 << (held.Partition.Number - transaction.KafkaPartitions)
		}
	}
	return stuck
}

// avoidNativePartition makes chooseNativePartition try a failed partition last.
func (s *Service) avoidNativePartition(number int32) {
	s.firstNative.Store(uint32(number-transaction.KafkaPartitions+1) - uint32(s.cfg.Self))
}
