package balance

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage"
)

func newBrokers(rng *rand.Rand, n int, zones ...string) (all []placement.Broker) {
	for i := range n {
		attributes := map[string]string{"zone": zones[i%len(zones)]}
		all = append(all, placement.Broker{ID: storage.BrokerID(rng.Uint64()), Attributes: attributes})
	}
	return all
}

// quality is what makes a replica set safe.
type quality struct{ members, domains, largestDomain, penalty, primaryPenalty int }

func rate(set []storage.BrokerID, c *Choice) (q quality) {
	byID, domains := placement.ByID(c.Brokers), map[string]int{}
	for _, id := range slices.Compact(slices.Sorted(slices.Values(set))) {
		b := byID[id]
		q.members++
		q.penalty += b.Penalty(c.Rules.Avoid)
		if !b.Fit() {
			q.penalty += 100
		}
		domain := b.Attributes[c.Rules.SpreadBy]
		if domains[domain]++; domain != "" && domains[domain] == 1 {
			q.domains++
		}
		q.largestDomain = max(q.largestDomain, domains[domain])
	}
	q.primaryPenalty = byID[set[0]].Penalty(c.Rules.Avoid)
	return q
}

// newRandomChoice returns nil if the hash finds no replica set.
func newRandomChoice(rng *rand.Rand) *Choice {
	zones := []string{"a", "b", "", "c", "a", "d"}[:1+rng.IntN(6)]
	c := &Choice{
		Key: rng.Uint64(), Brokers: newBrokers(rng, 1+rng.IntN(10), zones...), Load: &Load{}, Rate: rng.Float64(),
		Rules: placement.Rules{
			SpreadBy: []string{"zone", ""}[rng.IntN(2)], Avoid: map[storage.BrokerID]bool{},
			MinDomains: rng.IntN(4), Hard: rng.IntN(3) == 0,
		},
		IsPinned: rng.IntN(4) == 0,
	}
	rarely := func() bool { return rng.IntN(12) == 0 }
	for i := range c.Brokers {
		b := &c.Brokers[i]
		b.Absent, b.Full, b.Degraded, b.Draining, c.Rules.Avoid[b.ID] = rarely(), rarely(), rarely(), rarely(), rarely()
		c.Load.Add([]storage.BrokerID{b.ID}, rng.ExpFloat64())
	}
	for _, i := range rng.Perm(len(c.Brokers))[:rng.IntN(min(len(c.Brokers), 5)+1)] {
		c.Current = append(c.Current, c.Brokers[i].ID)
	}
	if rng.IntN(2) == 0 {
		c.Primary = c.Brokers[rng.IntN(len(c.Brokers))].ID
	}
	var err error
	if c.Hashed, err = placement.ChooseForWrites(c.Key, c.Brokers, 1+rng.IntN(5), c.Rules); err != nil {
		return nil
	}
	return c
}

func TestLoadNeverCostsRedundancy(t *testing.T) {
	inv.Covers(t, "INV-Q1")
	rng, changed := rand.New(rand.NewPCG(testseed.For(t), 1)), 0
	for range 10_000 {
		c := newRandomChoice(rng)
		if c == nil {
			continue
		}
		want := rate(c.Hashed, c)
		for _, set := range [][]storage.BrokerID{c.Unbalanced(), c.Place(), c.Stay()} {
			got := rate(set, c)
			isLessSpread := got.members != want.members || got.domains < want.domains ||
				got.largestDomain > want.largestDomain
			if isLessSpread || got.penalty > want.penalty || got.primaryPenalty > want.primaryPenalty {
				t.Fatalf("got %v with %+v, want at least %+v, from %+v", set, got, want, c)
			}
			if !slices.Equal(set, c.Hashed) {
				changed++
			}
		}
	}
	if changed < 5000 {
		t.Errorf("only %d sets differed from the hash's, want most", changed)
	}
}

