package scenarios

import (
	"flag"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
)

var scaleBrokers = flag.Int("sim.brokers", 4, "the cluster size of TestCostOfAFailover")

// cost is what some brokers have sent, and the Raft entries that the first has applied.
type cost struct {
	world.Traffic
	busiestRaft int // the most Raft messages of one broker
	commands    int
}

func (f *fixture) measure(brokers []*world.Broker, during func()) (c cost) {
	raft := make([]int, len(brokers))
	add := func(sign int) {
		for i, b := range brokers {
			sent := b.Sent()
			c.RPC += sign * sent.RPC
			c.Raft += sign * sent.Raft
			c.Gossip += sign * sent.Gossip
			c.Dials += sign * sent.Dials
			raft[i] += sign * sent.Raft
		}
		for _, g := range call(f, f.adminOf(brokers[0]).GetClusterStatus, &v1.GetClusterStatusRequest{}).GetGroups() {
			c.commands += sign * int(g.GetApplied())
		}
	}
	add(-1)
	during()
	add(1)
	c.busiestRaft = slices.Max(raft)
	return c
}

// writePartitions writes a record to each partition of the topic, which it creates if necessary.
func (f *fixture) writePartitions(partitions int32) {
	f.t.Helper()
	call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, KafkaPartitions: partitions, IfNotExists: true})
	k := f.connectKafkaProducer(kgo.RecordPartitioner(kgo.ManualPartitioner()))
	defer k.Close()
	var records []*kgo.Record
	for p := range partitions {
		records = append(records, &kgo.Record{Partition: p, Value: []byte("v")})
	}
	f.must(k.ProduceSync(f.within(world.Patience), records...).FirstErr())
}

// countPrimaries returns the number of open segments by the ID of their primary.
func (f *fixture) countPrimaries() counts {
	primaries := counts{}
	for _, s := range f.listSegments(topic, v1.Segment_OPEN) {
		primaries[s.GetReplicas()[0]]++
	}
	return primaries
}

// Without batches, each range takes more than ten messages, and a dial of the failed broker.
func TestCostOfAFailover(t *testing.T) {
	skipIfShort(t)
	for name, stop := range map[string]func(*fixture, *world.Broker){
		"kill":     func(f *fixture, b *world.Broker) { f.Kill(b) },
		"handover": func(_ *fixture, b *world.Broker) { b.Stop() },
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, setup{brokers: *scaleBrokers}, func(f *fixture) {
				const partitions, window = 600, 10 * time.Second
				f.writePartitions(partitions)
				primaries := f.countPrimaries()
				victim := slices.MaxFunc(f.Brokers(), func(a, b *world.Broker) int {
					return primaries[idOf(a)] - primaries[idOf(b)]
				})
				others, ranges := without(f.Brokers(), victim), primaries[idOf(victim)]
				f.Sleep(window)
				idle := f.measure(others, func() { f.Sleep(window) })
				busy := f.measure(others, func() {
					end := time.Now().Add(window)
					stop(f, victim)
					f.Sleep(time.Until(end))
				})
				f.t.Logf("%d brokers in %v: idle %+v, with %d ranges to move %+v",
					len(others), window, idle, ranges, busy)
				if after := f.countPrimaries(); after[idOf(victim)] > 0 || after.sum() != partitions {
					f.t.Fatalf("the primaries are %v", after)
				}
				// Each broker keeps probing the failed one, and some Raft entries are not seals.
				probes, elections := 40*len(others), 20
				if busy.RPC-idle.RPC > ranges || busy.Dials > probes+ranges/4 ||
					busy.commands > ranges+elections+idle.commands {
					f.t.Error("the failover is too expensive")
				}
				f.writePartitions(partitions)
			})
		})
	}
}

func TestKafkaLeadersArePrimariesAfterARestart(t *testing.T) {
	const partitions, settle = 32, 6 * time.Second
	cluster := setup{brokers: 4, configure: func(c *broker.Config) { c.ReplaceAfter = 10 * settle }}
	simulate(t, cluster, func(f *fixture) {
		f.writePartitions(partitions)
		victim := f.findPrimary(topic)
		victim.Stop()
		f.writePartitions(partitions)
		f.start(victim)
		f.Sleep(3 * settle)
		f.writePartitions(partitions)
		leaders := counts{}
		res := ask[*kmsg.MetadataResponse](f, victim, &kmsg.MetadataRequest{})
		for _, p := range res.Topics[0].Partitions {
			all := f.Brokers()
			leaders[idOf(all[slices.IndexFunc(all, func(b *world.Broker) bool { return b.ID().NodeID() == p.Leader })])]++
		}
		if primaries := f.countPrimaries(); fmt.Sprint(primaries) != fmt.Sprint(leaders) {
			f.t.Errorf("the primaries are %v, and the leaders %v", primaries, leaders)
		}
		sealed := len(f.listSegments(topic, v1.Segment_SEALED))
		f.Sleep(10 * settle)
		if now := len(f.listSegments(topic, v1.Segment_SEALED)); now != sealed {
			f.t.Errorf("%d more segments were rolled later", now-sealed)
		}
	})
}
