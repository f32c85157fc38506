package scenarios

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/broker"
)

const staging = transaction.StagingTopic

// Two producers share a staging partition, and one stages more than the memory budget during the
// transaction of the other.
func TestPublicationSkipsMoreThanItsMemoryBudget(t *testing.T) {
	inv.Covers(t, "INV-X8")
	const budget = 4 << 20
	simulate(t, setup{brokers: 1, configure: func(c *broker.Config) { c.ResponseBytes = budget }}, func(f *fixture) {
		small := f.newKafkaProducer(1, "", kgo.TransactionalID("small"))
		f.Sleep(11 * time.Second) // a new ID prefers the partition of an idle one to those in use
		k := f.newKafka()
		for i := range transaction.KafkaPartitions - 1 {
			req := kmsg.NewPtrInitProducerIDRequest()
			req.TransactionalID, req.TransactionTimeoutMillis = new(fmt.Sprint(i)), 1000
			res, err := req.RequestWith(f.ctx, k)
			f.must(err)
			f.must(kerr.ErrorForCode(res.ErrorCode))
		}
		large := f.connectKafkaProducer(kgo.TransactionalID("large"), kgo.ProducerBatchCompression(kgo.NoCompression()))
		f.must(f.stageKafka(small, 0, "a"))
		f.must(large.BeginTransaction())
		for range 17 {
			f.must(large.ProduceSync(f.ctx, &kgo.Record{Value: make([]byte, budget/16)}).FirstErr())
		}
		f.must(small.ProduceSync(f.ctx, &kgo.Record{Value: []byte("b")}).FirstErr())
		if len(f.listSegments(staging, v1.Segment_OPEN)) != 1 {
			f.t.Fatal(errNoFault)
		}
		f.must(small.EndTransaction(f.within(time.Minute), kgo.TryCommit))
		f.requireValues(topic, "ab")
	})
}

func TestCommitSurvivesTheLossOfTheStagingPrimarysDisk(t *testing.T) {
	inv.Covers(t, "INV-X2", "INV-X8")
	skipIfShort(t)
	simulate(t, setup{slots: true}, func(f *fixture) {
		k := f.newKafkaProducer(1, "", kgo.TransactionalID("k"), kgo.TransactionTimeout(time.Hour))
		f.must(f.stageKafka(k, 0, "a"))
		f.blankDisks(f.findPrimary(staging))
		f.must(k.EndTransaction(f.within(time.Minute), kgo.TryCommit))
		f.must(f.commitKafka(k, 0, "b"))
		f.requireValues(topic, "ab")
	})
}

func TestStagingIsReplicatedAlthoughTheDefaultPolicyIsNot(t *testing.T) {
	inv.Covers(t, "INV-X2")
	simulate(t, setup{slots: true}, func(f *fixture) {
		copies := func(n int32) *v1.PolicySettings { return &v1.PolicySettings{ReplicationFactor: &n} }
		call(f, f.admin().CreatePolicy, &v1.CreatePolicyRequest{Name: "safe", Nonce: "n", Settings: copies(3)})
		call(f, f.admin().UpdatePolicy, &v1.UpdatePolicyRequest{Name: "default", Settings: copies(1)})
		k := f.newKafkaProducer(1, "safe", kgo.TransactionalID("k"), kgo.TransactionTimeout(time.Hour))
		f.must(f.stageKafka(k, 0, "a"))
		primary := f.findPrimary(staging)
		for _, s := range f.listSegments(staging, v1.Segment_OPEN) {
			if len(s.GetReplicas()) != 3 {
				f.t.Fatalf("the staged records are on %v, want three brokers", s.GetReplicas())
			}
		}
		f.blankDisks(primary)
		f.must(k.EndTransaction(f.within(time.Minute), kgo.TryCommit))
		f.requireValues(topic, "a")
	})
}

// findLedPartition returns a partition of the topic whose Kafka leader is a broker.
func (f *fixture) findLedPartition(k *kgo.Client, b *world.Broker) (number int32) {
	f.until("the broker leads a partition", func() bool {
		res, err := kmsg.NewPtrMetadataRequest().RequestWith(f.ctx, k)
		f.must(err)
		for _, node := range res.Brokers {
			for _, p := range res.Topics[0].Partitions {
				if p.Leader == node.NodeID && strings.HasPrefix(b.Config.Kafka, node.Host+":") {
					number = p.Partition
					return true
				}
			}
		}
		return false
	})
	return number
}

