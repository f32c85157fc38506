package kafka

import (
	"errors"
	"fmt"
	"hash/crc32"
	"net/http"
	"slices"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/partition"
)

// startKeyed starts one broker with a bucket, and creates the topic t.
func startKeyed(t *testing.T, partitions int32, partitioner string, index bool) *cluster {
	t.Parallel()
	base := testcluster.New(t, 1)
	base.Brokers[0].Bucket = "dir:" + t.TempDir()
	c := start(t, base)
	testcluster.Call(t, c.native.Admin().UpdatePolicy, &v1.UpdatePolicyRequest{
		Name: "default", Settings: &v1.PolicySettings{KeyIndex: &index, TieringDelay: durationpb.New(0)},
	})
	testcluster.Call(t, c.native.Admin().CreateTopic,
		&v1.CreateTopicRequest{Name: "t", KafkaPartitions: partitions, Partitioner: partitioner})
	return c
}

func text(s string) *v1.Payload { return &v1.Payload{Form: &v1.Payload_Text{Text: s}} }

func (c *cluster) produceAPI() malachiv1connect.ProduceServiceClient {
	return malachiv1connect.NewProduceServiceClient(
		connect.NewClient(connecthttp.NewTransport(http.DefaultClient, c.Brokers[0].URL())))
}

// awayFrom returns the k-th partition after the one that xxhash chooses for a key.
func awayFrom(key string, k, count int) int32 {
	return (partition.Topic{Count: count}.HomeOf([]byte(key)) + int32(k)) % int32(count)
}

func (c *cluster) put(number int32, key, value string) {
	c.send(&kgo.Record{Topic: "t", Partition: number, Key: []byte(key), Value: []byte(value)})
}

// wantPlaces checks the records of a key, as "PARTITION:VALUE", where the value of a tombstone is
// -.
func (c *cluster) wantPlaces(key string, want ...string) {
	c.t.Helper()
	var got []string
	for _, r := range c.read("t") {
		if string(r.Key) != key {
			continue
		}
		if r.Tombstone {
			r.Value = []byte("-")
		}
		got = append(got, fmt.Sprintf("%d:%s", *r.Partition, r.Value))
	}
	byPartition := func(a, b string) int { return int(a[0]) - int(b[0]) }
	slices.SortStableFunc(got, byPartition)
	slices.SortStableFunc(want, byPartition)
	if !slices.Equal(got, want) {
		c.t.Fatalf("key %s has the records %q, want %q", key, got, want)
	}
}

func at(number int32, value string) string { return fmt.Sprintf("%d:%s", number, value) }

func TestNativeWritersFollowThePartitioner(t *testing.T) {
	inv.Covers(t, "INV-F5")
	const count = 6
	java := kgo.StickyKeyPartitioner(nil).ForTopic("t")
	for name, choose := range map[string]func(key []byte) int{
		"murmur2": func(key []byte) int { return java.Partition(&kgo.Record{Key: key}, count) },
		"crc32":   func(key []byte) int { return int(crc32.ChecksumIEEE(key) % count) },
	} {
		t.Run(name, func(t *testing.T) {
			c := startKeyed(t, count, name, false)
			var batched []client.Record
			plain := &v1.ProduceRequest{Topic: "t"}
			for i := range 40 {
				key := strings.Repeat("é", i%7) + fmt.Sprint(i)
				batched, plain.Records = append(batched, client.Record{Key: []byte(key)}),
					append(plain.Records, &v1.Record{Key: text(key)})
			}
			check(t, c.native.Produce(t.Context(), "t", batched...))
			testcluster.Call(t, c.produceAPI().Produce, plain)
			plain.Producer, plain.Sequence = "a producer of this test", 1
			for _, resent := range []bool{false, true} {
				if r := testcluster.Call(t, c.produceAPI().Produce, plain).GetResults()[0]; r.GetDuplicate() != resent ||
					r.GetWarning() != "" ||
					r.GetRanges() != 0 {
					t.Fatalf("resent: %t, result: %v", resent, r)
				}
			}
			wantPlaced := func(c *cluster, n int) {
				all := c.fetchAll("t", count)
				for _, r := range all {
					if int(r.Partition) != choose(r.Key) {
						t.Fatalf("key %s is in partition %d, want %d", r.Key, r.Partition, choose(r.Key))
					}
				}
				if len(all) != n {
					t.Fatalf("the topic has %d records, want %d", len(all), n)
				}
			}
			wantPlaced(c, 120)

			testcluster.Call(t, c.native.Admin().FlushTopic, &v1.FlushTopicRequest{Topic: "t"})
			uid := testcluster.Call(t, c.native.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "t"}).
				GetTopic().
				GetUid()
			restored := start(t, testcluster.New(t, 1))
			testcluster.Call(t, restored.native.Admin().RestoreTopic,
				&v1.RestoreTopicRequest{From: c.Brokers[0].Bucket, Cluster: c.native.Cluster(), Uid: uid})
			check(t, restored.native.Produce(t.Context(), "t", batched...))
			wantPlaced(restored, 160)
		})
	}
}

