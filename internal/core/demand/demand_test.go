package demand

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage"
)

const (
	step      = 5 * time.Second
	day       = 24 * time.Hour
	threshold = 1000.0 // bytes per second
)

// model is a topic with one optional group, whose changes are applied immediately.
type model struct {
	Topic
	history History
	now     time.Duration
	levels  map[storage.RangeID]int // of automatic splits
	sampled []storage.RangeID
	changes []Change

	// rate is in bytes per second, and each record has one byte. hot is the part of it that has
	// the first key; the rest is spread evenly.
	rate, hot float64
	// The group commits speed records per second, for each range that has a member.
	members            int
	speed              float64
	backlog, committed float64
	measured           int // the calls that asked for its backlog
}

func newModel() *model {
	m := &model{levels: map[storage.RangeID]int{}, Topic: Topic{MaxCreated: 65536, Policy: Policy{
		Threshold:  traffic.Rate{Bytes: threshold, Records: math.Inf(1)},
		SplitAfter: time.Minute, MaxRanges: 256, SplitForConsumers: true, MergeAfter: day,
	}}}
	m.Ranges = []Range{m.newRange(storage.Slice{}, 0)}
	return m
}

func (m *model) newRange(s storage.Slice, levels int) Range {
	id := storage.RangeID{Seq: uint32(m.Created)}
	m.Created++
	m.levels[id] = levels
	return Range{ID: id, Slice: s, IsAutomatic: levels > 0}
}

// share returns the part of the traffic that a slice gets.
func (m *model) share(s storage.Slice) float64 {
	share := (1 - m.hot) / float64(uint64(1)<<s.Depth)
	if s.Prefix == 0 {
		share += m.hot
	}
	return share
}

func (m *model) read(r Range) traffic.Reading {
	rate := traffic.Rate{Bytes: 1, Records: 1}.Times(m.rate * m.share(r.Slice))
	reading := traffic.Reading{Latest: rate, Mean: rate}
	if slices.Contains(m.sampled, r.ID) {
		reading.Keys = &traffic.Keys{}
		for i := range reading.Keys {
			part := storage.Slice{
				Prefix: r.Slice.Prefix<<traffic.Levels | uint32(i), Depth: r.Slice.Depth + traffic.Levels,
			}
			n := uint64(1e6 * m.rate * m.share(part))
			reading.Keys[i] = traffic.Volume{Bytes: n, Records: n}
		}
	}
	return reading
}

func (m *model) run(d time.Duration) {
	for end := m.now + d; m.now < end; {
		m.now += step
		for i, r := range m.Ranges {
			m.Ranges[i].Reading = m.read(r)
		}
		m.runGroup()
		if change := m.history.Decide(&m.Topic, m.now); change.Cause != 0 {
			m.apply(change)
		}
		m.sampled = m.history.ListRangesToSample()
	}
}

func (m *model) runGroup() {
	if m.Groups == nil {
		return
	}
	m.backlog += m.rate * step.Seconds()
	uncommitted := min(m.backlog, m.rate) // the records of the last second
	done := min(m.backlog-uncommitted, m.speed*step.Seconds()*float64(min(m.members, len(m.Ranges))))
	m.backlog, m.committed = m.backlog-done, m.committed+done
	m.Groups[0] = Group{Name: "workers", Members: m.members, Positions: len(m.Ranges), Committed: uint64(m.committed)}
	if len(m.history.ListGroupsToMeasure(&m.Topic, m.now)) > 0 {
		m.measured++
		m.Groups[0].Backlog = map[storage.RangeID]uint64{}
		for _, r := range m.Ranges {
			m.Groups[0].Backlog[r.ID] = uint64(m.backlog * m.share(r.Slice))
		}
	}
}

func (m *model) addGroup(members int, speed float64) {
	m.Groups, m.members, m.speed = make([]Group, 1), members, speed
}

func (m *model) split(s storage.Slice, isAutomatic bool) {
	i := slices.IndexFunc(m.Ranges, func(r Range) bool { return r.Slice == s })
	levels := 0
	if isAutomatic {
		levels = m.levels[m.Ranges[i].ID] + 1
	}
	low, high := s.Halves()
	m.Ranges = slices.Replace(m.Ranges, i, i+1, m.newRange(low, levels), m.newRange(high, levels))
}