// The shard's leader fails while it opens a staging segment, before the primary has its replica. No
// write follows that would open it, because a transaction first needs the end of that segment.
func TestStagingSegmentThatItsPrimaryLacksIsSealed(t *testing.T) {
	inv.Covers(t, "INV-X8")
	oneShard := setup{configure: func(c *broker.Config) { c.Vnodes, c.EagerHeads = 1, false }}
	simulate(t, oneShard, func(f *fixture) {
		call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, Nonce: topic, KafkaPartitions: 32})
		lacks := func(b *world.Broker) bool {
			return slices.ContainsFunc(f.listSegments(staging, v1.Segment_OPEN), func(s *v1.Segment) bool {
				return s.GetReplicas()[0] == idOf(b) && readReplica(b, s) == nil
			})
		}
		var id kgo.Opt
		f.until("a primary lacks its replica", func() bool { // not if the leader itself is the primary
			id = kgo.TransactionalID(fmt.Sprint(f.rng.Uint64()))
			k := f.connectKafkaProducer(id)
			leader := f.findShardLeader(f.pickAny())[0]
			record := &kgo.Record{Partition: f.findLedPartition(k, leader), Value: []byte("-")}
			f.must(k.BeginTransaction())
			k.Produce(f.ctx, record, nil)
			time.AfterFunc(time.Second, k.Close)
			f.PowerLossDuringSync(leader.Data, time.Second, leader)
			f.start(leader)
			return slices.ContainsFunc(without(f.Brokers(), leader), lacks)
		})
		f.must(f.commitKafka(f.connectKafkaProducer(id), 0, "a"))
		f.requireValues(topic, "a")
	})
}

// Staging is trimmed from its start, so later transactions must use another partition.
func TestStuckNativeCommitKeepsNoLaterStagedRecords(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		const later = "a later transaction"
		f.createTopic(topic, 1, "")
		_, holder := f.blockCommit()
		f.Sleep(2 * time.Second) // each broker looks for stuck commits once a second
		for _, b := range f.Running() {
			call(f, malachiv1connect.NewTransactionServiceClient(f.connectTo(b)).Transact,
				&v1.TransactRequest{Producer: b.Name, Sequence: 1, Writes: writeText(later, topic)})
		}
		isStaged := func() bool {
			return slices.ContainsFunc(f.listSegments(staging, v1.Segment_OPEN, v1.Segment_SEALED),
				func(s *v1.Segment) bool { return bytes.Contains(readReplica(f.pickAny(), s), []byte(later)) })
		}
		f.until("the replicas have the later records", isStaged)
		f.setDefaults(&v1.PolicySettings{SegmentMaxAge: durationpb.New(2 * time.Second)})
		f.until("the later records are trimmed", func() bool { return !isStaged() })
		f.start(holder)
		f.awaitNoTransaction()
		f.requireValues(topic, "x"+strings.Repeat(later, 2))
		f.requireValues(other, "-x")
	})
}

// addBallast fills a broker's disk until only some bytes are free.
func (f *fixture) addBallast(b *world.Broker, left uint64) {
	free, _, err := b.Data.FS().Space(".")
	f.must(err)
	ballast, err := b.Data.FS().Create("ballast")
	f.must(err)
	f.must(errors.Join(ballast.Allocate(0, int64(free-left)), ballast.Close()))
	f.Sleep(5 * time.Second) // for the broker's checks
}

func TestBrokerWithAFullDiskStagesOnOthers(t *testing.T) {
	simulate(t, setup{brokers: 3}, func(f *fixture) {
		k, b := f.newKafkaProducer(1, "", kgo.TransactionalID("k")), f.Brokers()[0]
		f.must(f.commitKafka(k, 0, "a"))
		f.addBallast(b, b.Config.DiskReserve/2)
		native := &v1.TransactRequest{Producer: "p", Sequence: 1, Writes: writeText("b", topic)}
		call(f, malachiv1connect.NewTransactionServiceClient(f.connectTo(b)).Transact, native)
		f.requireValues(topic, "ab")
	})
}

// The free space is above the reserve, so plain writes and publications continue.
func TestShortDiskRefusesOnlyStaging(t *testing.T) {
	inv.Covers(t, "INV-X1")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		k, b := f.newKafkaProducer(1, "", kgo.TransactionalID("k")), f.Brokers()[0]
		f.must(f.stageKafka(k, 0, "a"))
		f.addBallast(b, b.Config.DiskReserve*7/4)

		f.must(k.EndTransaction(f.within(time.Minute), kgo.TryCommit))
		if err := f.commitKafka(k, 0, "-"); !errors.Is(err, kerr.PolicyViolation) {
			f.t.Errorf("the Kafka transaction returned %v", err)
		}
		native := &v1.TransactRequest{Producer: "p", Sequence: 1, Writes: writeText("c", topic)}
		_, err := malachiv1connect.NewTransactionServiceClient(f.connectTo(b)).Transact(f.ctx, native)
		f.requireReason(err, v1.Reason_DISK_FULL)
		f.writeValue(topic, "b", 1)
		f.requireValues(topic, "ab")

		f.must(b.Data.FS().Remove("ballast"))
		call(f, f.Client.Transactions().Transact, native)
		f.must(f.commitKafka(k, 0, "d"))
		f.requireValues(topic, "abcd")
	})
}
