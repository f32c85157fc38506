package coordinator

import (
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// clocks is one reading of this broker's clock, and of the time on which most brokers agree.
type clocks struct {
	own, agreed time.Time
	hasMajority bool // otherwise agreed means nothing
}

func (c *Coordinator) readClocks() clocks {
	now := clocks{own: c.deps.Now()}
	if c.deps.AgreedTime != nil {
		now.agreed, now.hasMajority = c.deps.AgreedTime()
	}
	return now
}

// isAhead reports whether a time can only have come from a wrong clock. One broker alone must not
// decide that: if its own clock were behind, it would backdate a seal and expire records early.
func (c clocks) isAhead(at storage.Time) bool {
	return c.hasMajority && at > storage.Time(c.agreed.Add(tiering.MaxSkew).UnixNano())
}

// chooseTime returns the latest of the current time and the earlier ones, so that append times do
// not fall. It ignores the times of a wrong clock, or each segment would pass them on to the next.
func (c clocks) chooseTime(earlier ...storage.Time) storage.Time {
	now := c.own
	if c.hasMajority && now.Sub(c.agreed).Abs() > tiering.MaxSkew {
		now = c.agreed
	}
	latest := storage.Time(now.UnixNano())
	for _, at := range earlier {
		if !c.isAhead(at) {
			latest = max(latest, at)
		}
	}
	return latest
}

// isMisdated reports whether a segment must be sealed because its append times are wrong. They
// count on from its opening, so correcting the clock does not correct them. The minimum age limits
// the rate of seals if the next segment is no better.
func (c clocks) isMisdated(l replica.Load) bool {
	age := c.own.Sub(l.Opened)
	stamped := time.Unix(0, int64(l.Created)).Add(age)
	return c.hasMajority && age >= tiering.MaxSkew && stamped.Sub(c.agreed).Abs() > tiering.MaxSkew
}

// chooseCreateTime returns the time of a seal, and of the range's next segment. last is the final
// append time of the segment being sealed.
func (c *Coordinator) chooseCreateTime(t *metadata.Topic, r *metadata.Range, last storage.Time) storage.Time {
	return c.readClocks().chooseTime(append(listLastSealTimes(t, r), last)...)
}

// listLastSealTimes returns the last seal time of a range, or else of each of its parents.
func listLastSealTimes(t *metadata.Topic, r *metadata.Range) (times []storage.Time) {
	if n := len(r.Sealed); n > 0 {
		return []storage.Time{r.Sealed[n-1].SealTime}
	}
	for _, p := range r.Parents {
		// A parent without segments ended long ago or was empty.
		if from := t.Range(p.Range); from != nil && len(from.Sealed) > 0 {
			times = append(times, from.Sealed[len(from.Sealed)-1].SealTime)
		}
	}
	return times
}