func (m *model) apply(c Change) {
	m.changes = append(m.changes, c)
	for _, s := range c.Splits {
		m.split(s, true)
	}
	for _, pair := range c.Merges {
		i := slices.IndexFunc(m.Ranges, func(r Range) bool { return r.ID == pair[0] })
		whole, _ := m.Ranges[i].Slice.MergeWith(m.Ranges[i+1].Slice)
		m.Ranges = slices.Replace(m.Ranges, i, i+2, m.newRange(whole, min(m.levels[pair[0]], m.levels[pair[1]])-1))
	}
}

// phase is a time with one rate, as a multiple of the threshold.
type phase struct {
	seconds int
	rate    float64
}

func TestRangesSplitForSustainedTraffic(t *testing.T) {
	inv.Covers(t, "INV-Q8")
	for _, c := range []struct {
		name            string
		hot             float64
		phases          []phase
		ranges, changes int
	}{
		{"a minute above the threshold", 0, []phase{{60, 1.3}}, 2, 1},
		{"less than a minute", 0, []phase{{55, 1.3}}, 1, 0},
		{"three times the threshold", 0, []phase{{60, 3}}, 4, 1},
		{"fifteen times the threshold", 0, []phase{{60, 15}}, 16, 1},
		{"more than one decision divides", 0, []phase{{125, 50}}, 64, 2},
		{"exactly the threshold", 0, []phase{{600, 1}}, 1, 0},
		{"a short burst", 0, []phase{{55, 20}, {600, 0.5}}, 1, 0},
		{"bursts with pauses", 0, []phase{{50, 20}, {15, 0}, {50, 20}, {15, 0}}, 1, 0},
		{"a short pause", 0, []phase{{20, 3}, {5, 0}, {35, 3}}, 4, 1},
		{"one key", 1, []phase{{600, 10}}, 1, 0},
		{"one key has most", 0.62, []phase{{600, 10}}, 1, 0},
		{"one key has half", 0.5, []phase{{600, 3}}, 2, 1},
	} {
		for _, cause := range []Cause{CauseBytes, CauseRecords} {
			m := newModel()
			if cause == CauseRecords {
				m.Policy.Threshold = traffic.Rate{Bytes: math.Inf(1), Records: threshold}
			}
			m.hot = c.hot
			m.run(time.Minute)
			for _, p := range c.phases {
				m.rate = p.rate * threshold
				m.run(time.Duration(p.seconds) * time.Second)
			}
			if len(m.Ranges) != c.ranges || len(m.changes) != c.changes {
				t.Errorf("%s, cause %d: got %d ranges in %d changes, want %d in %d",
					c.name, cause, len(m.Ranges), len(m.changes), c.ranges, c.changes)
			}
			if len(m.changes) > 0 && (m.changes[0].Cause != cause || m.changes[0].RangesBefore != 1) {
				t.Errorf("%s: got %+v, want cause %d for one range", c.name, m.changes[0].Decision, cause)
			}
			m.rate = 0
			m.run(time.Minute)
			if len(m.history.streaks)+len(m.sampled) > 0 {
				t.Errorf("%s: a quiet range is still watched", c.name)
			}
		}
	}
}

func TestSplitsStopAtTheLimits(t *testing.T) {
	for name, c := range map[string]struct {
		limit func(*model)
		want  int
	}{
		"max_ranges":         {func(m *model) { m.Policy.MaxRanges = 3 }, 3},
		"max_ranges of 1":    {func(m *model) { m.Policy.MaxRanges = 1 }, 1},
		"the lifetime limit": {func(m *model) { m.MaxCreated = 10 }, 5},
	} {
		for _, rate := range []float64{threshold / 2, 100 * threshold} { // for consumers, and for traffic
			m := newModel()
			m.addGroup(20, 10)
			m.rate = rate
			c.limit(m)
			m.run(time.Hour)
			if len(m.Ranges) != c.want {
				t.Errorf("%s, at %v bytes per second: got %d ranges, want %d", name, rate, len(m.Ranges), c.want)
			}
		}
	}
}

