// Package balance bounds the loads that rendezvous hashing gives the brokers. It is pure.
//
// It starts from a result of placement.Choose, and only exchanges a member for a healthy broker in
// a way that keeps the failure domains as even. A wrong load thus costs balance, never redundancy.
//
// A load is the bytes per second that producers write to a broker's ranges. Moving a range does not
// change that rate, whereas it would change a broker's CPU time or latency, and start a feedback.
package balance

import (
	"slices"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/storage"
)

// All of these are multiples of the mean load of a broker.
const (
	// bound is the load up to which the hash decides. rollBound is the load above which segments
	// are rolled early. The gap keeps the noise of a rate from undoing a placement.
	bound, rollBound = 1.1, 1.18
	// minExchange is what an exchange must gain, and minRoll is what an early roll must gain.
	minExchange, minRoll = 0.03, 0.08
	// minRate is the rate below which a range is left to the hash.
	minRate = 0.01
)

// Load is the bytes per second that the brokers write. The zero value is an idle cluster.
type Load struct{ asPrimary, asReplica totals }

// totals is the load of each broker in one role.
type totals struct {
	byBroker map[storage.BrokerID]float64
	all      float64
}

func (t *totals) add(b storage.BrokerID, rate float64) {
	if t.byBroker == nil {
		t.byBroker = map[storage.BrokerID]float64{}
	}
	t.byBroker[b] += rate
	t.all += rate
}

// Add adds a range with this replica set to the load. A negative rate removes it.
func (l *Load) Add(set []storage.BrokerID, rate float64) {
	for i, b := range set {
		if i == 0 {
			l.asPrimary.add(b, rate)
		}
		l.asReplica.add(b, rate)
	}
}

// HasOverload reports whether any broker is so far above the mean that an early roll may help.
func (l *Load) HasOverload(brokers []placement.Broker) bool {
	usable := countUsable(brokers)
	for _, t := range []totals{l.asPrimary, l.asReplica} {
		for _, load := range t.byBroker {
			if load*usable > rollBound*t.all {
				return true
			}
		}
	}
	return false
}

// MinRate returns the rate below which a range of this load is left to the hash.
func (l *Load) MinRate(brokers []placement.Broker) float64 {
	return minRate * l.asPrimary.all / countUsable(brokers)
}

func countUsable(brokers []placement.Broker) (n float64) {
	for _, b := range brokers {
		if b.Usable() {
			n++
		}
	}
	return n
}

// Choice is the placement of a range's next segment.
type Choice struct {
	// Key, Brokers and Rules are the arguments of placement.Choose, and Hashed is its result.
	Key     uint64
	Brokers []placement.Broker
	Rules   placement.Rules
	Hashed  []storage.BrokerID

	// Load is that of all other ranges, and Rate that of this one. With a Rate of 0, Load may be
	// nil.
	Load *Load
	Rate float64
	// Current is the replica set that the range has now, or nil.
	Current []storage.BrokerID
	// Primary, if not 0, replaces the hash's primary, unless it is unhealthy or overloaded.
	Primary storage.BrokerID
	// IsPinned keeps the primary even if it is overloaded.
	IsPinned bool
}

// IsSignificant reports whether the range has enough traffic for loads to decide its placement.
func (c *Choice) IsSignificant() bool {
	return c.Rate > 0 && c.Rate*countUsable(c.Brokers) >= minRate*(c.Load.asPrimary.all+c.Rate)
}

// Unbalanced returns the replica set that the range would get without regard to loads.
func (c *Choice) Unbalanced() []storage.BrokerID {
	if c.Primary == 0 {
		return c.Hashed
	}
	return newChooser(c).prefer(c.Hashed, []storage.BrokerID{c.Primary})
}

// Place returns the replica set for a regular roll. The hash chooses it again, so that a range's
// segments spread over the disks, unless that would overload a broker more than staying does.
func (c *Choice) Place() []storage.BrokerID {
	if !c.IsSignificant() {
		return c.Unbalanced()
	}
	ch := newChooser(c)
	moved := ch.relieve(c.Unbalanced())
	if c.Current == nil || !ch.exceeds(moved, bound) {
		return moved
	}
	stayed := c.Stay()
	if !ch.exceeds(stayed, bound) || ch.gain(moved, stayed) >= minExchange*ch.weightOf(1) {
		return stayed
	}
	return moved
}

// Stay returns the replica set that is nearest to Current, with its overloaded brokers exchanged.
func (c *Choice) Stay() []storage.BrokerID {
	if !c.IsSignificant() {
		return c.Unbalanced()
	}
	ch := newChooser(c)
	set := ch.prefer(c.Hashed, c.Current)
	if c.IsPinned {
		set = ch.prefer(set, c.Unbalanced()[:1])
	}
	return ch.relieve(set)
}

