package upkeep

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// hungBucket repairs only segments that have no object.
type hungBucket struct {
	Healer
	mu    sync.Mutex
	tried []uint32
}

func (h *hungBucket) Heal(ctx context.Context, seg *metadata.Segment) error {
	h.mu.Lock()
	h.tried = append(h.tried, seg.ID.Seq)
	h.mu.Unlock()
	if seg.Object != nil {
		<-ctx.Done()
	}
	return ctx.Err()
}

func TestSegmentsWithoutAnObjectAreRepairedFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		copies := &hungBucket{}
		u := New(Deps{Healer: copies, Logger: slog.New(slog.DiscardHandler)})
		var repairs []repair
		const tiered = PoolSize + 2
		for seq := range uint32(tiered + 1) {
			seg := &metadata.Segment{ID: storage.SegmentID{Seq: seq}}
			if seq < tiered {
				seg.Object = &metadata.Object{}
			}
			repairs = append(repairs, repair{topic: &metadata.Topic{}, seg: seg})
		}
		noUrgent := func() []repair { return nil }
		if !u.runRepairs(t.Context(), repairs, noUrgent) || len(copies.tried) != 1+PoolSize ||
			copies.tried[0] != tiered {
			t.Errorf("tried %v, want segment %d and then %d others", copies.tried, tiered, PoolSize)
		}
		if left := u.suspects.takeAll(); len(left) != tiered {
			t.Errorf("left for the next round: %v", left)
		}
	})
}

// slowSource takes several seconds for each repair.
type slowSource struct{ hungBucket }

func (s *slowSource) Heal(ctx context.Context, seg *metadata.Segment) error {
	return errors.Join(s.hungBucket.Heal(ctx, seg), pause.For(ctx, 5*time.Second))
}

func TestThinSegmentsDoNotWaitForABacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		copies := &slowSource{}
		u := New(Deps{Healer: copies, Logger: slog.New(slog.DiscardHandler)})
		const thin = 4 * PoolSize
		var repairs []repair
		for seq := range uint32(thin + 1) {
			seg := &metadata.Segment{ID: storage.SegmentID{Seq: seq}, BelowQuorum: seq == thin}
			repairs = append(repairs, repair{topic: &metadata.Topic{}, seg: seg})
		}
		assignedSince := assignOnce(thin + 1)
		go u.runRepairs(t.Context(), repairs, assignedSince)
		<-time.After(minHealInterval)
		if !copies.hasTried(thin) {
			t.Error("the thin segment waits")
		}
		<-time.After(6 * time.Second)
		if !copies.hasTried(thin+1) || copies.hasTried(thin-1) {
			t.Error("the new thin segment has not overtaken the backlog")
		}
	})
}

func (h *hungBucket) hasTried(seq uint32) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Contains(h.tried, seq)
}

// assignOnce returns a list of urgent repairs that is empty after its first use.
func assignOnce(seqs ...uint32) func() []repair {
	return func() (repairs []repair) {
		for _, seq := range seqs {
			seg := &metadata.Segment{ID: storage.SegmentID{Seq: seq}, BelowQuorum: true, DataBytes: largeReplica}
			repairs = append(repairs, repair{topic: &metadata.Topic{}, seg: seg})
		}
		seqs = nil
		return repairs
	}
}

func TestFewerLargeSegmentsAreRepairedConcurrently(t *testing.T) {
	for size, want := range map[uint64]int{16 << 10: PoolSize, 3 << 20: 4, 1 << 30: 3} {
		synctest.Test(t, func(t *testing.T) {
			copies := &hungBucket{}
			u := New(Deps{Healer: copies, Logger: slog.New(slog.DiscardHandler)})
			seg := &metadata.Segment{Object: &metadata.Object{}, DataBytes: size}
			u.runRepairs(t.Context(), slices.Repeat([]repair{{topic: &metadata.Topic{}, seg: seg}}, 2*PoolSize),
				func() []repair { return nil })
			if len(copies.tried) != want {
				t.Errorf("%d concurrent repairs of %d bytes, want %d", len(copies.tried), size, want)
			}
		})
	}
}

func TestUrgentRepairRunsBesideLargeOnes(t *testing.T) {
	for _, object := range []*metadata.Object{nil, {}} { // a slow source, and a bucket that hangs
		synctest.Test(t, func(t *testing.T) {
			copies := &slowSource{}
			u := New(Deps{Healer: copies, Logger: slog.New(slog.DiscardHandler)})
			seg := &metadata.Segment{DataBytes: largeReplica, Object: object}
			fullPool := slices.Repeat([]repair{{topic: &metadata.Topic{}, seg: seg}}, 3)
			var round sync.WaitGroup
			round.Go(func() { u.runRepairs(t.Context(), fullPool, assignOnce(0, 1)) })
			<-time.After(minHealInterval)
			synctest.Wait()
			if !copies.hasTried(1) || len(u.suspects.takeAll()) > 0 {
				t.Error("the urgent repair waits, or has ended the others")
			}
			round.Wait()
			if len(copies.tried) != len(fullPool)+1 {
				t.Errorf("a running repair was started again: %v", copies.tried)
			}
		})
	}
}
