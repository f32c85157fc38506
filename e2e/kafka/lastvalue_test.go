package kafka

import (
	"context"
	"fmt"
	"hash/crc32"
	"hash/fnv"
	"sync"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
)

func (c *cluster) setPartitioner(name string) *v1.UpdateTopicResponse {
	return testcluster.Call(c.t, c.native.Admin().UpdateTopic,
		&v1.UpdateTopicRequest{Name: "t", Partitioner: &name, Accept: []string{"moved-keys"}})
}

// awayFromGuess is awayFrom for a topic whose first key comes from a native client.
func awayFromGuess(key string, k, count int) int32 {
	home := partition.Topic{Count: count, Partitioner: partition.Murmur2}.HomeOf([]byte(key))
	return (home + int32(k)) % int32(count)
}

func (c *cluster) putNatively(key, value string) error {
	return c.native.Produce(c.t.Context(), "t", client.Record{Key: []byte(key), Value: []byte(value)})
}

func TestNativeUpdateReplacesTheValuesOfAKafkaProducer(t *testing.T) {
	inv.Covers(t, "INV-F5")
	const count = 6
	java := kgo.StickyKeyPartitioner(nil).ForTopic("t")
	for name, choose := range map[string]kgo.PartitionerHasher{
		"Java":       func(key []byte, n int) int { return java.Partition(&kgo.Record{Key: key}, n) },
		"librdkafka": func(key []byte, n int) int { return int(crc32.ChecksumIEEE(key)) % n },
		"sarama": kgo.SaramaCompatHasher(func(key []byte) uint32 {
			hash := fnv.New32a()
			hash.Write(key)
			return hash.Sum32()
		}),
	} {
		t.Run(name, func(t *testing.T) {
			c := startKeyed(t, count, "", false)
			check(t, c.native.Produce(t.Context(), "t", client.Record{Value: []byte("no key, so it decides nothing")}))
			var old []*kgo.Record
			var updates []client.Record
			for i := range 40 {
				key := fmt.Append(nil, "user", i)
				old = append(old, &kgo.Record{Topic: "t", Partition: int32(choose(key, count)), Key: key, Value: key})
				updates = append(updates, client.Record{Key: key, Value: []byte("new")})
			}
			c.send(old...)
			check(t, c.native.Produce(t.Context(), "t", updates...))
			for _, r := range old {
				c.wantPlaces(string(r.Key), at(r.Partition, string(r.Value)), at(r.Partition, "new"))
			}
		})
	}
}

func TestDefaultPartitionerDoesNotSeparateAKeyFromItsValue(t *testing.T) {
	inv.Covers(t, "INV-F5")
	c, away := startKeyed(t, 4, "", false), awayFromGuess("k", 1, 4)
	check(t, c.putNatively("own", "v")) // which settles the partitioner
	c.put(away, "k", "old")
	for range 2 {
		wantText(t, c.putNatively("k", "new"), "--partitioner")
	}
	check(t, c.putNatively("own", "v"))
	c.wantPlaces("k", at(away, "old"))
	c.setPartitioner("murmur2")
	check(t, c.putNatively("k", "new"))
}

// putLikeJava writes 40 keys as murmur2 places them in a number of partitions.
func (c *cluster) putLikeJava(count int) {
	var records []*kgo.Record
	for i := range 40 {
		key := fmt.Append(nil, "user", i)
		records = append(records, &kgo.Record{Topic: "t", Partition: javaHome(key, count), Key: key, Value: key})
	}
	c.send(records...)
}

func javaHome(key []byte, count int) int32 {
	return partition.Topic{Count: count, Partitioner: partition.Murmur2}.HomeOf(key)
}

