package traffic

import (
	"math"
	"time"

	"github.com/malachilog/malachi/storage"
)

// These are numbers of report periods.
const (
	// meanPeriods is the time constant of Reading.Mean.
	meanPeriods = 12
	// steadyPeriods is how long a range must have been written to count as steady.
	steadyPeriods = 6
	// idlePeriods is how long a range stays in the table without a write.
	idlePeriods = 24
)

// Reading is the write rate of a range.
type Reading struct {
	// Latest is the rate since the previous snapshot, and Keys is its sample, or nil.
	Latest Rate
	Keys   *Keys
	// Mean is a moving average.
	Mean Rate
	// IsSteady means that Mean has been measured for some time, and that Latest is near it.
	IsSteady bool
}

// Snapshot has the readings of all ranges that were written recently. It is read-only.
type Snapshot struct {
	// At is the time that was passed to Advance.
	At     time.Duration
	Ranges map[storage.RangeID]Reading
}

// Table turns the reports of primaries into rates. It adds up the reports of all brokers, so a new
// primary does not interrupt the readings of a range.
//
// Each primary reports once in a period, but at its own times. Counting the reports as they arrive
// would give one period two of them and the next none. The table therefore spreads each report over
// the time that it covers, and its readings lag until all reports for their time have arrived.
//
// Times are those of any monotonic clock. A Table is not safe for concurrent use.
type Table struct {
	period time.Duration
	at     time.Duration // of the last snapshot
	ranges map[storage.RangeID]*entry
}

// entry is the state of one range.
type entry struct {
	reports []report // the parts that no snapshot has counted yet
	// Mean is sum/seconds. Both decay alike, so that it is right from the first reading on.
	sum       Rate
	seconds   float64
	age, idle time.Duration
}

// report is an amount that was written evenly between two times.
type report struct {
	from, to time.Duration
	amount   Rate
	keys     *Keys
}

// NewTable returns an empty table for reports that arrive once in each period.
func NewTable(period, now time.Duration) *Table {
	return &Table{period: period, at: now, ranges: map[storage.RangeID]*entry{}}
}

// Add adds what one primary has counted in the time elapsed before now.
func (t *Table) Add(id storage.RangeID, c Counts, elapsed, now time.Duration) {
	if t.ranges[id] == nil {
		t.ranges[id] = &entry{}
	}
	e, amount := t.ranges[id], Rate{float64(c.Bytes), float64(c.Records)}
	e.reports = append(e.reports, report{from: now - elapsed, to: now, amount: amount, keys: c.Keys})
}

// Advance returns the readings for the time since its last call. Call it once in each period.
func (t *Table) Advance(now time.Duration) *Snapshot {
	step := max(now-t.at, 1)
	t.at = now
	complete := now - t.period - t.period/5 // the fifth is for the delivery of a report
	decay := math.Exp(-float64(step) / float64(meanPeriods*t.period))
	out := &Snapshot{At: now, Ranges: make(map[storage.RangeID]Reading, len(t.ranges))}
	for id, e := range t.ranges {
		amount, keys := e.takeUntil(complete)
		switch {
		case amount != Rate{}:
			e.idle = 0
		case e.age == 0 && len(e.reports) > 0: // its first report is not due yet
			continue
		default:
			e.idle += step
		}
		if e.idle >= idlePeriods*t.period && len(e.reports) == 0 {
			delete(t.ranges, id)
			continue
		}
		e.age += step
		e.sum, e.seconds = e.sum.Times(decay).Plus(amount), e.seconds*decay+step.Seconds()
		r := Reading{Latest: amount.Times(1 / step.Seconds()), Keys: keys, Mean: e.sum.Times(1 / e.seconds)}
		isNearMean := r.Latest.Bytes >= r.Mean.Bytes/2 && r.Latest.Bytes <= r.Mean.Bytes*2
		r.IsSteady = isNearMean && e.age >= steadyPeriods*t.period
		out.Ranges[id] = r
	}
	return out
}

// takeUntil removes and returns what was written before a time. A report that has arrived late is
// thus counted late, and not lost.
func (e *entry) takeUntil(until time.Duration) (amount Rate, keys *Keys) {
	left := e.reports[:0]
	for _, r := range e.reports {
		switch {
		case r.to <= until:
			amount, keys = amount.Plus(r.amount), addKeys(keys, r.keys)
		case r.from >= until:
			left = append(left, r)
		default:
			share := float64(until-r.from) / float64(r.to-r.from)
			amount, keys = amount.Plus(r.amount.Times(share)), addKeys(keys, r.keys)
			left = append(left, report{from: until, to: r.to, amount: r.amount.Times(1 - share)})
		}
	}
	e.reports = left
	return amount, keys
}
