package coordinator

import (
	"context"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/balance"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// A coordinator learns of the placements of the others only from the metadata. If two placed many
// ranges at the same moment, both would fill the same brokers. Coordinators therefore take turns
// for the rolls that come in crowds: early rolls, and rolls for age, which are due together for all
// segments that were opened together. Turns that overlap cost only balance.

// balanceLoop takes this coordinator's turns.
func (c *Coordinator) balanceLoop(ctx context.Context) {
	for pause.For(ctx, c.findTimeUntilTurn()) == nil {
		c.rollEarly(ctx) // first, because its placements count at once
		c.rollAged()
	}
}

func (c *Coordinator) findTimeUntilTurn() time.Duration {
	coordinators := []storage.BrokerID{c.cfg.Self}
	for _, vnode := range c.deps.ControlPlane.Vnodes() {
		if b, isKnown := c.deps.ControlPlane.LeaderOf(vnode); isKnown && !slices.Contains(coordinators, b) {
			coordinators = append(coordinators, b)
		}
	}
	return balance.UntilTurn(c.cfg.Self, coordinators, c.deps.Now())
}

// holdForTurn reports whether a segment that has reached its age is left to the next turn. It takes
// writes until then. Only a range that loads will place has to wait, and only if its maximum age is
// much longer than the wait.
func (c *Coordinator) holdForTurn(id storage.SegmentID) bool {
	_, r, err := c.findActiveRange(id.Range)
	if err != nil || r.Open == nil || c.isYoung(r.Open) {
		return false
	}
	l := &c.loads
	l.mu.Lock()
	defer l.mu.Unlock()
	c.refreshLoads()
	if _, hasShare := l.shares[id.Range]; !hasShare {
		return false
	}
	since, isHeld := l.aged[id]
	if !isHeld {
		l.aged[id] = c.deps.Now()
		return true
	}
	// The primary repeats its request, so the segment is sealed even if the turns have stopped.
	return c.deps.Now().Sub(since) <= balance.TurnCycle
}

// rollAged seals the segments of holdForTurn.
func (c *Coordinator) rollAged() {
	for id := range c.loads.takeAged() {
		if c.isCoordinatorOf(id.Range.Topic) && c.stillOpen(id) {
			c.startSeal(id, replication.ReasonAge)
		}
	}
}

func (l *loads) takeAged() map[storage.SegmentID]time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	aged := l.aged
	l.aged = map[storage.SegmentID]time.Time{}
	return aged
}
