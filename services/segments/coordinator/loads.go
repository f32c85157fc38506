package coordinator

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/balance"
	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

const (
	// planTimeout is how long a placement counts while the metadata does not have it.
	planTimeout = 5 * time.Second
	// Loads decide nothing while the whole cluster takes longer than minLoadPeriod to write one
	// segment of the default policy. No broker is busy then, and rates that low are mostly noise.
	minLoadPeriod = 10 * time.Minute
)

// loads is the load of all brokers: the rate of each range that is written, on the brokers of its
// open segment. Its size and its cost depend only on those ranges.
type loads struct {
	mu     sync.Mutex
	rates  *traffic.Snapshot // from which the rest was built; nil if it must be built again
	total  balance.Load
	shares map[storage.RangeID]share // empty while loads decide nothing
	topics map[storage.TopicUID]bool // of the shares
	plans  map[storage.RangeID]plan
	aged   map[storage.SegmentID]time.Time // since when each waits; see holdForTurn
	calm   balance.Calm
}

// share is the part of the load that one range causes.
type share struct {
	rate     float64
	isSteady bool
	set      []storage.BrokerID // nil without an open segment
}

// plan is a placement of this coordinator that may not be in the metadata yet. It counts as load,
// or all ranges that roll together would choose the same idle broker.
type plan struct {
	seq uint32 // of the segment
	set []storage.BrokerID
	at  time.Time
}

// refreshLoads builds the loads again if there are new rates. The caller must hold their lock.
func (c *Coordinator) refreshLoads() {
	l, rates := &c.loads, c.deps.Rates()
	if l.rates == rates {
		return
	}
	now, st := c.deps.Now(), c.deps.ControlPlane.CachedState()
	maps.DeleteFunc(l.plans, func(_ storage.RangeID, p plan) bool { return now.Sub(p.at) > planTimeout })
	l.rates, l.total, l.shares, l.topics = rates, balance.Load{}, nil, nil
	var written float64
	for _, r := range rates.Ranges {
		written += r.Mean.Bytes
	}
	if written*minLoadPeriod.Seconds() < float64(st.Policy.SegmentMaxBytes) {
		return
	}
	l.shares, l.topics = map[storage.RangeID]share{}, map[storage.TopicUID]bool{}
	for id := range rates.Ranges {
		if l.topics[id.Topic] {
			continue
		}
		l.topics[id.Topic] = true
		if t, err := c.deps.ControlPlane.CachedActiveTopic(id.Topic); err == nil {
			for _, r := range t.Owners() {
				l.update(t, r)
			}
		}
	}
}

// update sets the share of an active range from the metadata, and from its plan.
func (l *loads) update(t *metadata.Topic, r *metadata.Range) {
	s := share{rate: estimateRate(l.rates, t, r, traffic.Levels), isSteady: l.rates.Ranges[r.ID].IsSteady}
	if s.rate == 0 {
		return
	}
	if p, isPlanned := l.plans[r.ID]; isPlanned && p.seq >= r.NextSegment {
		s.set = p.set
	} else if r.Open != nil {
		s.set = r.Open.Replicas
	}
	l.setShare(r.ID, s)
}

func (l *loads) setShare(id storage.RangeID, s share) {
	old := l.shares[id]
	l.total.Add(old.set, -old.rate)
	l.total.Add(s.set, s.rate)
	l.shares[id] = s
}

// decide lets choose place a segment, with the load of all other ranges in choice. The result
// counts as load from then on, unless it is nil. For a range without a share, choice has no rate.
func (l *loads) decide(
	id storage.SegmentID, choice *balance.Choice, now time.Time, choose func() []storage.BrokerID,
) []storage.BrokerID {
	s, hasShare := l.shares[id.Range]
	if !hasShare {
		return choose()
	}
	l.setShare(id.Range, share{})
	defer func() { l.setShare(id.Range, s) }()
	choice.Load, choice.Rate = &l.total, s.rate
	set := choose()
	if set != nil {
		l.plans[id.Range], s.set = plan{seq: id.Seq, set: set, at: now}, set
	}
	return set
}

// estimateRate returns the bytes per second of a range. Until a new range has a steady rate of its
// own, it has at least its part of the rate of its ancestors, up to a number of levels.
func estimateRate(rates *traffic.Snapshot, t *metadata.Topic, r *metadata.Range, levels int) float64 {
	own := rates.Ranges[r.ID]
	if own.IsSteady || levels == 0 {
		return own.Mean.Bytes
	}
	var inherited float64
	for _, p := range r.Parents {
		if parent := t.Range(p.Range); parent != nil {
			inherited += estimateRate(rates, t, parent, levels-1) / float64(len(parent.Children))
		}
	}
	return max(own.Mean.Bytes, inherited)
}

// updateLoads follows the rolls of all topics, also those of other coordinators.
func (c *Coordinator) updateLoads(changes watch.Changes) {
	l := &c.loads
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.rates == nil || len(l.shares) == 0 {
		return
	}
	// Anything but a change of segments may have replaced ranges.
	mayReplaceRanges := func(uid storage.TopicUID) bool { return l.topics[uid] && changes.Segments[uid] == nil }
	if changes.All || slices.ContainsFunc(changes.Topics, mayReplaceRanges) {
		l.rates = nil
		return
	}
	for _, uid := range changes.Topics {
		t, ok := c.deps.ControlPlane.CachedTopicByUID(uid)
		if !ok || !l.topics[uid] {
			continue
		}
		for _, id := range changes.Segments[uid] {
			if r := t.Range(id.Range); r != nil && r.State == metadata.RangeActive {
				l.update(t, r)
			}
		}
	}
}
