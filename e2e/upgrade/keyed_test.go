package upgrade

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/testutil/testhost"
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

// Without the level that stores holds, a protected topic keeps less only by a confirmed request.
func TestUnconfirmedDeletionIsRefusedUntilItCanBeHeld(t *testing.T) {
	inv.Covers(t, "INV-F1")
	b := newSingle(t, testhost.Binary(t))
	b.Dir, _ = frozen(t, "0.2.0-stopped")
	b.Start()
	defer b.Stop()
	admin := connect(t, "none", b).Admin()
	limit := func(n uint64) *v1.PolicySettings {
		return &v1.PolicySettings{RetentionMaxBytes: &v1.MaxBytes{Bound: &v1.MaxBytes_Max{Max: n}}}
	}
	unprotected := testcluster.Call(
		t,
		admin.UpdatePolicy,
		&v1.UpdatePolicyRequest{Name: "cold", Settings: limit(1 << 28)},
	)
	confirmed := testcluster.Call(t, admin.UpdatePolicy,
		&v1.UpdatePolicyRequest{Name: "keep", Settings: limit(1 << 29), ConfirmDeletion: true})
	for _, r := range []*v1.Reductions{unprotected.GetReductions(), confirmed.GetReductions()} {
		if r.GetCount() == 0 || r.GetHeldCount() != 0 {
			t.Errorf("below the level: %v", r)
		}
	}
	update := &v1.UpdatePolicyRequest{Name: "keep", Settings: limit(1 << 28)}
	for _, err := range []error{
		errorOf(admin.UpdatePolicy(t.Context(), update)),
		errorOf(admin.UpdateTopic(t.Context(), &v1.UpdateTopicRequest{Name: "bills", Policy: new("cold")})),
	} {
		if text := fmt.Sprint(
			err,
		); !strings.Contains(text, "protected topic bills") ||
			!strings.Contains(text, "level 16") {
			t.Errorf("below the level: %v", err)
		}
	}
	testcluster.Call(t, admin.RaiseLevel, &v1.RaiseLevelRequest{Level: 16})
	if r := testcluster.Call(t, admin.UpdatePolicy, update).GetReductions(); r.GetHeldCount() != 1 {
		t.Errorf("at the level: %v", r)
	}
}

func TestFormerPartitionGetsAnOrdinaryTombstoneBelowLevel17(t *testing.T) {
	b := newSingle(t, testhost.Binary(t))
	b.Dir, _ = frozen(t, "0.2.0-stopped")
	b.Start()
	defer b.Stop()
	c, key := connect(t, "none", b), []byte("k")
	for (partition.Topic{Count: 2, Partitioner: partition.Murmur2}).HomeOf(key) == 0 {
		key = append(key, 'k')
	}
	for _, at := range []struct{ level, records int32 }{{16, 3}, {17, 2}} {
		name := fmt.Sprint("level", at.level)
		testcluster.Call(t, c.Admin().RaiseLevel, &v1.RaiseLevelRequest{Level: at.level})
		testcluster.Call(
			t,
			c.Admin().CreateTopic,
			&v1.CreateTopicRequest{Name: name, KafkaPartitions: 1, Partitioner: "murmur2"},
		)
		err := c.Produce(t.Context(), name, client.Record{Key: key})
		testcluster.Call(t, c.Admin().UpdateTopic, &v1.UpdateTopicRequest{Name: name, KafkaPartitions: new(int32(2))})
		err = errors.Join(err, c.Produce(t.Context(), name, client.Record{Key: key, Tombstone: true}))
		var records int32
		for _, failure := range c.History(t.Context(), name, key, client.HistoryConfig{}) {
			records, err = records+1, errors.Join(err, failure)
		}
		if err != nil || records != at.records {
			t.Errorf("level %d: %d records, want %d: %v", at.level, records, at.records, err)
		}
	}
}
