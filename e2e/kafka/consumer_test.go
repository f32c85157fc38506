package kafka

import (
	"context"
	"fmt"
	"maps"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// The timestamps that ask for the end and the start of a partition.
const latest, earliest = -1, -2

// place is where a Kafka client finds a record.
type place struct {
	partition int32
	offset    int64
}

// ledger holds the values of a topic.
type ledger map[place]string

func (l ledger) add(records ...*kgo.Record) ledger {
	for _, r := range records {
		l[place{r.Partition, r.Offset}] = string(r.Value)
	}
	return l
}

func (l ledger) wantEqual(t testing.TB, records []*kgo.Record) {
	t.Helper()
	if got := (ledger{}).add(records...); !maps.Equal(got, l) || len(records) != len(l) {
		t.Fatalf("fetched %d records, want %d:\n%.900s\n%.900s", len(records), len(l), fmt.Sprint(got), fmt.Sprint(l))
	}
}

func (c *cluster) createPartitioned(topic string, n int32) {
	testcluster.Call(
		c.t,
		c.native.Admin().CreateTopic,
		&v1.CreateTopicRequest{Name: topic, Nonce: topic, KafkaPartitions: n},
	)
}

func (c *cluster) repartition(topic string, n int32) {
	testcluster.Call(c.t, c.native.Admin().UpdateTopic, &v1.UpdateTopicRequest{
		Name: topic, KafkaPartitions: &n, Accept: []string{"all"},
	})
	for _, b := range c.Brokers { // so that each one's cache has the change
		testcluster.Call(c.t, c.Client(b).Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic})
	}
}

// send produces to the partitions that the records name, and returns them with their offsets.
func (c *cluster) send(records ...*kgo.Record) []*kgo.Record {
	c.t.Helper()
	k := c.connect(kgo.RecordPartitioner(kgo.ManualPartitioner()))
	check(c.t, k.ProduceSync(c.t.Context(), records...).FirstErr())
	return records
}

// spread returns numbered records, with each key in one partition.
func spread(topic string, from, to, partitions int) (out []*kgo.Record) {
	for i := from; i < to; i++ {
		r := numbered(topic, i)
		r.Partition = int32(i % keys % partitions)
		out = append(out, r)
	}
	return out
}

func (c *cluster) findOffset(topic string, partition int32, millis int64) int64 {
	return testwait.Value(c.t, "an offset is listed", func() (int64, error) {
		res := c.dial(0).call(&kmsg.ListOffsetsRequest{Version: 5, Topics: []kmsg.ListOffsetsRequestTopic{
			{Topic: topic, Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Partition: partition, Timestamp: millis}}},
		}}).(*kmsg.ListOffsetsResponse).Topics[0].Partitions[0]
		return res.Offset, kerr.ErrorForCode(res.ErrorCode)
	})
}

// fetch returns the records of one request, and the offset at which a client continues.
func (w wire) fetch(topic string, from place, maxBytes int32) (kgo.FetchPartition, int64) {
	asked := kmsg.FetchRequestTopicPartition{
		Partition:         from.partition,
		FetchOffset:       from.offset,
		PartitionMaxBytes: maxBytes,
	}
	res := w.call(&kmsg.FetchRequest{Version: 11, MaxBytes: maxBytes, Topics: []kmsg.FetchRequestTopic{
		{Topic: topic, Partitions: []kmsg.FetchRequestTopicPartition{asked}},
	}}).(*kmsg.FetchResponse)
	return kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{Offset: from.offset, Partition: from.partition},
		&res.Topics[0].Partitions[0], kgo.DefaultDecompressor(), nil)
}

// fetchFrom reads a partition from all brokers in turn, and must arrive exactly at its end offset.
func (c *cluster) fetchFrom(topic string, at place) (out []*kgo.Record) {
	c.t.Helper()
	for i, end := 0, c.findOffset(topic, at.partition, latest); at.offset != end; i++ {
		page, next := c.dial(i%len(c.Brokers)).fetch(topic, at, 1<<(i%3*10))
		if next > end || (next == at.offset && !kerr.IsRetriable(page.Err) && page.HighWatermark != next) {
			c.t.Fatalf("a fetch at %+v leads to %d, and the end is %d: %v", at, next, end, page.Err)
		}
		out, at.offset = append(out, page.Records...), next
	}
	return out
}

func (c *cluster) fetchAll(topic string, partitions int32) (out []*kgo.Record) {
	c.t.Helper()
	for i := range partitions {
		out = append(out, c.fetchFrom(topic, place{i, c.findOffset(topic, i, earliest)})...)
	}
	return out
}

// poll returns the next n records of a consumer.
func (c *cluster) poll(k *kgo.Client, n int) (out []*kgo.Record) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), 2*time.Minute)
	defer cancel()
	for len(out) < n {
		got := k.PollFetches(ctx)
		check(c.t, got.Err())
		out = append(out, got.Records()...)
	}
	return out
}