func TestRangesSplitForAGroupThatWorksButFallsBehind(t *testing.T) {
	inv.Covers(t, "INV-Q8")
	const rate = 100
	for _, c := range []struct {
		name           string
		members        int
		speed, backlog float64 // multiples of the rate
		hot            float64
		want           int
	}{
		{"a growing backlog", 8, 0.5, 0, 0, 8},
		{"a constant backlog", 8, 1, 60, 0, 8},
		{"two idle members", 3, 0.5, 0, 0, 3},
		{"one standby", 2, 0.5, 0, 0, 1},
		{"keeps up", 8, 2, 0, 0, 1},
		{"catches up", 8, 1.5, 600, 0, 1},
		{"stalled", 8, 0, 0, 0, 1},
		{"one key", 8, 0.5, 0, 1, 1},
	} {
		m := newModel()
		m.addGroup(c.members, c.speed*rate)
		m.rate, m.hot, m.backlog = rate, c.hot, c.backlog*rate
		m.run(80 * time.Second)
		early := len(m.Ranges)
		m.run(10 * time.Minute)
		if early != c.want || len(m.Ranges) != c.want {
			t.Errorf("%s: got %d ranges, and later %d, want %d", c.name, early, len(m.Ranges), c.want)
		}
		if c.members <= 2 && m.measured > 0 {
			t.Errorf("%s: the backlog was measured %d times, want never", c.name, m.measured)
		}
	}

	m := newModel()
	m.Policy.SplitForConsumers, m.rate = false, rate
	m.addGroup(8, rate/2)
	m.run(time.Hour)
	if len(m.changes)+m.measured > 0 {
		t.Errorf("with the setting off: got %d changes and %d measurements, want none", len(m.changes), m.measured)
	}
}

func TestRangesSplitForAGroupThatCommitsRarely(t *testing.T) {
	m := newModel()
	m.addGroup(8, 0)
	m.rate = 1
	for range 10 { // a commit in every two minutes
		m.speed = 1 / step.Seconds()
		m.run(step)
		m.speed = 0
		m.run(2*time.Minute - step)
	}
	if len(m.Ranges) != 8 {
		t.Errorf("got %d ranges, want 8", len(m.Ranges))
	}
}

func TestAnOutageOfAnyLengthSplitsNothing(t *testing.T) {
	inv.Covers(t, "INV-Q8")
	const rate = 100
	for outage := step; outage <= 3*time.Minute; outage += step {
		for _, backlog := range []float64{0, 600 * rate} {
			m := newModel()
			m.addGroup(8, 3*rate)
			m.rate, m.backlog = rate, backlog
			m.run(2 * time.Minute)
			m.speed = 0
			m.run(outage)
			m.speed = 3 * rate
			m.run(10 * time.Minute)
			if len(m.changes) > 0 {
				t.Errorf("outage %v, backlog %v: got %+v, want no change", outage, backlog, m.changes[0])
			}
		}
	}
}

// newQuietModel returns a topic that has just been split into eight ranges for a burst.
func newQuietModel(t *testing.T) *model {
	m := newModel()
	m.run(time.Hour)
	m.rate = 7 * threshold
	m.run(time.Minute)
	if len(m.Ranges) != 8 {
		t.Fatalf("got %d ranges after the burst, want 8", len(m.Ranges))
	}
	m.rate = 0
	return m
}