func TestWeakSampleDoesNotDecideThePartitioner(t *testing.T) {
	for name, write := range map[string]func(*cluster){
		"former count": func(c *cluster) {
			c.setPartitions(4)
			c.putLikeJava(2)
		},
		"stray batch": func(c *cluster) {
			c.putLikeJava(2)
			c.put(1-javaHome([]byte("k"), 2), "k", "v")
		},
		"hot keys": func(c *cluster) {
			c.putLikeJava(2)
			for range 2 {
				testcluster.Call(c.t, c.native.Admin().RollTopic, &v1.RollTopicRequest{Topic: "t"})
				for number := range int32(2) {
					key := "k"
					for javaHome([]byte(key), 2) != number || awayFrom(key, 0, 2) != number {
						key += "k"
					}
					c.put(number, key, "v")
				}
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := startKeyed(t, 2, "", false)
			write(c)
			check(t, c.putNatively("own", "v"))
			res := testcluster.Call(t, c.native.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "t"})
			if got := res.GetTopic().GetPartitioner(); got != "murmur2" {
				t.Errorf("the topic has adopted %s", got)
			}
		})
	}
}

func TestAdoptedPartitionerRefusesARetryWithoutDenyingIt(t *testing.T) {
	c := startKeyed(t, 2, "", false)
	c.putLikeJava(2)
	req := &v1.ProduceRequest{
		Topic: "t", Producer: "a producer of this test", Sequence: 1,
		Records: []*v1.Record{{Key: text("k"), Value: text("native")}},
	}
	testcluster.Call(t, c.produceAPI().Produce, req)
	home := javaHome([]byte("k"), 2)
	c.put(1-home, "k", "kafka")
	_, err := c.produceAPI().Produce(t.Context(), req)
	wantText(t, err, "murmur2 to accept that")
	if !client.AsError("", err).OutcomeUnknown {
		t.Errorf("the refusal of a stored request is definite: %v", err)
	}
	c.setPartitioner("murmur2")
	testcluster.Call(t, c.produceAPI().Produce, req)
	c.wantPlaces("k", at(home, "native"), at(1-home, "kafka"))
}

func TestFirstPartitionerNeedsConsentUnlessItFitsTheKeys(t *testing.T) {
	c := startKeyed(t, 4, "", false)
	for i := range 20 {
		key := fmt.Sprint("k", i)
		c.put(javaHome([]byte(key), 4), key, "v")
	}
	update := func(partitioner string) error {
		_, err := c.native.Admin().UpdateTopic(t.Context(),
			&v1.UpdateTopicRequest{Name: "t", Partitioner: &partitioner})
		return err
	}
	wantText(t, update("crc32"), "moved-keys")
	wantText(t, update("xxhash"), "moved-keys")
	check(t, update("murmur2"))
	wantText(t, update("crc32"), "moved-keys")
}

func TestResentTombstoneSparesALaterValueInItsNewHome(t *testing.T) {
	inv.Covers(t, "INV-P1")
	c, key := startKeyed(t, 2, "xxhash", false), "k"
	for (partition.Topic{Count: 2, Partitioner: partition.Murmur2}).HomeOf([]byte(key)) == awayFrom(key, 0, 2) {
		key += "k"
	}
	away := awayFrom(key, 1, 2)
	c.put(away, key, "old")
	deletion := &v1.ProduceRequest{
		Topic: "t", Producer: "a producer of this test", Sequence: 1,
		Records: []*v1.Record{{Key: text(key), Tombstone: true}},
	}
	testcluster.Call(t, c.produceAPI().Produce, deletion)
	c.put(away, key, "new")
	c.setPartitioner("murmur2")
	testcluster.Call(t, c.produceAPI().Produce, deletion)
	c.wantPlaces(key, at(away, "old"), at(away, "-"), at(away, "new"))
}

