package scenarios

import (
	"bytes"
	"errors"
	"hash/crc32"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// sendBatch sends the nth batch of producer 1, with a record for each key, until the outcome is
// final.
func (f *fixture) sendBatch(b *world.Broker, epoch int16, n int) (err error) {
	f.t.Helper()
	batch := kmsg.RecordBatch{
		Magic: 2, LastOffsetDelta: numberedKeys - 1, NumRecords: numberedKeys,
		ProducerID: 1, ProducerEpoch: epoch, FirstSequence: int32(n * numberedKeys),
	}
	for _, r := range numbered(n*numberedKeys, (n+1)*numberedKeys, 1) {
		record := kmsg.Record{Key: r.Key, Value: r.Value}
		record.Length = int32(len(record.AppendTo(nil)) - 1)
		batch.Records = record.AppendTo(batch.Records)
	}
	raw := batch.AppendTo(nil)
	batch.Length, batch.CRC = int32(len(raw)-12), int32(crc32.Checksum(raw[21:], crc32.MakeTable(crc32.Castagnoli)))
	f.until("the outcome is final", func() bool {
		res := ask[*kmsg.ProduceResponse](f, b, &kmsg.ProduceRequest{Acks: -1, Topics: []kmsg.ProduceRequestTopic{
			{Topic: topic, Partitions: []kmsg.ProduceRequestTopicPartition{{Records: batch.AppendTo(nil)}}},
		}})
		err = kerr.ErrorForCode(res.Topics[0].Partitions[0].ErrorCode)
		return !kerr.IsRetriable(err)
	})
	return err
}

func (s *scenario) requireError(got, want error) {
	s.t.Helper()
	if !errors.Is(got, want) {
		s.t.Fatalf("got %v, want %v", got, want)
	}
}

func TestResentKafkaBatchesAreStoredOnce(t *testing.T) {
	inv.Covers(t, "INV-W2")
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 4, "")
		all := f.Brokers()
		f.must(f.sendBatch(all[0], 1, 0))
		for i, ranges := range []int32{8, 1, 2} {
			for n := 1; n <= 5; n++ {
				f.must(f.sendBatch(all[i], 1, n))
			}
			f.setRanges(topic, ranges)
		}
		f.requireError(f.sendBatch(all[0], 1, 0), kerr.OutOfOrderSequenceNumber)
		f.requireError(f.sendBatch(all[1], 0, 6), kerr.InvalidProducerEpoch)
		f.requireNumbered(6 * numberedKeys)
	})
}

func TestKafkaProducerSurvivesTheLossOfEachBroker(t *testing.T) {
	inv.Covers(t, "INV-W2")
	simulate(t, setup{}, func(f *fixture) {
		const count = 3000
		f.createTopic(topic, 4, "")
		byKey := kgo.RecordPartitioner(kgo.StickyKeyPartitioner(nil))
		k := f.connectKafkaProducer(kgo.ProducerBatchMaxBytes(4096), byKey)
		for i, b := range f.Brokers() {
			f.startSending(k, numbered(i*count, (i+1)*count, 1))
			for ctx := f.within(world.Patience); k.BufferedProduceRecords() > count-200; f.Sleep(time.Millisecond) {
				f.must(ctx.Err())
			}
			if k.BufferedProduceRecords() == 0 {
				f.t.Errorf("%v: all records were acknowledged before the kill", errNoFault)
			}
			f.Kill(b)
			f.must(k.Flush(f.within(world.Patience)))
			f.start(b)
			f.setRanges(topic, 2<<i)
		}
		f.requireNumbered(3 * count)
		if res, err := kmsg.NewPtrMetadataRequest().RequestWith(f.ctx, k); err != nil || len(res.Brokers) < 2 {
			f.t.Errorf("restarted brokers are not listed: %+v, %v", res, err)
		}
	})
}

// newKafkaLoopback creates the topic, and returns a client that writes small batches to it and
// reads them. The consumer fails instead of resetting its offset.
func (f *fixture) newKafkaLoopback(partitions, batchBytes int32) *kgo.Client {
	return f.newKafkaProducer(partitions, "", kgo.ProducerBatchMaxBytes(batchBytes),
		kgo.ConsumeTopics(topic), kgo.ConsumeResetOffset(kgo.NoResetOffset().AtStart()))
}

