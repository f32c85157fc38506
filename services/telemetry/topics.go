package telemetry

import (
	"maps"
	"math"
	"sync"
	"time"

	"github.com/malachilog/malachi/storage"
)

// rateTimeConstant is the age at which an event's weight has decayed to 1/e.
const rateTimeConstant = 10 * time.Second

// Rate is records and bytes a second.
type Rate struct{ Records, Bytes float64 }

// rate is an exponentially weighted moving average.
type rate struct {
	last time.Time
	sum  Rate
}

// add records an event and returns the current rate.
func (r *rate) add(now time.Time, records, bytes int) Rate {
	kept := math.Exp(-float64(max(0, now.Sub(r.last))) / float64(rateTimeConstant))
	r.last = now
	r.sum = Rate{r.sum.Records*kept + float64(records), r.sum.Bytes*kept + float64(bytes)}
	return Rate{r.sum.Records / rateTimeConstant.Seconds(), r.sum.Bytes / rateTimeConstant.Seconds()}
}

// tally holds cumulative produce or fetch counters.
type tally struct {
	calls, failed, records, bytes uint64
	took                          time.Duration // of calls that did not fail
}

func (t *tally) add(records, bytes int, took time.Duration, ok bool) {
	if !ok {
		t.failed++
		return
	}
	t.calls++
	t.records += uint64(records)
	t.bytes += uint64(bytes)
	t.took += took
}

func (t tally) since(old tally) tally {
	return tally{
		t.calls - old.calls,
		t.failed - old.failed,
		t.records - old.records,
		t.bytes - old.bytes,
		t.took - old.took,
	}
}

// tallies are the counters of one series.
type tallies struct{ written, read tally }

// series holds cumulative counters, and their values at the last delta export.
type series struct {
	tallies
	exported tallies
}

// total returns the cumulative counters.
func (s *series) total() tallies { return s.tallies }

// takeDelta returns the increase since its previous call.
func (s *series) takeDelta() tallies {
	old := s.exported
	s.exported = s.tallies
	return tallies{s.written.since(old.written), s.read.since(old.read)}
}

// flow is a topic's produce and fetch traffic.
type flow struct {
	written, read rate
	total         *series // its own counters, or the shared overflow
}

// flows tracks the traffic of active topics. The zero UID holds the total. It is safe for
// concurrent use.
type flows struct {
	mu      sync.Mutex
	byTopic map[storage.TopicUID]*flow
	// pruneAt is the size at which idle topics are dropped.
	pruneAt int
	// namedSeries counts topics with their own series. Topics beyond maxSeries share one and stay
	// there, because counters must not decrease.
	namedSeries int
	others      series
}

const (
	minFlows = 1000
	// maxSeries limits the labeled topics or groups, to stay within the SDK's limit of 2,000
	// attribute sets including the overflow.
	maxSeries = 1998
)

func (f *flows) add(topic storage.TopicUID, now time.Time, count func(*flow)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, id := range []storage.TopicUID{{}, topic} {
		if f.byTopic[id] == nil {
			f.addTopic(id, now)
		}
		count(f.byTopic[id])
	}
}

// addTopic starts tracking a topic, first dropping idle ones if there are many. Called with mu
// held.
func (f *flows) addTopic(id storage.TopicUID, now time.Time) {
	if len(f.byTopic) >= max(f.pruneAt, minFlows) {
		maps.DeleteFunc(f.byTopic, func(id storage.TopicUID, e *flow) bool {
			idle := !id.IsZero() && e.written.add(now, 0, 0).Records+e.read.add(now, 0, 0).Records < 0.01
			if idle && e.total != &f.others {
				f.namedSeries--
			}
			return idle
		})
		f.pruneAt = 2 * len(f.byTopic)
	}
	if f.byTopic == nil {
		f.byTopic = map[storage.TopicUID]*flow{}
	}
	e := &flow{total: &f.others}
	switch {
	case id.IsZero():
		e.total = &series{} // totals are exported by other instruments
	case f.namedSeries < maxSeries:
		e.total = &series{}
		f.namedSeries++
	}
	f.byTopic[id] = e
}

// totals reads the series of each topic that has its own, and that of all others together.
func (f *flows) totals(read func(*series) tallies) (byTopic map[storage.TopicUID]tallies, others tallies) {
	f.mu.Lock()
	defer f.mu.Unlock()
	byTopic = make(map[storage.TopicUID]tallies, f.namedSeries)
	for id, e := range f.byTopic {
		if !id.IsZero() && e.total != &f.others {
			byTopic[id] = read(e.total)
		}
	}
	return byTopic, read(&f.others)
}

// Flow returns a topic's produce and fetch rates on this broker over about ten seconds. The zero
// UID selects all topics.
func (t *Telemetry) Flow(topic storage.TopicUID) (written, read Rate) {
	t.flows.mu.Lock()
	defer t.flows.mu.Unlock()
	if f := t.flows.byTopic[topic]; f != nil {
		now := time.Now()
		return f.written.add(now, 0, 0), f.read.add(now, 0, 0)
	}
	return written, read
}