func TestNativeTombstoneGoesWhereItsKeyIs(t *testing.T) {
	inv.Covers(t, "INV-F5")
	for _, index := range []bool{false, true} {
		t.Run(fmt.Sprint("index ", index), func(t *testing.T) {
			c := startKeyed(t, 4, "", index)
			remove := func(key string, to *int32) {
				check(
					t,
					c.native.Produce(
						t.Context(),
						"t",
						client.Record{Key: []byte(key), Tombstone: true, ToPartition: to},
					),
				)
			}
			remove("new", nil)
			c.wantPlaces("new", at(awayFromGuess("new", 0, 4), "-"))

			c.send(spread("t", 0, 4000, 4)...) // enough for the index to be used
			away := awayFromGuess("away", 1, 4)
			c.put(away, "away", "v")
			request := &v1.ProduceRequest{
				Topic: "t", Producer: "a producer of this test", Sequence: 1,
				Records: []*v1.Record{{Key: text("away"), Tombstone: true}, {Key: text("other"), Value: text("v")}},
			}
			for range 2 {
				if r := testcluster.Call(t, c.produceAPI().Produce, request).GetResults()[0]; r.GetRecordCount() != 2 ||
					!strings.Contains(r.GetWarning(), "--partitioner") {
					t.Fatalf("result: %v", r)
				}
			}
			c.put(away, "away", "again")
			c.wantPlaces("away", at(away, "v"), at(away, "-"), at(away, "again"))
			c.wantPlaces("other", at(awayFromGuess("other", 0, 4), "v"))

			home, first, second := awayFromGuess("k", 0, 4), awayFromGuess("k", 1, 4), awayFromGuess("k", 2, 4)
			for _, number := range []int32{home, first, second} {
				c.put(number, "k", "v")
			}
			remove("k", &first)
			c.wantPlaces("k", at(home, "v"), at(first, "v"), at(first, "-"), at(second, "v"))
			remove("k", nil)
			c.wantPlaces(
				"k",
				at(home, "v"),
				at(home, "-"),
				at(first, "v"),
				at(first, "-"),
				at(second, "v"),
				at(second, "-"),
			)
		})
	}
}

func TestTombstoneAfterPartitionsWereAdded(t *testing.T) {
	inv.Covers(t, "INV-F5")
	for _, p := range []partition.Partitioner{partition.XXHash, partition.Murmur2} {
		t.Run(p.String(), func(t *testing.T) {
			c, key := startKeyed(t, 1, p.String(), true), "k"
			for (partition.Topic{Count: 2, Partitioner: p}).HomeOf([]byte(key)) == 0 {
				key += "k"
			}
			c.put(0, key, "v")
			res := testcluster.Call(t, c.native.Admin().UpdateTopic,
				&v1.UpdateTopicRequest{
					Name: "t", KafkaPartitions: new(int32(2)), Accept: []string{"moved-keys"},
				})
			if !res.GetTopic().GetRepartitioned() {
				t.Fatalf("the change is not pointed out: %v", res)
			}
			c.send(spread("t", 0, 2000, 2)...) // enough for the index to be used
			for range 2 {
				check(t, c.native.Produce(t.Context(), "t", client.Record{Key: []byte(key), Tombstone: true}))
			}
			check(t, c.native.Produce(t.Context(), "t", client.Record{Key: []byte(key), Value: []byte("new")}))
			c.wantPlaces(key, "0:v", "1:-", "1:-", "1:new") // partition 1 follows the value
			c.wantKafkaPlaces(2, key, "0:v", "0:-", "1:-", "1:-", "1:new")
			if got, _, err := c.native.Get(t.Context(), "t", []byte(key)); err != nil || string(got.Value) != "new" {
				t.Fatalf("the last record is %+v, %v", got, err)
			}

			c.setPartitions(0)
			c.setPartitions(1)
			c.wantKafkaPlaces(1, key, "0:v", "0:-", "0:-", "0:new")
		})
	}
}

