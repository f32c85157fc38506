// Package autosplit notices which ranges get more than their policy wants a range to have, and would be better off as two. history.go decides that, from the traffic alone.
//
// Run owns the only goroutine. Nothing survives a restart, or a move of the range to another broker: then the time of observation begins anew.
package autosplit

import (
	"context"
	"time"

	"github.com/malachilog/malachi/services/replica"
	"github.com/malachilog/malachi/storage"
)

// Deps are the collaborators of a Growth.
type Deps struct {
	// Traffic is what came into the own ranges since the last call: see replica.Service.
	Traffic func(busy map[storage.RangeID]bool) map[storage.RangeID]replica.Traffic
	// Rates are those of a topic's policy.
	Rates func(storage.TopicUID) Rates
	// Split is told of a range that is to be split. It must not block.
	Split func(storage.RangeID)
	Now   func() time.Time
}

// Splitter looks after the ranges that one broker is the primary of.
type Splitter struct {
	after time.Duration
	deps  Deps
	busy  map[storage.RangeID]*history
}

// New returns a Growth that has ranges split which were busy for a time.
func New(after time.Duration, deps Deps) *Splitter {
	return &Splitter{after: after, deps: deps, busy: map[storage.RangeID]*history{}}
}

// samplesPerPeriod is how often the traffic is read in the time that a range must be busy.
const samplesPerPeriod = 60

// Run looks until ctx ends.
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

// sampleTraffic takes in the traffic since the last look.
func (g *Splitter) sampleTraffic(took time.Duration) {
	busy := make(map[storage.RangeID]bool, len(g.busy))
	for id := range g.busy {
		busy[id] = true
	}
	traffic := g.deps.Traffic(busy)
	for id, t := range traffic {
		if g.busy[id] == nil && g.deps.Rates(id.Topic).exceededBy(t, took) {
			g.busy[id] = &history{}
		}
	}
	for id, h := range g.busy {
		split, over := h.addSample(traffic[id], took, g.after, g.deps.Rates(id.Topic))
		if split {
			g.deps.Split(id)
		}
		if over {
			delete(g.busy, id)
		}
	}
}
