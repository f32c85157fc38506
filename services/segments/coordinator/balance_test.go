package coordinator

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/balance"
	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// crowd is a cluster of four brokers with eight equal ranges, all opened while D was offline.
type crowd struct {
	*world
	c      *Coordinator
	ranges []storage.RangeID
}

func newCrowd(t *testing.T, isPartitioned bool) *crowd {
	w := newWorld(t, fourBrokers...)
	o := &crowd{world: w, c: w.coordinator()}
	for i := range w.State.Brokers {
		w.State.Brokers[i].Addresses = map[string]string{"kafka": "host:1"}
	}
	w.Brokers[brokerD].Skewed = true // unlike an outage, this leaves it no settling delay
	for i := range 8 {
		uid := w.AddTopic(fmt.Sprint("t", i)).UID
		if isPartitioned {
			if err := o.c.Repartition(t.Context(), 1, 0, w.Topic(uid).Owners()[0].ID); err != nil {
				t.Fatal(err)
			}
		}
		id := w.Topic(uid).Owners()[0].ID
		if _, err := o.c.EnsureOpenSegment(t.Context(), uid, id); err != nil {
			t.Fatal(err)
		}
		o.ranges = append(o.ranges, id)
	}
	w.Do(func() { w.Brokers[brokerD].Skewed = false })
	o.setRates(1<<20, true)
	return o
}

func (o *crowd) setRates(bytes float64, isSteady bool) {
	r := traffic.Reading{Mean: traffic.Rate{Bytes: bytes}, IsSteady: isSteady}
	rates := &traffic.Snapshot{Ranges: map[storage.RangeID]traffic.Reading{}}
	for _, id := range o.ranges {
		rates.Ranges[id] = r
	}
	o.Do(func() { o.Traffic = rates })
}

// run looks for early rolls once a second, with new rates each time.
func (o *crowd) run(d time.Duration) {
	for range d / time.Second {
		after(time.Second)
		o.Do(func() { o.Traffic = new(*o.Traffic) })
		o.all(func(b *fakecluster.Broker) { b.FenceResponse.End += 10 }) // no segment is empty
		o.c.rollEarly(o.T.Context())
		synctest.Wait()
	}
}

func (o *crowd) rangeOf(id storage.RangeID) *metadata.Range { return o.Topic(id.Topic).Range(id) }

func (o *crowd) countPrimaries() (counts []int) {
	counts = make([]int, len(fourBrokers))
	for _, id := range o.ranges {
		counts[slices.Index(fourBrokers, o.rangeOf(id).Open.Primary())]++
	}
	return counts
}

func (o *crowd) countEarlyRolls() (n int) {
	for _, id := range o.ranges {
		for _, seg := range o.rangeOf(id).Sealed {
			if seg.SealReason == metadata.SealBalance {
				n++
			}
		}
	}
	return n
}

// All rolls of one round are planned before any commits. If they did not count at once, all would
// choose the idle broker.
func TestEarlyRollsEvenOutTheLoadsInOneRound(t *testing.T) {
	inv.Covers(t, "INV-Q5", "INV-Q6")
	for _, isPartitioned := range []bool{false, true} {
		bubble(t, func(t *testing.T) {
			o := newCrowd(t, isPartitioned)
			o.run(balance.MinRollAge() - time.Second)
			if n := o.countEarlyRolls(); n > 0 {
				t.Fatalf("got %d early rolls of young segments, want none", n)
			}
			o.run(2 * time.Second)
			rolls := o.countEarlyRolls()
			if got := o.countPrimaries(); !slices.Equal(got, []int{2, 2, 2, 2}) {
				t.Errorf("got %v primaries after %d early rolls, want two on each broker", got, rolls)
			}
			o.run(time.Minute)
			rolls = o.countEarlyRolls()
			o.run(5 * time.Minute)
			if got := o.countEarlyRolls(); got != rolls || rolls > len(o.ranges) {
				t.Errorf("got %d and later %d early rolls, want them to end with at most one per range", rolls, got)
			}
			for _, id := range o.ranges {
				r := o.rangeOf(id)
				if !isPartitioned && r.Leader != 0 {
					t.Errorf("an elastic range has the leader %v", r.Leader)
				}
				if r.Leader != 0 && r.Leader != r.Open.Primary() {
					t.Errorf("got the leader %v, want the primary %v", r.Leader, r.Open.Primary())
				}
				wasMoved := isPartitioned && len(r.Sealed) > 0
				if got := o.Topic(id.Topic).ChooseLeader(0, fourBrokers); wasMoved && got != r.Open.Primary() {
					t.Errorf("Kafka clients get %v, want the primary %v", got, r.Open.Primary())
				}
			}
		})
	}
}

func TestNoEarlyRollWithoutAReliableLoad(t *testing.T) {
	inv.Covers(t, "INV-Q3", "INV-Q5")
	for name, change := range map[string]func(*crowd){
		"a trickle":              func(o *crowd) { o.setRates(1000, true) },
		"a burst":                func(o *crowd) { o.setRates(1<<20, false) },
		"no writes":              func(o *crowd) { o.setRates(0, false) },
		"a broker has restarted": func(o *crowd) { o.State.Brokers[3].Boot++ },
	} {
		bubble(t, func(t *testing.T) {
			o := newCrowd(t, false)
			change(o)
			o.run(settleDelay - time.Second)
			if n := o.countEarlyRolls(); n > 0 {
				t.Errorf("%s: got %d early rolls, want none", name, n)
			}
		})
	}
}

