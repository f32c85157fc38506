package scenarios

import (
	"fmt"
	"maps"
	"strconv"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const (
	// numberedKeys is the number of keys among numbered records.
	numberedKeys = 50
	// These timestamps ask for the end and the start of a partition.
	latest, earliest = -1, -2
)

// numbered returns the records from one number up to another, with each key in one partition.
func numbered(from, to, partitions int) (records []*kgo.Record) {
	for i := from; i < to; i++ {
		key := i % numberedKeys
		records = append(records, &kgo.Record{
			Key: fmt.Append(nil, key), Value: fmt.Appendf(nil, "%0100d", i), Partition: int32(key % partitions),
		})
	}
	return records
}

// requireNumbered requires the first n numbered records, once each and in each key's order.
func (f *fixture) requireNumbered(n int) {
	f.t.Helper()
	records, _ := f.readAll(topic)
	var seen [numberedKeys]int
	for _, r := range records {
		key, _ := strconv.Atoi(string(r.Key))
		if want := fmt.Sprintf("%0100d", key+numberedKeys*seen[key]); string(r.Value) != want {
			f.t.Fatalf("got %s, want %s", r.Value, want)
		}
		seen[key]++
	}
	if len(records) != n {
		f.t.Fatalf("the topic has %d records, want %d", len(records), n)
	}
}

// requireSameRecords requires the same values at the same partitions and offsets.
func (f *fixture) requireSameRecords(got, want []*kgo.Record) {
	f.t.Helper()
	index := func(records []*kgo.Record) map[[2]int64]string {
		values := map[[2]int64]string{}
		for _, r := range records {
			values[[2]int64{int64(r.Partition), r.Offset}] = string(r.Value)
		}
		return values
	}
	if a, b := index(got), index(want); !maps.Equal(a, b) || len(got) != len(b) || len(want) != len(b) {
		f.t.Fatalf("got %d records, want %d:\n%.900s\n%.900s", len(got), len(want), fmt.Sprint(a), fmt.Sprint(b))
	}
}

// setPartitions returns once each broker's cache has the change.
func (f *fixture) setPartitions(n int32) {
	f.t.Helper()
	call(f, f.admin().UpdateTopic, &v1.UpdateTopicRequest{
		Name: topic, KafkaPartitions: &n, Accept: []string{"all"},
	})
	for _, b := range f.Running() {
		call(f, f.adminOf(b).DescribeTopic, &v1.DescribeTopicRequest{Name: topic})
	}
}

func (f *fixture) sendWithSDK(records []*kgo.Record) {
	f.t.Helper()
	var native []client.Record
	for _, r := range records {
		native = append(native, client.Record{Key: r.Key, Value: r.Value})
	}
	f.must(f.Client.Produce(f.within(world.Patience), topic, native...))
}

// sendWithKafka returns the records with their offsets.
func (f *fixture) sendWithKafka(records []*kgo.Record) []*kgo.Record {
	f.t.Helper()
	k := f.connectKafkaProducer()
	defer k.Close()
	f.must(k.ProduceSync(f.within(world.Patience), records...).FirstErr())
	return records
}

// startSending does not wait. The records have their offsets after a flush.
func (f *fixture) startSending(k *kgo.Client, records []*kgo.Record) []*kgo.Record {
	for _, r := range records {
		k.Produce(f.ctx, r, func(_ *kgo.Record, err error) { f.report(err) })
	}
	return records
}

// poll returns at least the next n records of a consumer.
func (f *fixture) poll(k *kgo.Client, n int) (records []*kgo.Record) {
	f.t.Helper()
	for ctx := f.within(world.Patience); len(records) < n; {
		fetches := k.PollFetches(ctx)
		f.must(fetches.Err())
		records = append(records, fetches.Records()...)
	}
	return records
}

// ask sends one request on a new connection, in a version without topic IDs or batches of groups.
func ask[R kmsg.Response](f *fixture, b *world.Broker, req kmsg.Request) R {
	f.t.Helper()
	k := f.newKafka(
		kgo.SeedBrokers(b.Config.Kafka), kgo.MaxVersions(kversion.V2_4_0()), kgo.RequestTimeoutOverhead(time.Minute))
	defer k.Close()
	res, err := k.SeedBrokers()[0].Request(f.ctx, req)
	f.must(err)
	return res.(R)
}

func (f *fixture) findOffset(index int32, timestamp int64) (offset int64) {
	f.t.Helper()
	asked := kmsg.ListOffsetsRequestTopicPartition{Partition: index, CurrentLeaderEpoch: -1, Timestamp: timestamp}
	f.await("an offset is listed", func() error {
		p := ask[*kmsg.ListOffsetsResponse](f, f.Running()[0], &kmsg.ListOffsetsRequest{
			Topics: []kmsg.ListOffsetsRequestTopic{
				{Topic: topic, Partitions: []kmsg.ListOffsetsRequestTopicPartition{asked}},
			},
		}).Topics[0].Partitions[0]
		offset = p.Offset
		return kerr.ErrorForCode(p.ErrorCode)
	})
	return offset
}

// fetchOnce returns the result of one request, and the offset at which a client continues.
func (f *fixture) fetchOnce(b *world.Broker, index int32, offset int64, maxBytes int32) (kgo.FetchPartition, int64) {
	f.t.Helper()
	res := ask[*kmsg.FetchResponse](f, b, &kmsg.FetchRequest{MaxBytes: maxBytes, Topics: []kmsg.FetchRequestTopic{{
		Topic: topic, Partitions: []kmsg.FetchRequestTopicPartition{
			{Partition: index, CurrentLeaderEpoch: -1, FetchOffset: offset, PartitionMaxBytes: maxBytes},
		},
	}}})
	return kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{Offset: offset, Partition: index},
		&res.Topics[0].Partitions[0], kgo.DefaultDecompressor(), nil)
}

