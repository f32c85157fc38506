package clock

import (
	"context"
	"crypto/rand"
	"log/slog"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

// A long outage is indistinguishable from a clock that was slow, regardless of later uptime.
func TestClockJumpIsDetected(t *testing.T) {
	inv.Covers(t, "INV-T12")
	start := time.Now()
	at := func(d time.Duration) storage.Time { return storage.Time(start.Add(d).UnixNano()) }
	const year = 365 * 24 * time.Hour
	for _, c := range []struct {
		name string
		last storage.Time
		by   time.Duration
	}{
		{"first start", 0, 0},
		{"a restart", at(-time.Second), 0},
		{"off for half an hour", at(-30 * time.Minute), 30 * time.Minute},
		{"off for a year, or by a wrong clock", at(-year), year},
		{"set back", at(time.Hour), -time.Hour},
	} {
		if until, by := (baseline{start: start, last: c.last}).detectJump(start.Add(2 * year)); by != c.by ||
			(by != 0 && until != c.last) {
			t.Errorf("%s: got %v %v, want %v %v", c.name, until, by, c.last, c.by)
		}
	}
}

func TestOnlyAMajorityAgreesOnTheTime(t *testing.T) {
	const day = 24 * time.Hour
	for name, c := range map[string]struct {
		brokers int
		skews   []time.Duration
		want    time.Duration
		agreed  bool
	}{
		"a peer is ahead":       {3, []time.Duration{day, 0}, 0, true},
		"this broker is ahead":  {3, []time.Duration{-day, -day}, -day, true},
		"this broker is behind": {3, []time.Duration{day, day}, day, true},
		"a peer is offline":     {3, []time.Duration{0}, 0, true},
		"no peer is known":      {3, nil, 0, false},
		"two disagree":          {3, []time.Duration{day}, 0, false},
		"only half agree":       {4, []time.Duration{0, day, day}, 0, false},
		"a minority agrees":     {5, []time.Duration{0}, 0, false},
	} {
		if got, agreed := findAgreedOffset(c.brokers, c.skews); agreed != c.agreed || (agreed && got != c.want) {
			t.Errorf("%s: offset %v, agreed %v", name, got, agreed)
		}
	}
}

func TestDowntimeCountsOnlyOnRequest(t *testing.T) {
	stopped := storage.Time(time.Now().Add(-time.Hour).UnixNano())
	for _, counts := range []bool{false, true} {
		dir, err := datadir.Open(memfs.New(memfs.Options{}), rand.Reader)
		if err == nil {
			_, err = dir.Update(func(m *datadir.Marker) { m.Time = stopped })
		}
		if err != nil {
			t.Fatal(err)
		}
		shifted := false
		g := NewGuard(Config{CountDowntime: counts}, Deps{
			Dir: dir, Logger: slog.New(slog.DiscardHandler),
			Brokers: func() int { return 1 }, Skews: func() []time.Duration { return nil },
			ShiftTimes: func(context.Context, storage.Time, time.Duration) error { shifted = true; return nil },
		})
		if err := g.CompensateJump(t.Context()); err != nil || shifted == counts || g.Fault() != "" {
			t.Errorf("count_downtime %v: shifted %v, fault %q: %v", counts, shifted, g.Fault(), err)
		}
	}
}