func TestKafkaConsumerSurvivesTheLossOfEachBroker(t *testing.T) {
	inv.Covers(t, "INV-W1", "INV-W4")
	simulate(t, setup{}, func(f *fixture) {
		const count, partitions = 3000, 6
		k := f.newKafkaLoopback(partitions, 1024)
		for i, b := range f.Brokers() {
			sent := f.startSending(k, numbered(i*count, (i+1)*count, partitions))
			got := f.poll(k, 200)
			f.Kill(b)
			if len(got) == count {
				f.t.Errorf("%v: all records were consumed before the kill", errNoFault)
			}
			got = append(got, f.poll(k, count-len(got))...)
			f.must(k.Flush(f.within(world.Patience)))
			f.requireSameRecords(got, sent)
			f.start(b)
		}
		f.requireNumbered(3 * count)
	})
}

func TestPartitionsAreAddedUnderLoad(t *testing.T) {
	inv.Covers(t, "INV-W1", "INV-W2")
	simulate(t, setup{}, func(f *fixture) {
		k := f.newKafkaLoopback(2, 512)
		sent := f.startSending(k, numbered(0, 3000, 2))
		var got []*kgo.Record
		for n := range int32(8) {
			got = append(got, f.poll(k, min(1, len(sent)-len(got)))...)
			if n == 0 && k.BufferedProduceRecords() == 0 {
				f.t.Errorf("%v: all records were acknowledged before the first change", errNoFault)
			}
			f.setPartitions(3 + n)
		}
		f.must(k.Flush(f.within(world.Patience)))
		f.requireSameRecords(append(got, f.poll(k, len(sent)-len(got))...), sent)
		f.requireNumbered(len(sent))
	})
}

func (f *fixture) requireLast(want *kgo.Record) {
	f.t.Helper()
	got, _, err := f.Client.Get(f.within(world.Patience), topic, want.Key)
	if err != nil || !bytes.Equal(got.Value, want.Value) {
		f.t.Fatalf("key %s has %q, want %q: %v", want.Key, got.Value, want.Value, err)
	}
}

// countInGroup reads a topic to its end as the only member of a group, and leaves.
func (f *fixture) countInGroup(sdk *client.Client, name, groupName string) (n int) {
	f.t.Helper()
	member, err := sdk.ConsumeGroup(name, groupName, client.GroupConfig{ExitAtEnd: true})
	f.must(err)
	for _, err := range member.Records(f.within(world.Patience)) {
		f.must(err)
		n++
	}
	f.must(member.Leave(f.ctx))
	return n
}

func TestTopicConvertsInBothDirections(t *testing.T) {
	inv.Covers(t, "INV-W1")
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 4, "")
		f.setDefaults(&v1.PolicySettings{KeyIndex: new(true)})
		for i, ranges := range []int32{2, 4} {
			f.sendWithSDK(numbered(100*i, 100*(i+1), 1))
			f.setRanges(topic, ranges)
		}
		f.setPartitions(3)
		sent := f.sendWithKafka(numbered(200, 300, 3))
		for _, r := range sent[numberedKeys:] {
			f.requireLast(r)
		}
		f.requireSameRecords(f.fetchAll(3), append(f.fetchAll(1)[:200], sent...))
		lock := func(last string) string {
			ids, err := f.Client.ProduceIf(f.ctx, topic, client.IfLast(last), client.Record{Key: []byte("lock")})
			f.must(err)
			return ids[0]
		}
		held, old, b := lock(""), f.findOffset(0, latest), f.Brokers()[0]

		f.setPartitions(0)
		page, _ := f.fetchOnce(b, 0, old, 1)
		f.requireError(page.Err, kerr.InvalidTopicException)
		f.until("the log has the remedy", func() bool {
			return f.hasLogged(b, "malachi topic update t --kafka-partitions")
		})
		f.setRanges(topic, 2)
		f.requireLast(sent[99])
		f.sendWithSDK(numbered(300, 400, 1))
		lock(held)

		f.setPartitions(2)
		if again := f.fetchFrom(0, old); len(again) != 402 {
			f.t.Fatalf("an offset from before the conversion leads to %d records", len(again))
		}
		all, last := f.fetchAll(1), map[string][]byte{}
		for _, r := range all {
			if bytes.Compare(r.Value, last[string(r.Key)]) < 0 {
				f.t.Fatalf("key %s is out of order at offset %d", r.Key, r.Offset)
			}
			last[string(r.Key)] = r.Value
		}
		if n := f.countInGroup(f.Client, topic, "_g"); n != 402 || len(all) != 402 {
			f.t.Fatalf("a native group read %d records, and partition 0 has %d", n, len(all))
		}
	})
}