// fetchFrom reads a partition from all brokers in turn, and must arrive exactly at its end offset.
func (f *fixture) fetchFrom(index int32, offset int64) (records []*kgo.Record) {
	f.t.Helper()
	for i, all, end := 0, f.Running(), f.findOffset(index, latest); offset != end; i++ {
		page, next := f.fetchOnce(all[i%len(all)], index, offset, 1<<(i%3*10))
		if next > end || (next == offset && !kerr.IsRetriable(page.Err) && page.HighWatermark != next) {
			f.t.Fatalf("partition %d leads from %d to %d, and ends at %d: %v", index, offset, next, end, page.Err)
		}
		records, offset = append(records, page.Records...), next
	}
	return records
}

func (f *fixture) fetchAll(partitions int32) (records []*kgo.Record) {
	f.t.Helper()
	for i := range partitions {
		records = append(records, f.fetchFrom(i, f.findOffset(i, earliest))...)
	}
	return records
}

// The split waits for the killed broker, which is the only member of the new shard.
func TestMetadataOmitsAnOfflineBrokerDuringAShardSplit(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		founder := f.Brokers()[0] // it leads the shards of a new cluster
		call(f, f.adminOf(founder).AddVnode, &v1.AddVnodeRequest{Nonce: "first"})
		f.Kill(founder)
		f.Sleep(time.Minute)
		_, err := f.adminOf(f.Running()[0]).AddVnode(f.within(time.Minute), &v1.AddVnodeRequest{Nonce: "second"})
		f.requireReason(err, v1.Reason_SPLIT_IN_PROGRESS)
		for _, b := range f.Running() {
			if listed := ask[*kmsg.MetadataResponse](f, b, kmsg.NewPtrMetadataRequest()).Brokers; len(listed) != 2 {
				f.t.Errorf("%s lists the brokers %v", b.Name, listed)
			}
		}
	})
}
