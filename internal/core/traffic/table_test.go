package traffic

import (
	"math"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

const period = 5 * time.Second

var id = storage.RangeID{Seq: 1}

func bytes(n uint64) Counts { return Counts{Volume: Volume{Bytes: n, Records: 1}} }

// Three brokers take turns as the primary every 8 s, and report at their own times.
func TestRollsDoNotDisturbTheRateOfARange(t *testing.T) {
	inv.Covers(t, "INV-Q7")
	table := NewTable(period, 0)
	var counted [3]uint64
	for second := 1; second <= 300; second++ {
		now := time.Duration(second) * time.Second
		counted[second/8%3] += 100
		for broker := range counted {
			if second%5 == 2*broker && counted[broker] > 0 {
				table.Add(id, bytes(counted[broker]), period, now)
				counted[broker] = 0
			}
		}
		if second%5 != 1 {
			continue
		}
		r := table.Advance(now).Ranges[id]
		if second > 90 && (!r.IsSteady || math.Abs(r.Mean.Bytes-100) > 5 || math.Abs(r.Latest.Bytes-100) > 35) {
			t.Fatalf("after %v: got %+v, want a steady 100 bytes per second", now, r)
		}
	}
}

func TestReportsAreCountedOnceHoweverLate(t *testing.T) {
	table, total := NewTable(period, 0), 0.0
	for step := 1; step <= 10; step++ {
		now := time.Duration(step) * period
		switch step {
		case 2:
			table.Add(id, bytes(1000), period, now-time.Second)
		case 5: // the primary was paused
			table.Add(id, bytes(3000), 3*period, now)
		}
		total += table.Advance(now).Ranges[id].Latest.Bytes * period.Seconds()
	}
	if math.Abs(total-4000) > 1e-6 {
		t.Errorf("got %v bytes, want 4000", total)
	}
}

func TestOnlyLastingRatesAreSteadyAndIdleRangesAreForgotten(t *testing.T) {
	table, now := NewTable(period, 0), time.Duration(0)
	run := func(periods int, n uint64) (r Reading, isKnown bool) {
		for range periods {
			now += period
			if n > 0 {
				table.Add(id, bytes(n), period, now)
			}
			r, isKnown = table.Advance(now).Ranges[id]
		}
		return r, isKnown
	}
	for _, step := range []struct {
		name              string
		periods           int
		bytes             uint64
		isKnown, isSteady bool
	}{
		{"a new range", 4, 1000, true, false},
		{"a lasting rate", 6, 1000, true, true},
		{"a burst", 3, 20_000, true, false},
		{"a pause", 4, 0, true, false},
		{"a long pause", idlePeriods, 0, false, false},
	} {
		if r, isKnown := run(step.periods, step.bytes); isKnown != step.isKnown || r.IsSteady != step.isSteady {
			t.Errorf("%s: got known %v and %+v, want known %v and steady %v",
				step.name, isKnown, r, step.isKnown, step.isSteady)
		}
	}
	if len(table.ranges) > 0 {
		t.Error("the table still has an idle range")
	}
}