func (c *cluster) setPartitions(n int32) {
	testcluster.Call(c.t, c.native.Admin().UpdateTopic, &v1.UpdateTopicRequest{
		Name: "t", KafkaPartitions: &n, Accept: []string{"all"},
	})
}

// wantKafkaPlaces is wantPlaces for a Kafka consumer.
func (c *cluster) wantKafkaPlaces(partitions int32, key string, want ...string) {
	c.t.Helper()
	var got []string
	for _, r := range c.fetchAll("t", partitions) {
		if r.Value == nil {
			r.Value = []byte("-")
		}
		if string(r.Key) == key {
			got = append(got, at(r.Partition, string(r.Value)))
		}
	}
	if !slices.Equal(got, want) {
		c.t.Fatalf("a Kafka consumer reads %q for key %s, want %q", got, key, want)
	}
}

func TestOnlyAStoredDeletionReachesRecordsFromBeforeAConversion(t *testing.T) {
	inv.Covers(t, "INV-F5")
	c := startKeyed(t, 0, "", true)
	var keys []string // their home will be partition 1
	for i := 0; len(keys) < 4; i++ {
		if key := fmt.Sprint("k", i); awayFromGuess(key, 0, 2) == 1 {
			keys = append(keys, key)
		}
	}
	value := func(key string) client.Record { return client.Record{Key: []byte(key), Value: []byte("v")} }
	tombstone := func(key string) client.Record { return client.Record{Key: []byte(key), Tombstone: true} }
	resent, conditional, rewritten, named := keys[0], keys[1], keys[2], keys[3]
	request := &v1.ProduceRequest{
		Topic: "t", Producer: "a producer of this test", Sequence: 1,
		Records: []*v1.Record{{Key: text(resent), Tombstone: true}},
	}
	testcluster.Call(t, c.produceAPI().Produce, request)
	check(t, c.native.Produce(t.Context(), "t", value(resent), value(rewritten), value(named)))
	ids, err := c.native.ProduceIf(t.Context(), "t", client.IfAbsent(), value(conditional))
	check(t, err)
	c.setPartitions(2)

	testcluster.Call(t, c.produceAPI().Produce, request)
	c.wantKafkaPlaces(2, resent, "0:-", "0:v")

	if _, err = c.native.ProduceIf(t.Context(), "t", client.IfAbsent(), tombstone(conditional)); err == nil {
		t.Fatal("a false condition was accepted")
	}
	c.wantKafkaPlaces(2, conditional, "0:v")
	_, err = c.native.ProduceIf(t.Context(), "t", client.IfLast(ids[0]), tombstone(conditional))
	check(t, err)
	c.wantKafkaPlaces(2, conditional, "0:v", "0:-", "1:-")

	testcluster.Call(t, c.produceAPI().Produce, &v1.ProduceRequest{Topic: "t", Records: []*v1.Record{
		{Key: text(rewritten), Tombstone: true}, {Key: text(rewritten), Value: text("v")},
		{Key: text(named), Tombstone: true, ToPartition: new(int32(1))},
	}})
	c.wantKafkaPlaces(2, rewritten, "0:v", "1:-", "1:v")
	c.wantKafkaPlaces(2, named, "0:v", "1:-")
}

