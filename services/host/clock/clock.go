// Package clock decides whether the broker's wall clock can be trusted. Retention and other expiry
// are suspended while it cannot, because a wrong clock would delete data early.
//
// A broker compares its clock with those of its peers. A single broker compares it with the
// monotonic clock, and with the time that it last saved in the data directory. The package starts
// no goroutines.
package clock

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/tiering"
)

// Config holds the settings of a Guard.
type Config struct {
	// CountDowntime trusts the clock at a start, however far it is from the last saved time.
	CountDowntime bool
}

// Deps are the collaborators of a Guard.
type Deps struct {
	Dir *datadir.Dir
	// Brokers returns the number of brokers in the cluster.
	Brokers func() int
	// Skews returns the clock offset of each peer for which it is known.
	Skews func() []time.Duration
	// ShiftTimes corrects the retention timestamps up to until for a forward jump of the clock.
	ShiftTimes func(ctx context.Context, until storage.Time, by time.Duration) error
	Logger     *slog.Logger
}

// Guard watches the wall clock. Fault and AgreedTime are safe for concurrent use; the other methods
// must be called from one goroutine.
type Guard struct {
	deps   Deps
	warned bool // about the current backward step

	mu       sync.Mutex
	baseline baseline
}

// NewGuard returns a guard that measures jumps from now on.
func NewGuard(cfg Config, deps Deps) *Guard {
	g := &Guard{deps: deps, baseline: baseline{start: time.Now()}}
	if !cfg.CountDowntime {
		g.baseline.last = deps.Dir.Marker().Time
	}
	return g
}

// baseline holds the reference times for detecting a jump.
type baseline struct {
	start time.Time    // with its monotonic reading
	last  storage.Time // last time saved by the previous process
}

// detectJump returns the size of a clock step since the start, or else of the downtime before it,
// and the last reading before that. It returns zeros for a jump within tiering.MaxSkew.
func (c baseline) detectJump(now time.Time) (until storage.Time, by time.Duration) {
	if by = c.measureStep(now); by.Abs() > tiering.MaxSkew {
		return storage.Time(now.Add(-by).UnixNano()), by
	}
	downtime := time.Duration(storage.Time(c.start.UnixNano()) - c.last)
	if c.last > 0 && downtime.Abs() > tiering.MaxSkew {
		return c.last, downtime
	}
	return 0, 0
}

// measureStep returns how far the wall clock has moved against the monotonic clock since the start.
func (c baseline) measureStep(now time.Time) time.Duration {
	return now.Round(0).Sub(c.start.Round(0)) - now.Sub(c.start)
}

// Fault returns why the clock cannot be trusted for expiry, or "".
func (g *Guard) Fault() string {
	g.mu.Lock()
	at := g.baseline
	g.mu.Unlock()
	_, jumped := at.detectJump(time.Now())
	v := tiering.ClockView{Brokers: g.deps.Brokers(), Jumped: jumped}
	for _, skew := range g.deps.Skews() {
		if skew.Abs() <= tiering.MaxSkew {
			v.Near++
		} else {
			v.Far++
		}
	}
	return tiering.ClockFault(v)
}

// AgreedTime returns the time on which the clocks of most brokers agree, even if this broker's
// clock is wrong. It reports false if there is no such majority.
func (g *Guard) AgreedTime() (time.Time, bool) {
	brokers := g.deps.Brokers()
	if brokers <= 1 {
		return time.Now(), g.Fault() == ""
	}
	offset, ok := findAgreedOffset(brokers, g.deps.Skews())
	return time.Now().Add(offset), ok
}

// findAgreedOffset returns how far the median clock is ahead of this one, and whether a majority of
// all brokers is within tiering.MaxSkew of the median.
func findAgreedOffset(brokers int, skews []time.Duration) (time.Duration, bool) {
	clocks := append([]time.Duration{0}, skews...)
	slices.Sort(clocks)
	median := clocks[len(clocks)/2]
	near := 0
	for _, offset := range clocks {
		if (offset - median).Abs() <= tiering.MaxSkew {
			near++
		}
	}
	return median, near > brokers/2
}

// CompensateJump shifts retention timestamps after a forward jump on a single broker, which has no
// peer to compare with. A backward jump needs no shift, because retention corrects future
// timestamps itself.
func (g *Guard) CompensateJump(ctx context.Context) error {
	g.mu.Lock()
	at := g.baseline
	g.mu.Unlock()
	now := time.Now()
	until, by := at.detectJump(now)
	if g.deps.Brokers() != 1 || by == 0 {
		return nil
	}
	if by > 0 {
		if err := g.deps.ShiftTimes(ctx, until, by); err != nil {
			return err
		}
	}
	g.deps.Logger.InfoContext(ctx, "the clock jumped or the broker was down; retention does not count this time",
		"by", by.Round(time.Second), "what_to_do", "set count_downtime if the clock is right at every start")
	g.mu.Lock()
	g.baseline = baseline{start: now}
	g.mu.Unlock()
	return g.SaveTime()
}

// WarnIfSteppedBack logs once per backward step. The Raft transport retries an unreachable peer
// only after the clock has caught up again.
func (g *Guard) WarnIfSteppedBack() {
	lock := locks.Acquire(&g.mu)
	defer lock.Release()
	by := -g.baseline.measureStep(time.Now())
	lock.Release()
	if by > tiering.MaxSkew && !g.warned && g.deps.Brokers() > 1 {
		g.deps.Logger.Warn("the clock stepped backward, which can delay reconnecting to other brokers by as much; "+
			"restart this broker", "by", by.Round(time.Second))
	}
	g.warned = by > tiering.MaxSkew
}

// SaveTime writes the current time to the data directory for the next start, if the clock is
// trusted.
func (g *Guard) SaveTime() error {
	if g.Fault() != "" {
		return nil
	}
	_, err := g.deps.Dir.Update(func(m *datadir.Marker) { m.Time = storage.Time(time.Now().UnixNano()) })
	return err
}