func TestOnlyBusyRangesWaitForTheTurnToRollForAge(t *testing.T) {
	inv.Covers(t, "INV-Q6")
	for name, c := range map[string]struct {
		rate      float64
		age       time.Duration
		why       replication.Reason
		wantsTurn bool
	}{
		"a busy range":        {1 << 20, time.Minute, replication.ReasonAge, true},
		"a trickle":           {1000, time.Minute, replication.ReasonAge, false},
		"a short maximum age": {1 << 20, time.Second, replication.ReasonAge, false},
		"a full segment":      {1 << 20, time.Minute, replication.ReasonSize, false},
	} {
		bubble(t, func(t *testing.T) {
			o := newCrowd(t, false)
			o.setRates(c.rate, true)
			after(c.age)
			o.all(func(b *fakecluster.Broker) { b.FenceResponse.End += 10 })
			open := o.rangeOf(o.ranges[0]).Open
			if err := o.c.handleSealRequest(open.ID, c.why, open.Primary()); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			if got := o.c.stillOpen(open.ID); got != c.wantsTurn {
				t.Errorf("%s: got open %v before the turn, want %v", name, got, c.wantsTurn)
			}
			o.c.rollAged()
			synctest.Wait()
			if o.c.stillOpen(open.ID) {
				t.Errorf("%s: got an open segment after the turn, want it sealed", name)
			}
		})
	}
}

func TestSegmentThatWaitsForATurnIsStillSealed(t *testing.T) {
	for name, then := range map[string]func(*crowd, storage.SegmentID){
		"an urgent request": func(o *crowd, id storage.SegmentID) { o.c.RequestSeal(id, replication.ReasonFlush) },
		"no turn comes": func(o *crowd, id storage.SegmentID) {
			after(balance.TurnCycle + sealRequestInterval)
			o.c.RequestSeal(id, replication.ReasonAge)
		},
	} {
		bubble(t, func(t *testing.T) {
			o := newCrowd(t, false)
			after(time.Minute)
			o.all(func(b *fakecluster.Broker) { b.FenceResponse.End += 10 })
			id := o.rangeOf(o.ranges[0]).Open.ID
			o.c.RequestSeal(id, replication.ReasonAge)
			synctest.Wait()
			if !o.c.stillOpen(id) {
				t.Fatalf("%s: got a sealed segment at once, want it to wait", name)
			}
			then(o, id)
			synctest.Wait()
			if o.c.stillOpen(id) {
				t.Errorf("%s: got an open segment, want it sealed", name)
			}
		})
	}
}

func (o *crowd) rollAll(why replication.Reason) {
	o.all(func(b *fakecluster.Broker) { b.FenceResponse.End += 10 })
	for _, id := range o.ranges {
		o.c.startSeal(o.rangeOf(id).Open.ID, why)
	}
	synctest.Wait()
}

func TestBusyRangeKeepsItsPrimaryAcrossRolls(t *testing.T) {
	inv.Covers(t, "INV-Q7")
	bubble(t, func(t *testing.T) {
		o := newCrowd(t, false)
		o.run(time.Minute)
		// The other ranges fit only on their present brokers. This one would fit on any.
		uid := o.AddTopic("light").UID
		light := o.Topic(uid).Owners()[0].ID
		if _, err := o.c.EnsureOpenSegment(t.Context(), uid, light); err != nil {
			t.Fatal(err)
		}
		o.ranges = append(o.ranges, light)
		o.setRates(1<<20, true)
		o.Do(func() { o.Traffic.Ranges[light] = traffic.Reading{Mean: traffic.Rate{Bytes: 1 << 16}, IsSteady: true} })
		changes, last := 0, map[storage.RangeID]storage.BrokerID{}
		for range 30 {
			o.run(8 * time.Second)
			o.rollAll(replication.ReasonSize)
			for _, id := range o.ranges {
				primary := o.rangeOf(id).Open.Primary()
				if last[id] != 0 && last[id] != primary {
					changes++
				}
				last[id] = primary
			}
		}
		if got := o.countPrimaries(); changes > len(o.ranges) || slices.Min(got) < 2 {
			t.Errorf("got %d changes of primaries and the counts %v, want at most one for each range and even counts",
				changes, got)
		}
	})
}

func TestRestartingLeaderKeepsItsPartitions(t *testing.T) {
	bubble(t, func(t *testing.T) {
		o := newCrowd(t, true)
		o.run(time.Minute)
		o.rollAll(replication.ReasonSize) // every primary is now the leader
		listLeaders := func() (leaders []storage.BrokerID) {
			for _, id := range o.ranges {
				leaders = append(leaders, o.Topic(id.Topic).ChooseLeader(0, fourBrokers))
			}
			return leaders
		}
		before := listLeaders()
		o.c.avoidStopping(brokerD)
		o.rollAll(replication.ReasonDrain)
		if got := o.countPrimaries(); got[3] != 0 {
			t.Fatalf("got %v primaries, want none on the broker that stops", got)
		}
		if got := listLeaders(); !slices.Equal(got, before) {
			t.Errorf("got the leaders %v, want %v as before", got, before)
		}
	})
}