func TestDeletionOfAMovedKeyReachesItsFormerValueAtHome(t *testing.T) {
	c, key := startKeyed(t, 0, "", false), "k"
	for awayFrom(key, 0, 2) != 0 {
		key += "k"
	}
	check(t, c.native.Produce(t.Context(), "t", client.Record{Key: []byte(key), Value: []byte("old")}))
	c.setPartitions(2)
	c.put(1, key, "new")
	for range 2 {
		check(t, c.native.Produce(t.Context(), "t", client.Record{Key: []byte(key), Tombstone: true}))
	}
	c.wantPlaces(key, "0:old", "1:new", "1:-", "1:-")
	c.wantKafkaPlaces(2, key, "0:old", "0:-", "1:new", "1:-", "1:-")
}

func TestErasedKeyThatIsWrittenAgainStaysInTables(t *testing.T) {
	inv.Covers(t, "INV-F5", "INV-K4")
	c, away := startKeyed(t, 4, "", false), awayFrom("k", 1, 4)
	c.put(away, "k", "old")
	testcluster.Call(t, c.native.Compaction().EraseKey, &v1.EraseKeyRequest{Topic: "t", Key: text("k")})
	c.put(away, "k", "new")
	c.awaitCompaction("t")
	c.wantPlaces("k", at(away, "-"), at(away, "new"))
}

func TestConditionalAppendWorksWhereAKeyHasOnePlace(t *testing.T) {
	inv.Covers(t, "INV-K2")
	c := startKeyed(t, 3, "murmur2", true)
	record := client.Record{Key: []byte("k"), Value: []byte("v")}
	home := partition.Topic{Count: 3, Partitioner: partition.Murmur2}.HomeOf(record.Key)
	ids, err := c.native.ProduceIf(t.Context(), "t", client.IfAbsent(), record)
	check(t, err)
	c.put(home, "k", "kafka")
	_, err = c.native.ProduceIf(t.Context(), "t", client.IfLast(ids[0]), record)
	refusal, refused := errors.AsType[*client.ConditionError](err)
	if !refused || refusal.LastIsTombstone {
		t.Fatalf("after a write of a Kafka producer: %v", err)
	}
	other := (home + 1) % 3
	c.put(other, "k", "stray")
	if _, err = c.native.ProduceIf(t.Context(), "t", client.IfLast(refusal.LastID), record); err == nil ||
		client.AsError("", err).Reason != v1.Reason_CONFLICT {
		t.Fatalf("with the key in two partitions: %v", err)
	}
	check(t, c.native.Produce(t.Context(), "t", client.Record{Key: record.Key, Tombstone: true}))
	c.awaitLog("a key can be in several partitions")
	for range 2 { // in the open segment, and in a sealed one
		_, err = c.native.ProduceIf(t.Context(), "t", client.IfAbsent(), record)
		if refusal, refused = errors.AsType[*client.ConditionError](err); !refused || !refusal.LastIsTombstone {
			t.Fatalf("after a tombstone: %v", err)
		}
		c.roll("t")
	}
	_, err = c.native.ProduceIf(t.Context(), "t", client.IfLast(refusal.LastID), record)
	check(t, err)
	c.wantPlaces(
		"k",
		at(home, "v"),
		at(home, "kafka"),
		at(home, "-"),
		at(home, "v"),
		at(other, "stray"),
		at(other, "-"),
	)
}

func TestNamedPartitionMustExist(t *testing.T) {
	c := startKeyed(t, 2, "", false)
	testcluster.Call(t, c.native.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "elastic"})
	for topic, number := range map[string]int32{"t": 2, "elastic": 0} {
		_, plain := c.produceAPI().Produce(t.Context(),
			&v1.ProduceRequest{Topic: topic, Records: []*v1.Record{{}, {ToPartition: &number}}})
		for _, err := range []error{plain, c.native.Produce(t.Context(), topic, client.Record{ToPartition: &number})} {
			if err == nil || client.AsError("", err).Reason != v1.Reason_INVALID_RECORD {
				t.Errorf("partition %d of %s: %v", number, topic, err)
			}
		}
		c.wantCount(topic, 0)
	}
}
