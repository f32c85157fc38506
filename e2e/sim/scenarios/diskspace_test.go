package scenarios

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

const smallReserve = 4 << 20

var smallDisks = setup{bucket: true, configure: func(c *broker.Config) {
	c.DiskReserve, c.ProducerExpiry = smallReserve, time.Millisecond
}}

// newFiller returns a value that cannot be compressed.
func (f *fixture) newFiller() []byte {
	value := make([]byte, smallReserve/32)
	for i := range value {
		value[i] = byte(f.rng.Uint32())
	}
	return value
}

// produceOnce writes a record through one broker, without retries.
func (f *fixture) produceOnce(b *world.Broker, name string, value []byte) error {
	_, err := malachiv1connect.NewProduceServiceClient(f.connectTo(b)).Produce(f.ctx, &v1.ProduceRequest{
		Topic: name, Records: []*v1.Record{{Value: &v1.Payload{Form: &v1.Payload_Data{Data: value}}}},
	})
	return err
}

// fillUntilRefused returns the refusal that outlasts the next reports of the disks.
func (f *fixture) fillUntilRefused(b *world.Broker, name string) error {
	for range 500 {
		if f.produceOnce(b, name, f.newFiller()) != nil {
			f.Sleep(3 * time.Second)
			if err := f.produceOnce(b, name, f.newFiller()); err != nil {
				return err
			}
		}
	}
	return nil
}

func (f *fixture) describeHealth() string {
	return f.RunCommand(f.within(world.Patience), "cluster", "status").Stdout
}

// Only the followers of the staging partition are short of space. There is no bucket, because
// eviction would end the refusals.
func TestStagedBytesKeepTheirRoom(t *testing.T) {
	inv.Covers(t, "INV-L2")
	simulate(t, setup{configure: smallDisks.configure}, func(f *fixture) {
		f.createTopic(other, 1, "")
		k := f.newKafkaProducer(4, "", kgo.TransactionalID("k"), kgo.TransactionTimeout(time.Hour))
		f.must(f.stageKafka(k, 0, "first"))
		primary := f.findPrimary(staging)
		for _, b := range without(f.Brokers(), primary) {
			f.addBallast(b, 6*smallReserve)
		}
		const staged = 48 // one and a half reserves
		for i := range int32(staged) {
			f.must(k.ProduceSync(f.ctx, &kgo.Record{Partition: i % 4, Value: f.newFiller()}).FirstErr())
		}

		f.requireReason(f.fillUntilRefused(primary, other), v1.Reason_DISK_FULL)
		if health := f.describeHealth(); !strings.Contains(health, "to publish staged transactions") {
			f.t.Fatalf("the status is %s", health)
		}
		late := f.connectKafkaProducer(kgo.TransactionalID("late"))
		if err := f.commitKafka(late, 0, "-"); !errors.Is(err, kerr.PolicyViolation) {
			f.t.Errorf("another transaction returned %v", err)
		}

		f.must(k.EndTransaction(f.within(time.Minute), kgo.TryCommit))
		if records, _ := f.readAll(topic); len(records) != 1+staged {
			f.t.Errorf("%d records are published", len(records))
		}
		f.await("the staged bytes are deleted", func() error { return f.commitKafka(late, 0, "last") })
	})
}

// With this promise, plain writes are refused while more than three reserves are free.
func TestEvictionMakesRoomBesideStagedBytes(t *testing.T) {
	simulate(t, setup{brokers: 1, bucket: true, configure: useSmallReserve}, func(f *fixture) {
		k := f.newKafkaProducer(1, "", kgo.TransactionalID("k"), kgo.TransactionTimeout(time.Hour))
		f.must(f.stageKafka(k, 0, "first"))
		for range 3 * fillersPerReserve {
			f.must(k.ProduceSync(f.ctx, &kgo.Record{Value: f.newFiller()}).FirstErr())
		}
		f.createTopic(other, 1, "")
		b := f.Brokers()[0]
		f.addBallast(b, 6*smallReserve)
		for range 3 * fillersPerReserve {
			f.await("a plain write is accepted", func() error { return f.produceOnce(b, other, f.newFiller()) })
		}
		f.must(k.EndTransaction(f.within(time.Minute), kgo.TryCommit))
		f.requireRecordCount(1 + 3*fillersPerReserve)
	})
}

// Only one follower of the busy topic is short of space.
func TestBucketOutageRefusesOnlyTheTopicThatFillsADisk(t *testing.T) {
	simulate(t, smallDisks, func(f *fixture) {
		f.createTopic(other, 1, "")
		k := f.newKafkaProducer(1, "", kgo.DisableIdempotentWrite(), kgo.RecordRetries(1))
		sendKafka := func(name string) error {
			return k.ProduceSync(f.within(time.Minute), &kgo.Record{Topic: name, Value: []byte("x")}).FirstErr()
		}
		transact := func(b *world.Broker, name string) error {
			_, err := malachiv1connect.NewTransactionServiceClient(f.connectTo(b)).Transact(
				f.ctx, &v1.TransactRequest{Writes: writeText("x", name)})
			return err
		}
		f.must(sendKafka(topic))
		f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.HangBefore})
		f.roll()
		f.must(sendKafka(topic))
		primary := f.findPrimary(topic)
		f.addBallast(without(f.Brokers(), primary)[0], 4*smallReserve)

		err := f.fillUntilRefused(primary, topic)
		f.requireReason(err, v1.Reason_DISK_FULL)
		if health := f.describeHealth(); !strings.Contains(health, "1 busy topic, starting with "+topic) ||
			!strings.Contains(err.Error(), "uploads to its bucket are stalled") {
			f.t.Errorf("the error is %v, and the status is %s", err, health)
		}
		if err := sendKafka(topic); !errors.Is(err, kerr.KafkaStorageError) {
			f.t.Errorf("the Kafka producer got %v", err)
		}
		f.must(sendKafka(other))
		for _, b := range f.Brokers() {
			f.requireReason(f.produceOnce(b, topic, []byte("x")), v1.Reason_DISK_FULL)
			f.requireReason(transact(b, topic), v1.Reason_DISK_FULL)
			f.must(errors.Join(f.produceOnce(b, other, []byte("x")), transact(b, other)))
		}

		patient := f.connectKafkaProducer(kgo.TransactionalID("patient"), kgo.TransactionTimeout(time.Hour))
		f.must(patient.BeginTransaction())
		staged := make(chan error, 1)
		patient.Produce(f.ctx, &kgo.Record{Value: []byte("x")}, func(_ *kgo.Record, err error) { staged <- err })
		f.Sleep(5 * time.Second)
		if len(staged) > 0 {
			f.t.Fatalf("the Kafka transaction did not wait for the bucket: %v", <-staged)
		}

		f.Cluster.Bucket.Heal()
		f.must(<-staged)
		f.must(patient.EndTransaction(f.within(time.Minute), kgo.TryCommit))
		f.await("the topic accepts writes", func() error { return sendKafka(topic) })
		f.until(
			"the status shows no refusal",
			func() bool { return !strings.Contains(f.describeHealth(), "busy topic") },
		)
	})
}