func TestHashDecidesBelowTheBound(t *testing.T) {
	inv.Covers(t, "INV-Q2")
	rng := rand.New(rand.NewPCG(testseed.For(t), 2))
	for range 200 {
		c := &Choice{Key: rng.Uint64(), Brokers: newBrokers(rng, 9, "a", "b", "c"), Load: &Load{}, Rate: 2}
		c.Rules.SpreadBy = "zone"
		c.Hashed, _ = placement.Choose(c.Key, c.Brokers, 3, c.Rules)
		var others []storage.BrokerID
		for _, b := range c.Brokers {
			c.Load.asPrimary.add(b.ID, 97+6*rng.Float64())
			c.Load.asReplica.add(b.ID, 291+18*rng.Float64())
			if b.ID != c.Hashed[0] {
				others = append(others, b.ID)
			}
		}
		if got := c.Place(); !slices.Equal(got, c.Hashed) {
			t.Fatalf("with even loads: got %v, want the hash's %v", got, c.Hashed)
		}
		c.Load.asPrimary.add(c.Hashed[0], 20)
		if got, want := c.Place()[0], placement.ChooseFirst(c.Key, others); got != want {
			t.Fatalf("with an overloaded primary: got %v, want the next in rendezvous order, %v", got, want)
		}
		c.IsPinned = true
		if got := c.Place(); !slices.Equal(got, c.Hashed) {
			t.Fatalf("with a pinned primary: got %v, want the hash's %v", got, c.Hashed)
		}
	}
}

// cluster is a model of rolls and early rolls. The rates that it decides on are up to 2% wrong.
type cluster struct {
	rng     *rand.Rand
	brokers []placement.Broker
	ranges  []*modelRange
	now     time.Duration
	early   int
}

type modelRange struct {
	id             storage.SegmentID
	rate, measured float64
	set            []storage.BrokerID
	created        time.Duration
}

func (m *cluster) newChoice(r *modelRange) *Choice {
	c := &Choice{
		Key: placement.KeyOfSegment(r.id), Brokers: m.brokers, Rules: placement.Rules{SpreadBy: "zone"},
		Load: &Load{}, Rate: r.measured, Current: r.set,
	}
	c.Hashed, _ = placement.Choose(c.Key, c.Brokers, 3, c.Rules)
	for _, other := range m.ranges {
		if other != r {
			c.Load.Add(other.set, other.measured)
		}
	}
	return c
}

func (m *cluster) roll(r *modelRange, set []storage.BrokerID) {
	r.set, r.created = set, m.now
	r.id.Seq++
}

func (m *cluster) run(d time.Duration) {
	for end := m.now + d; m.now < end; m.now += 10 * time.Second {
		for _, r := range m.ranges {
			r.measured = r.rate * (0.98 + 0.04*m.rng.Float64())
		}
		for _, r := range m.ranges {
			c, age := m.newChoice(r), m.now-r.created
			if r.set == nil {
				m.roll(r, c.Hashed)
			} else if age >= 5*time.Minute || r.rate*age.Seconds() >= 256 {
				if IsInTenure(r.id.Range, storage.Time(r.created), storage.Time(m.now)) {
					c.Primary = r.set[0]
				}
				m.roll(r, c.Place())
			} else if to := c.Stay(); age >= minRollAge && c.IsWorthRoll(to) {
				m.roll(r, to)
				m.early++
			}
		}
	}
}

// peaks returns the highest true load over the mean, of a primary and of a replica.
func (m *cluster) peaks() (primary, replica float64) {
	var l Load
	for _, r := range m.ranges {
		l.Add(r.set, r.rate)
	}
	n := float64(len(m.brokers))
	for _, b := range m.brokers {
		primary = max(primary, l.asPrimary.byBroker[b.ID]*n/l.asPrimary.all)
		replica = max(replica, l.asReplica.byBroker[b.ID]*n/l.asReplica.all)
	}
	return primary, replica
}

func TestLoadsEvenOutAndEarlyRollsEnd(t *testing.T) {
	inv.Covers(t, "INV-Q4")
	skewed := func(i int) float64 { return 4 / float64(1+i/4) }
	equal := func(int) float64 { return 3 }
	for _, c := range []struct {
		brokers, ranges int
		rate            func(int) float64 // in MB/s
		bound           float64
	}{
		{12, 48, skewed, 1.2},
		{6, 48, skewed, 1.2},
		{6, 16, equal, 1.13},
		{12, 16, equal, 1.5}, // some broker must have two
		{6, 1, equal, 6},
	} {
		first := testseed.For(t)
		for seed := first; seed < first+3; seed++ {
			name := fmt.Sprintf("seed %d, %d ranges on %d brokers", seed, c.ranges, c.brokers)
			rng := rand.New(rand.NewPCG(seed, 3))
			m := &cluster{rng: rng, brokers: newBrokers(rng, c.brokers, "a", "b", "c")}
			for i := range c.ranges {
				id := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{byte(seed)}, Seq: uint32(i)}}
				m.ranges = append(m.ranges, &modelRange{id: id, rate: c.rate(i)})
			}
			m.run(tenure)
			if m.early > c.ranges {
				t.Errorf("%s: got %d early rolls at the start, want at most one for each range", name, m.early)
			}
			m.early = 0
			for range 20 {
				m.run(time.Minute)
				if primary, replica := m.peaks(); max(primary, replica) > c.bound {
					t.Fatalf("%s: got loads of %.2f and %.2f times the mean after %v, want at most %v",
						name, primary, replica, m.now, c.bound)
				}
			}
			if m.early > 0 {
				t.Errorf("%s: got %d early rolls in a steady state, want none", name, m.early)
			}
		}
	}
}

