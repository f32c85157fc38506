// Package autosplit detects ranges whose write rate exceeds their policy's threshold and that would
// benefit from a split.
//
// Run owns the only goroutine. The observation period starts over after a restart or a change of
// primary.
package autosplit

import (
	"context"
	"time"

	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/storage"
)

// Deps are the collaborators of a Splitter.
type Deps struct {
	// Traffic returns the traffic per range since the last call. See replica.Service.Traffic.
	Traffic func(busy map[storage.RangeID]bool) map[storage.RangeID]traffic.Volume
	// Rates returns the split thresholds of a topic.
	Rates func(storage.TopicUID) Rates
	// Split requests the split of a range. It must not block.
	Split func(storage.RangeID)
	Now   func() time.Time
}

// Splitter watches the ranges that this broker is the primary of.
type Splitter struct {
	after time.Duration
	deps  Deps
	busy  map[storage.RangeID]*history
}

// New returns a Splitter that splits a range once it has been busy for the period after.
func New(after time.Duration, deps Deps) *Splitter {
	return &Splitter{after: after, deps: deps, busy: map[storage.RangeID]*history{}}
}

// samplesPerPeriod is the number of traffic samples per observation period.
const samplesPerPeriod = 60

// Run samples the traffic until ctx is done.
func (g *Splitter) Run(ctx context.Context) {
	tick := time.NewTicker(max(g.after/samplesPerPeriod, time.Millisecond))
	defer tick.Stop()
	last := g.deps.Now()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			now := g.deps.Now()
			g.sampleTraffic(now.Sub(last))
			last = now
		}
	}
}

// sampleTraffic processes the traffic since the last sample, and requests the splits that are due.
func (g *Splitter) sampleTraffic(elapsed time.Duration) {
	busy := make(map[storage.RangeID]bool, len(g.busy))
	for id := range g.busy {
		busy[id] = true
	}
	traffic := g.deps.Traffic(busy)
	for id, t := range traffic {
		if g.busy[id] == nil && g.deps.Rates(id.Topic).exceededBy(t, elapsed) {
			g.busy[id] = &history{}
		}
	}
	for id, h := range g.busy {
		split, ended := h.addSample(traffic[id], elapsed, g.after, g.deps.Rates(id.Topic))
		if split {
			g.deps.Split(id)
		}
		if ended {
			delete(g.busy, id)
		}
	}
}