func TestKafkaRetryAcrossAConversionIsStoredOnce(t *testing.T) {
	inv.Covers(t, "INV-W2")
	const size = 20
	c := startKeyed(t, 0, "", false)
	c.resize("t", 4)
	w := c.dial(0)
	send := func(n int) {
		var records []kmsg.Record
		for i := range size {
			records = append(records, kmsg.Record{Key: fmt.Append(nil, i), Value: fmt.Append(nil, n)})
		}
		check(t, w.produce(request("t", 0, int32(n*size), records...)))
	}
	send(0)
	for n, counts := range [][]int32{{3}, {0}, {2}, {0, 1}} {
		for _, count := range counts {
			c.setPartitions(count)
		}
		send(n)
		send(n + 1)
		c.wantCount("t", (n+2)*size)
	}
}

func TestJavaProducerKeepsItsOrderAcrossConnections(t *testing.T) {
	inv.Covers(t, "INV-W10")
	t.Parallel()
	for _, partitions := range []int32{0, 1} {
		t.Run(fmt.Sprint(partitions, " partitions"), func(t *testing.T) {
			checkOrderAcrossConnections(t, startKeyed(t, partitions, "", false))
		})
	}
}

func checkOrderAcrossConnections(t *testing.T, c *cluster) {
	t.Helper()
	c.writeNative("t", 0, 1)
	c.roll("t") // a partition now takes any first sequence
	former, next := c.dial(0), c.dial(0)
	for _, w := range []wire{former, next} {
		w.call(&kmsg.ApiVersionsRequest{
			Version: 3, ClientSoftwareName: "apache-kafka-java", ClientSoftwareVersion: "4",
		})
	}
	send := func(w wire, n int32) error {
		return w.produce(request("t", 0, n, kmsg.Record{Key: []byte("k"), Value: fmt.Append(nil, n)}))
	}
	wantError(t, send(next, 1), kerr.NotLeaderForPartition) // the first batch is delayed
	wantError(t, send(next, 2), kerr.NotLeaderForPartition)
	check(t, send(former, 0))
	for n := range int32(4) {
		check(t, send(next, 1+n))
	}
	wantError(t, send(former, 6), kerr.NotLeaderForPartition) // the leader has returned
	c.wantCount("t", 6)
	for i, r := range c.read("t")[1:] {
		if string(r.Value) != fmt.Sprint(i) {
			t.Errorf("record %d is %s", i, r.Value)
		}
	}
}

func TestKafkaGroupStartsWhereItWasResetBeforehand(t *testing.T) {
	c := startKeyed(t, 2, "", false)
	c.put(0, "k", "skipped")
	check(t, c.resetGroup("g", &v1.StartPosition{At: &v1.StartPosition_Latest{Latest: true}}))
	w, end := c.dial(0), c.findOffset("t", 0, latest)
	c.put(0, "k", "read")
	w.wantCommitted("g", "t", end, "", nil)
	check(t, w.commit("g", "t", place{1, 0}, ""))
	w.wantCommitted("g", "t", end, "", nil)
	if !c.describeGroup().GetKafka() {
		t.Error("the first commit has not made it a Kafka group")
	}
}

func TestGroupThatWasOnlyResetIsManagedLikeAKafkaGroup(t *testing.T) {
	c := &team{cluster: startKeyed(t, 2, "", false)}
	c.put(0, "k", "skipped")
	for _, name := range []string{"g", "moved"} {
		check(t, c.resetGroup(name, &v1.StartPosition{At: &v1.StartPosition_Latest{Latest: true}}))
	}
	c.wantOutput("", 0, "group", "reset", "t", "moved", "--to", "1@0")
	c.dial(0).wantCommitted("moved", "t", c.findOffset("t", 0, latest), "", nil)

	assigned := make(chan struct{})
	signal := sync.OnceFunc(func() { close(assigned) })
	defer c.add(kgo.OnPartitionsAssigned(func(context.Context, *kgo.Client, map[string][]int32) { signal() }))()
	<-assigned
	req := &v1.DeleteGroupRequest{Topic: "t", Group: "g"}
	_, err := c.native.Groups().DeleteGroup(t.Context(), req)
	wantText(t, err, "stop them first")
	req.Force = true
	testcluster.Call(t, c.native.Groups().DeleteGroup, req)
}