func TestPrimaryChangesOnceInATenure(t *testing.T) {
	inv.Covers(t, "INV-Q7")
	const roll = 10 * time.Second
	ends := map[time.Duration]bool{}
	for seq := range uint32(20) {
		changes := 0
		for now := roll; now <= 6*tenure; now += roll {
			if !IsInTenure(storage.RangeID{Seq: seq}, storage.Time(now-roll), storage.Time(now)) {
				changes++
				ends[now%tenure] = true
			}
		}
		if changes != 6 {
			t.Errorf("range %d: got %d changes in six tenures, want 6", seq, changes)
		}
	}
	if len(ends) < 10 {
		t.Errorf("the tenures of 20 ranges end at only %d different times", len(ends))
	}
}

func TestOnlyAReturnedBrokerMustSettle(t *testing.T) {
	inv.Covers(t, "INV-Q5")
	settled := []placement.Broker{{ID: 1}, {ID: 2}}
	with := func(b placement.Broker) []placement.Broker { return append(slices.Clone(settled), b) }
	settling, absent := with(placement.Broker{ID: 3, Settling: true}), with(placement.Broker{ID: 3, Absent: true})
	justFailed := with(placement.Broker{ID: 3, Absent: true, Settling: true})
	for _, c := range []struct {
		name         string
		history      [][]placement.Broker
		hasRestarted bool
		want         bool
	}{
		{"a new broker", [][]placement.Broker{settled, absent, settling}, false, true},
		{"a restarted broker", [][]placement.Broker{settled, settling}, true, false},
		{"a broker that was cut off", [][]placement.Broker{settling, absent, settling}, false, false},
		{"a broker that has just failed", [][]placement.Broker{justFailed}, false, false},
		{"a broker that failed long ago", [][]placement.Broker{settling, absent}, false, true},
	} {
		var calm Calm
		now, hasRestarted := time.Unix(1000, 0), func(storage.BrokerID) bool { return c.hasRestarted }
		for _, brokers := range c.history {
			now = now.Add(time.Minute)
			calm.Observe(brokers, hasRestarted, now)
		}
		last := c.history[len(c.history)-1]
		if calm.Observe(last, hasRestarted, now.Add(calmPeriod-time.Second)) {
			t.Errorf("%s: got calm brokers before %v had passed", c.name, calmPeriod)
		}
		if got := calm.Observe(last, hasRestarted, now.Add(calmPeriod)); got != c.want {
			t.Errorf("%s: got calm %v, want %v", c.name, got, c.want)
		}
	}
}

func TestCoordinatorsTakeTurns(t *testing.T) {
	inv.Covers(t, "INV-Q6")
	rng := rand.New(rand.NewPCG(testseed.For(t), 4))
	for count := 1; count <= 16; count++ {
		var coordinators []storage.BrokerID
		for _, b := range newBrokers(rng, count, "a") {
			coordinators = append(coordinators, b.ID)
		}
		now := time.Unix(1_800_000_000, rng.Int64N(int64(TurnCycle)))
		var waits []time.Duration
		for _, self := range slices.Clone(coordinators) {
			rng.Shuffle(count, func(i, j int) { coordinators[i], coordinators[j] = coordinators[j], coordinators[i] })
			wait := UntilTurn(self, coordinators, now)
			if next := UntilTurn(
				self,
				coordinators,
				now.Add(wait),
			); wait <= 0 || wait > TurnCycle ||
				next != TurnCycle {
				t.Fatalf("got a turn after %v and the next %v later, want one in every %v", wait, next, TurnCycle)
			}
			waits = append(waits, wait)
		}
		slices.Sort(waits)
		for i := 1; i < count; i++ {
			if want := TurnCycle / time.Duration(count); waits[i]-waits[i-1] < want {
				t.Fatalf("got turns after %v, want them at least %v apart", waits, want)
			}
		}
	}
}