func TestQuietRangesMergeAfterADay(t *testing.T) {
	inv.Covers(t, "INV-Q9")
	for name, c := range map[string]struct {
		change func(*model)
		want   int
	}{
		"idle":                    {func(*model) {}, 1},
		"a quarter of the rate":   {func(m *model) { m.rate = threshold / 4 }, 1},
		"above a quarter":         {func(m *model) { m.rate = threshold * 0.3 }, 2},
		"merge_after is off":      {func(m *model) { m.Policy.MergeAfter = 0 }, 8},
		"max_ranges of 1":         {func(m *model) { m.Policy.MaxRanges = 1 }, 8},
		"a minimum was asked for": {func(m *model) { m.MinRanges = 5 }, 5},
		"a split was asked for":   {func(m *model) { m.split(m.Ranges[0].Slice, false) }, 5},
		"half of the lifetime":    {func(m *model) { m.MaxCreated = 2 * (m.Created + 2) }, 6},
		"three members":           {func(m *model) { m.addGroup(3, threshold); m.rate = 10 }, 3},
		"a group lags":            {func(m *model) { m.addGroup(1, 0); m.backlog = 100 }, 8},
	} {
		m := newQuietModel(t)
		c.change(m)
		m.run(day - time.Minute)
		if len(m.Ranges) < 8 {
			t.Errorf("%s: ranges merged before a day had passed", name)
		}
		m.run(10 * time.Minute)
		if len(m.Ranges) != c.want {
			t.Errorf("%s: got %d ranges, want %d", name, len(m.Ranges), c.want)
		}
	}
}

func TestLagOnEitherSiblingPreventsAMerge(t *testing.T) {
	for lagging := range 2 {
		m := newModel()
		m.split(storage.Slice{}, true)
		m.Groups = []Group{{Name: "workers", Backlog: map[storage.RangeID]uint64{m.Ranges[lagging].ID: 1}}}
		m.Policy.MergeAfter = time.Minute
		for now := step; now < time.Hour; now += step {
			if change := m.history.Decide(&m.Topic, now); change.Cause != 0 {
				t.Fatalf("with a lag on range %d: got %+v, want no change", lagging, change)
			}
		}
	}
}

func TestInterruptionsNeverHastenAMerge(t *testing.T) {
	inv.Covers(t, "INV-Q9")
	for name, interrupt := range map[string]func(*model){
		"another coordinator": func(m *model) { m.history = History{} },
		"a paused process":    func(m *model) { m.now += 2 * day },
		"a lower threshold":   func(m *model) { m.Policy.Threshold.Bytes /= 2 },
	} {
		m := newQuietModel(t)
		m.run(day / 2)
		interrupt(m)
		m.run(day - time.Minute)
		early := len(m.Ranges)
		m.run(10 * time.Minute)
		if early != 8 || len(m.Ranges) != 1 {
			t.Errorf("%s: got %d ranges before a day had passed and %d after, want 8 and 1", name, early, len(m.Ranges))
		}
	}
}

// The peak varies in its start, length and height. At night, traffic and workers are scaled down.
func TestDailyPeakKeepsItsRanges(t *testing.T) {
	inv.Covers(t, "INV-Q9")
	first := testseed.For(t)
	for seed := first; seed < first+3; seed++ {
		for name, peak := range map[string]func(*model, float64){
			"traffic":   func(m *model, height float64) { m.rate = 6 * threshold * height },
			"consumers": func(m *model, height float64) { m.rate, m.members = 60*height, 8 },
		} {
			rng, m := rand.New(rand.NewPCG(seed, 0)), newModel()
			m.addGroup(1, 10)
			if name == "traffic" {
				m.speed = 100 * threshold
			}
			for today := range time.Duration(3) {
				m.rate, m.members = 1, 1
				m.run(today*day + 9*time.Hour + time.Duration(rng.IntN(60))*time.Minute - m.now)
				peak(m, 0.7+0.6*rng.Float64())
				m.run(time.Duration(90+rng.IntN(180)) * time.Minute)
			}
			isMerge := func(c Change) bool { return c.Cause == CauseQuiet }
			if len(m.Ranges) != 8 || slices.ContainsFunc(m.changes, isMerge) {
				t.Errorf("seed %d, %s: got %d ranges from %+v, want 8 and no merge",
					seed, name, len(m.Ranges), m.changes)
			}
			m.rate, m.members = 1, 1
			m.run(day + time.Hour)
			if len(m.Ranges) != 1 {
				t.Errorf("seed %d, %s: got %d ranges a day after the last peak, want 1", seed, name, len(m.Ranges))
			}
		}
	}
}
