package telemetry

import (
	"sync"
	"time"

	"github.com/malachilog/malachi/storage"
)

// idleRate is the number of records per second below which a range is forgotten.
const idleRate = 0.01

// rangeFlows tracks the recent writes that this broker has appended as a primary. The rate of a
// range decays after a roll has moved it, while the new primary's rate grows, so their sum stays
// right. It is safe for concurrent use.
type rangeFlows struct {
	mu      sync.Mutex
	byRange map[storage.RangeID]*rate
	// pruneAt is the size at which idle ranges are dropped, even if nobody reads the rates.
	pruneAt int
}

// read returns the rates, and drops the idle ranges. Called with mu held.
func (f *rangeFlows) read(now time.Time) map[storage.RangeID]Rate {
	rates := map[storage.RangeID]Rate{}
	for id, r := range f.byRange {
		if current := r.add(now, 0, 0); current.Records >= idleRate {
			rates[id] = current
		} else {
			delete(f.byRange, id)
		}
	}
	f.pruneAt = 2 * len(f.byRange)
	return rates
}

// Appended counts what this broker has appended to a range as its primary.
func (t *Telemetry) Appended(id storage.RangeID, records, bytes int) {
	f, now := &t.rangeFlows, time.Now()
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.byRange) >= max(f.pruneAt, minFlows) {
		f.read(now)
	}
	if f.byRange == nil {
		f.byRange = map[storage.RangeID]*rate{}
	}
	if f.byRange[id] == nil {
		f.byRange[id] = &rate{}
	}
	f.byRange[id].add(now, records, bytes)
}

// RangeFlows returns the rates that Appended has counted over about ten seconds, except for idle
// ranges. The rate of a range is the sum over all brokers.
func (t *Telemetry) RangeFlows() map[storage.RangeID]Rate {
	t.rangeFlows.mu.Lock()
	defer t.rangeFlows.mu.Unlock()
	return t.rangeFlows.read(time.Now())
}
