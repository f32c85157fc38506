package upgrade

import (
	"bytes"
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
)

// The formats of feature levels 7 to 15: the topic "table" is indexed, compacted and erased, and
// "events" is partitioned, with an override, a Kafka producer and a Kafka group.

const (
	keyedLevel  = 15
	partitions  = 3
	eventsEach  = 4 // per partition, in the bucket
	eventsGroup = "audit"
)

// placedValue is large enough for a placed append.
var placedValue = bytes.Repeat([]byte("placed"), 50_000)

func openKafka(t *testing.T, b *broker, options ...kgo.Opt) *kgo.Client {
	t.Helper()
	k, err := kgo.NewClient(append(options, kgo.SeedBrokers(b.Kafka))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(k.Close)
	return k
}

// consumeEvents returns the next n records of the Kafka group as partition:value, and commits them.
func consumeEvents(t *testing.T, b *broker, n int) map[string]bool {
	t.Helper()
	k := openKafka(t, b, kgo.ConsumerGroup(eventsGroup), kgo.ConsumeTopics("events"), kgo.DisableAutoCommit())
	defer k.Close()
	got := map[string]bool{}
	for len(got) < n {
		fetches := k.PollFetches(t.Context())
		if err := fetches.Err(); err != nil {
			t.Fatal(err)
		}
		fetches.EachRecord(func(r *kgo.Record) { got[fmt.Sprintf("%d:%s", r.Partition, r.Value)] = true })
	}
	if err := k.CommitUncommittedOffsets(t.Context()); err != nil {
		t.Fatal(err)
	}
	return got
}

// produceEvents writes the records from to to of each partition, and returns them as consumeEvents
// does.
func produceEvents(t *testing.T, b *broker, from, to int) map[string]bool {
	t.Helper()
	k, sent := openKafka(t, b, kgo.RecordPartitioner(kgo.ManualPartitioner())), map[string]bool{}
	for n := from; n < to; n++ {
		for p := range int32(partitions) {
			r := &kgo.Record{Topic: "events", Partition: p, Key: []byte("k"), Value: fmt.Append(nil, n)}
			if err := k.ProduceSync(t.Context(), r).FirstErr(); err != nil {
				t.Fatal(err)
			}
			sent[fmt.Sprintf("%d:%d", p, n)] = true
		}
	}
	return sent
}

func writeKeyedTopics(t *testing.T, b *broker, binary string) {
	t.Helper()
	b.malachi(binary, "policy", "create", "table", "--key-index", "on", "--compaction", "on", "--yes")
	b.malachi(binary, "topic", "create", "table", "--policy", "table")
	c := connect(t, "zstd", b)
	for _, pair := range []string{"kept=1", "kept=2", "deleted=1", "deleted=", "erased=1"} {
		key, value, _ := strings.Cut(pair, "=")
		r := client.Record{Key: []byte(key), Value: []byte(value), Tombstone: value == ""}
		if err := c.Produce(t.Context(), "table", r); err != nil {
			t.Fatal(err)
		}
	}
	b.malachi(binary, "topic", "erase", "table", "--key", "erased", "--yes", "--wait")
	b.malachi(binary, "topic", "compact", "table", "--wait")
	b.malachi(binary, "topic", "create", "events", "--kafka-partitions", fmt.Sprint(partitions))
	b.malachi(binary, "topic", "override", "events", "retention.ms=-1", "--yes")
	produceEvents(t, b, 0, eventsEach-1)
	consumeEvents(t, b, partitions*(eventsEach-1))
	produceEvents(t, b, eventsEach-1, eventsEach)
}

// writePlacedAppend leaves a placed entry in the journal.
func writePlacedAppend(t *testing.T, b *broker) {
	t.Helper()
	r := client.Record{Key: []byte("placed"), Value: placedValue}
	if err := connect(t, "none", b).Produce(t.Context(), "table", r); err != nil {
		t.Fatal(err)
	}
}

// checkKeyedTopics expects the placed append unless the topics were restored from the bucket.
func checkKeyedTopics(t *testing.T, b *broker, c *client.Client, restored bool) {
	t.Helper()
	want := map[string][]byte{"kept": []byte("2"), "deleted": nil, "erased": nil, "placed": placedValue}
	if restored {
		want["placed"] = nil
	}
	for key, value := range want {
		r, found, err := c.Get(t.Context(), "table", []byte(key))
		if err != nil || (found && !r.Tombstone) != (value != nil) || !bytes.Equal(r.Value, value) {
			t.Errorf("key %s: found %t with %d bytes, %v", key, found, len(r.Value), err)
		}
	}
	unread := produceEvents(t, b, eventsEach, eventsEach+1)
	for p := range partitions {
		unread[fmt.Sprintf("%d:%d", p, eventsEach-1)] = true
	}
	if got := consumeEvents(t, b, len(unread)); !maps.Equal(got, unread) {
		t.Errorf("the Kafka group continues with %v, want %v", got, unread)
	}
}
