package balance

import (
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/storage"
)

// tenure is the period in which a range keeps its primary, unless that is overloaded.
const tenure = 10 * time.Minute

var (
	minRollAge = time.Duration(sizes.Get("balance.roll-seconds", 20)) * time.Second
	// calmPeriod is how long the usable brokers must have stayed the same.
	calmPeriod = minRollAge / 2
)

// MinRollAge returns the age below which no segment is rolled early.
func MinRollAge() time.Duration { return minRollAge }

// IsInTenure reports whether the primary of a segment that was created at a time stays at a roll.
// Clients thus rarely have to follow their ranges, and yet segments spread over the disks. Each
// range has its own boundaries between the periods, so that ranges do not move together.
func IsInTenure(id storage.RangeID, created, now storage.Time) bool {
	offset := placement.KeyOfSegment(storage.SegmentID{Range: id}) % uint64(tenure)
	return (uint64(created)+offset)/uint64(tenure) == (uint64(now)+offset)/uint64(tenure)
}

// TurnCycle is the period in which each coordinator has one turn to roll segments.
const TurnCycle = 2 * time.Second

// UntilTurn returns the time until the next turn of one of the coordinators. The turns are spread
// evenly over the cycle, in the order of the IDs, so coordinators need only their clocks to agree.
func UntilTurn(self storage.BrokerID, coordinators []storage.BrokerID, now time.Time) time.Duration {
	rank := slices.Index(slices.Sorted(slices.Values(coordinators)), self)
	offset := TurnCycle * time.Duration(rank) / time.Duration(len(coordinators))
	return TurnCycle - (time.Duration(now.UnixNano())-offset)%TurnCycle
}

// Calm watches whether the brokers are stable enough to move ranges between them. The zero value
// has seen nothing. It is not safe for concurrent use.
type Calm struct {
	usable []storage.BrokerID // sorted
	since  time.Time
	failed map[storage.BrokerID]bool // has been usable, and then was not
}

// Observe records the brokers, and reports whether they are calm. Call it in every TurnCycle.
//
// A broker that has returned may fail again, so it must settle first. A broker that has just joined
// was added for its capacity, and need not.
func (c *Calm) Observe(brokers []placement.Broker, hasRestarted func(storage.BrokerID) bool, now time.Time) bool {
	var usable []storage.BrokerID
	failed, isSettled := map[storage.BrokerID]bool{}, true
	for _, b := range brokers {
		if b.Usable() {
			usable = append(usable, b.ID)
		}
		failed[b.ID] = c.failed[b.ID] || (!b.Usable() && slices.Contains(c.usable, b.ID))
		isSettling := b.Settling || b.SettledAt > storage.Time(now.UnixNano())
		isNew := b.Usable() && !failed[b.ID] && !hasRestarted(b.ID)
		if isSettling && !isNew {
			isSettled = false
		}
	}
	slices.Sort(usable)
	if !slices.Equal(usable, c.usable) {
		c.since = now
	}
	c.usable, c.failed = usable, failed
	return isSettled && now.Sub(c.since) >= calmPeriod
}
