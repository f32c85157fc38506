package coordinator

import (
	"fmt"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

var (
	fourBrokers = []storage.BrokerID{brokerA, brokerB, brokerC, brokerD}
	settleDelay = redundancy.SettleDelay(fakecluster.ReplaceAfter)
)

// outage is a cluster in which partitions that D leads were opened while it was offline.
type outage struct {
	*world
	c      *Coordinator
	ranges []storage.RangeID
}

func newOutage(t *testing.T, partitions int) *outage {
	w := newWorld(t, fourBrokers...)
	o := &outage{world: w, c: w.coordinator()}
	for i := range w.State.Brokers {
		w.State.Brokers[i].Addresses = map[string]string{"kafka": "host:1"}
	}
	w.Absent[brokerD] = time.Second
	for i := 0; len(o.ranges) < partitions; i++ {
		uid := w.AddTopic(fmt.Sprint("t", i)).UID
		if placement.ChooseFirst(placement.KeyOfPartition(uid, 0), fourBrokers) != brokerD {
			continue
		}
		if err := o.c.Repartition(t.Context(), 1, 0, w.Topic(uid).Owners()[0].ID); err != nil {
			t.Fatal(err)
		}
		o.ranges = append(o.ranges, w.Topic(uid).Owners()[0].ID)
	}
	w.Do(func() { w.Absent[brokerD] = 0 })
	w.Candidates()
	return o
}

// run starts the reconciler, and lets it work until half a second after d.
func (o *outage) run(d time.Duration) {
	o.c.spawn(o.c.reconcileLoop)
	after(d + time.Second/2)
}

func (o *outage) head(id storage.RangeID) *metadata.Segment { return o.Topic(id.Topic).Head(id) }

func (o *outage) countRolled() (n int) {
	for _, id := range o.ranges {
		n += len(o.Topic(id.Topic).Range(id).Sealed)
	}
	return n
}

func TestPartitionsReturnToTheirSettledLeaderAtALimitedRate(t *testing.T) {
	bubble(t, func(t *testing.T) {
		const partitions = maxLeaderRolls + 5
		o := newOutage(t, partitions)
		o.run(settleDelay - time.Second)
		for _, want := range []int{0, maxLeaderRolls, partitions, partitions} {
			if got := o.countRolled(); got != want {
				t.Fatalf("%d segments were rolled, want %d", got, want)
			}
			after(time.Second)
		}
		for _, id := range o.ranges {
			if set := o.head(id).Replicas; set[0] != brokerD {
				t.Fatalf("range %s is on %v", id, set)
			}
		}
	})
}

func TestNoRollUnlessTheLeaderWouldBeThePrimary(t *testing.T) {
	for name, change := range map[string]func(*outage){
		"full disk":         func(o *outage) { o.Brokers[brokerD].Full = true },
		"no Kafka listener": func(o *outage) { o.State.Brokers[3].Addresses = nil },
		"another one settles": func(o *outage) {
			after(settleDelay - time.Second)
			o.Absent[o.head(o.ranges[0]).Replicas[2]] = time.Second
		},
		"fewer replicas": func(o *outage) {
			for _, b := range o.head(o.ranges[0]).Replicas[1:] {
				o.Brokers[b].Skewed = true
			}
		},
		"avoided": func(o *outage) {
			after(settleDelay)
			o.c.avoidBrokers(o.ranges[0], brokerD)
		},
	} {
		bubble(t, func(t *testing.T) {
			began, o := time.Now(), newOutage(t, 1)
			change(o)
			o.run(settleDelay + avoidFor/2 - time.Since(began))
			if o.countRolled() > 0 {
				t.Errorf("%s: the segment was rolled", name)
			}
		})
	}
}

// A broker that hands over its primaries looks healthy until it exits, and may be back before it is
// missed.
func TestPartitionReturnsToALeaderThatLeftItOnlyAfterItsRestart(t *testing.T) {
	bubble(t, func(t *testing.T) {
		o := newOutage(t, 1)
		id := o.ranges[0]
		handOver := func() {
			if err := o.c.handleSealRequest(o.head(id).ID, replication.ReasonDrain, brokerD); err != nil {
				t.Fatal(err)
			}
		}
		o.Do(func() { o.Brokers[brokerD].FenceResponse.End = 1 << 20 }) // so that the second segment is not empty
		o.run(settleDelay)
		handOver()
		after(time.Hour)
		if o.countRolled() != 2 || o.head(id).Primary() == brokerD {
			t.Fatalf("after %d rolls, the range is on %v", o.countRolled(), o.head(id).Replicas)
		}
		o.c.avoidBrokers(id, brokerD)
		o.Do(func() { o.State.Brokers[3].Boot++ })
		if avoided := o.c.listAvoided(id); len(avoided) > 0 {
			t.Errorf("%v is still avoided after its restart", avoided)
		}
		o.all(func(b *fakecluster.Broker) { b.FenceResponse.End = 2 << 20 })
		after(settleDelay + 2*time.Second)
		if o.countRolled() != 3 || o.head(id).Primary() != brokerD {
			t.Errorf("after %d rolls, the range is on %v", o.countRolled(), o.head(id).Replicas)
		}
	})
}
