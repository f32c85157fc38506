package upkeep

import (
	"context"
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/repair/pacing"
)

// quickSource takes a millisecond for each repair.
type quickSource struct {
	Healer
	done atomic.Int64
}

func (q *quickSource) Heal(ctx context.Context, _ *metadata.Segment) error {
	defer q.done.Add(1)
	return pause.For(ctx, time.Millisecond)
}

func TestRepairYieldsToWritesButFinishes(t *testing.T) {
	const segments = 4 * PoolSize
	for name, c := range map[string]struct {
		writeBytes  uint64
		thin        bool
		least, most time.Duration // of virtual time
		size        uint64
	}{
		"idle":            {0, false, 4 * time.Millisecond, 4 * time.Millisecond, 0},
		"a trickle":       {100, false, 8 * time.Millisecond, 16 * time.Millisecond, 0},
		"constant writes": {1 << 20, false, 2 * segments * time.Millisecond, time.Second, 0},
		"producers wait":  {1 << 20, true, 4 * time.Millisecond, 4 * time.Millisecond, 0},
		"large segments":  {1 << 20, false, 22 * time.Millisecond, 22 * time.Millisecond, 256 << 20},
	} {
		synctest.Test(t, func(t *testing.T) {
			var appended uint64
			copies := &quickSource{}
			u := New(Deps{Healer: copies, Logger: slog.New(slog.DiscardHandler), Pacer: pacing.NewPacer(func() uint64 {
				appended += c.writeBytes
				return appended
			})})
			began := time.Now()
			repairs := slices.Repeat(
				[]repair{{topic: &metadata.Topic{}, seg: &metadata.Segment{BelowQuorum: c.thin, DataBytes: c.size}}},
				segments,
			)
			u.runRepairs(t.Context(), repairs, func() []repair { return nil })
			took := time.Since(began)
			if copies.done.Load() != segments || took < c.least || took > c.most {
				t.Errorf("%s: %d of %d repairs in %v", name, copies.done.Load(), segments, took)
			}
		})
	}
}