// IsWorthRoll reports whether to seal the open segment early, to move the range from Current to
// another set. Each such move lowers the sum of the squared loads by a margin. That sum cannot fall
// forever, so with constant rates and brokers, the early rolls end.
func (c *Choice) IsWorthRoll(to []storage.BrokerID) bool {
	if !c.IsSignificant() || len(c.Current) != len(to) {
		return false
	}
	ch := newChooser(c)
	return ch.exceeds(c.Current, rollBound) && ch.gain(c.Current, to) >= minRoll
}

// chooser holds what the steps of a choice share.
type chooser struct {
	*Choice
	byID   map[storage.BrokerID]placement.Broker
	usable float64
}

func newChooser(c *Choice) chooser {
	return chooser{Choice: c, byID: placement.ByID(c.Brokers), usable: countUsable(c.Brokers)}
}

// primaryLoad returns the load over the mean that a broker would have as the range's primary.
func (c chooser) primaryLoad(b storage.BrokerID) float64 {
	t := c.Load.asPrimary
	return (t.byBroker[b] + c.Rate) / (t.all + c.Rate) * c.usable
}

// replicaLoad returns the load over the mean that a broker would have as any replica of the range.
func (c chooser) replicaLoad(b storage.BrokerID) float64 {
	t := c.Load.asReplica
	return (t.byBroker[b] + c.Rate) / (t.all + c.Rate*float64(len(c.Hashed))) * c.usable
}

// exceeds reports whether any broker of a set would be above a limit in its role.
func (c chooser) exceeds(set []storage.BrokerID, limit float64) bool {
	isAbove := func(b storage.BrokerID) bool { return c.replicaLoad(b) > limit }
	return c.primaryLoad(set[0]) > limit || slices.ContainsFunc(set, isAbove)
}

// gain returns how much a move between two sets of one size lowers the sum of the squared loads of
// both roles, divided by twice the range's own load as a primary.
func (c chooser) gain(from, to []storage.BrokerID) float64 {
	gain := c.primaryLoad(from[0]) - c.primaryLoad(to[0])
	for i := range from {
		gain += c.weightOf(1) * (c.replicaLoad(from[i]) - c.replicaLoad(to[i]))
	}
	return gain
}

// weightOf returns how much the load of member i counts in a gain. The mean load of a replica is
// higher than the mean load of a primary, so the range is a smaller part of it.
func (c chooser) weightOf(i int) float64 {
	if i == 0 {
		return 1
	}
	return (c.Load.asPrimary.all + c.Rate) / (c.Load.asReplica.all + c.Rate*float64(len(c.Hashed)))
}

// relieve exchanges the members of a set that are above the bound, starting with the primary.
func (c chooser) relieve(set []storage.BrokerID) []storage.BrokerID {
	if !c.IsPinned {
		set = c.relieveAt(set, 0, c.primaryLoad, func(b storage.BrokerID) []storage.BrokerID {
			return c.moveTo(set, 0, b)
		})
	}
	for i := 1; i < len(set); i++ {
		set = c.relieveAt(set, i, c.replicaLoad, func(b storage.BrokerID) []storage.BrokerID {
			return c.replace(set, i, b)
		})
	}
	return set
}

// relieveAt exchanges member i if it is above the bound: for the first broker in rendezvous order
// that stays within the bound, or else for the one that gains most. exchange returns the set with
// another broker in that place, or nil.
func (c chooser) relieveAt(
	set []storage.BrokerID, i int, load func(storage.BrokerID) float64,
	exchange func(storage.BrokerID) []storage.BrokerID,
) []storage.BrokerID {
	if load(set[i]) <= bound {
		return set
	}
	var within []storage.BrokerID
	best, bestGain := set, 0.0
	for _, b := range c.Brokers {
		next := exchange(b.ID)
		// A new primary can also be a new replica, so the gain counts both roles.
		if next == nil || load(b.ID) >= load(set[i]) || c.gain(set, next) < minExchange*c.weightOf(i) {
			continue
		}
		if load(b.ID) <= bound && (slices.Contains(set, b.ID) || c.replicaLoad(b.ID) <= bound) {
			within = append(within, b.ID)
		}
		if gain := c.gain(set, next); gain > bestGain {
			best, bestGain = next, gain
		}
	}
	if len(within) > 0 {
		return exchange(placement.ChooseFirst(c.Key, within))
	}
	return best
}
