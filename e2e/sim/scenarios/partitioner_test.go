package scenarios

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	partitioning "github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/tiering/manifest"
)

// A native key settles the partitioner before a writer with another one starts. No broker watches
// that writer, so each must find its keys in a sealed segment, behind native ones.
func TestEveryBrokerRefusesToSeparateAKeyFromItsValue(t *testing.T) {
	inv.Covers(t, "INV-F5")
	simulate(t, setup{}, func(f *fixture) {
		f.createPartitioned("")
		produce := malachiv1connect.NewProduceServiceClient(f.connectTo(f.Running()[0])).Produce
		call(f, produce, newKeyedRequest("native"))
		misplaced := &v1.ProduceRequest{Topic: topic}
		for i := range 4 {
			key := fmt.Sprint("user", i)
			away := 1 - partitioning.Topic{Count: 2, Partitioner: partitioning.Murmur2}.HomeOf([]byte(key))
			misplaced.Records = append(misplaced.Records, &v1.Record{Key: text(key), ToPartition: &away})
		}
		call(f, produce, misplaced)
		call(f, f.admin().RollTopic, &v1.RollTopicRequest{Topic: topic})
		f.Sleep(5 * time.Second) // until every broker has the mark

		var updates sync.WaitGroup
		for _, b := range f.Running() {
			service := malachiv1connect.NewProduceServiceClient(f.connectTo(b))
			for _, r := range misplaced.GetRecords() {
				updates.Go(func() {
					req := &v1.ProduceRequest{Topic: topic, Records: []*v1.Record{{Key: r.GetKey()}}}
					_, err := service.Produce(f.ctx, req)
					if err == nil || client.AsError("", err).Reason != v1.Reason_CONFLICT {
						f.t.Errorf("the update of %s through %s: %v", r.GetKey().GetText(), b.Name, err)
					}
				})
			}
		}
		updates.Wait()
	})
}

func TestFirstMisplacedKeyMarksTheTopic(t *testing.T) {
	inv.Covers(t, "INV-F5")
	simulate(t, setup{}, func(f *fixture) {
		describe := func() *v1.Topic {
			return call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic}).GetTopic()
		}
		f.expect(0, "topic create t --kafka-partitions 2", "need the same partitioner")
		produce := malachiv1connect.NewProduceServiceClient(f.connectTo(f.Running()[0])).Produce
		call(f, produce, newKeyedRequest("native"))
		for _, p := range []partitioning.Partitioner{partitioning.CRC32, partitioning.FNV1a} {
			if got := describe(); got.GetHasMisplacedKeys() {
				f.t.Fatalf("got %v, want no mark", got)
			}
			layout := partitioning.Topic{Count: 2, Partitioner: p}
			send := func() {
				for i := range 30 { // no single batch tells the partitioners apart
					key := fmt.Append(nil, i)
					f.sendWithKafka([]*kgo.Record{{Key: key, Value: key, Partition: layout.HomeOf(key)}})
				}
			}
			send()
			if got := describe(); got.GetFittingPartitioner() != p.String() {
				f.t.Fatalf("got %v, want a mark for %v", got, p)
			}
			advice := "topic update t --partitioner " + p.String()
			f.expect(0, "topic describe t", advice)
			if w := f.awaitWarning(); !strings.Contains(w.GetText(), advice) {
				f.t.Errorf("got the warning %v, want %q", w, advice)
			}
			call(f, f.admin().UpdateTopic, &v1.UpdateTopicRequest{
				Name: topic, Partitioner: new(p.String()), Accept: []string{"moved-keys"},
			})
			send()
		}
	})
}

func TestTransactionsMarkOnlyMisplacedKeys(t *testing.T) {
	inv.Covers(t, "INV-F5")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.expect(0, "topic create t --kafka-partitions 3 --partitioner crc32")
		k := f.connectKafkaProducer(kgo.TransactionalID("k"))
		commit := func(p partitioning.Partitioner) {
			f.must(k.BeginTransaction())
			for i := range 30 {
				key := fmt.Append(nil, i)
				home := partitioning.Topic{Count: 3, Partitioner: p}.HomeOf(key)
				f.must(k.ProduceSync(f.ctx, &kgo.Record{Key: key, Value: key, Partition: home}).FirstErr())
			}
			f.must(k.EndTransaction(f.within(time.Minute), kgo.TryCommit))
		}
		requireNoWarning := func() {
			status := call(f, f.admin().GetClusterStatus, &v1.GetClusterStatusRequest{IncludeHealth: true})
			if got := status.GetHealth().GetWarnings(); len(got) > 0 {
				f.t.Fatalf("got the warnings %v, want none", got)
			}
		}
		commit(partitioning.CRC32)
		requireNoWarning()

		commit(partitioning.Murmur2)
		if w := f.awaitWarning(); !strings.Contains(w.GetText(), "--partitioner murmur2") {
			f.t.Fatalf("got the warning %v, want one that names murmur2", w)
		}
		f.expect(0, "topic update t --partitioner crc32 --accept moved-keys")
		commit(partitioning.CRC32)
		requireNoWarning()
	})
}

func TestKeysThatHaveLeftNoMarkAreExamined(t *testing.T) {
	simulate(t, oneTiered, func(f *fixture) {
		f.createPartitioned("")
		put := func(key string) error { return f.Client.Produce(f.ctx, topic, client.Record{Key: []byte(key)}) }
		f.must(put("native"))
		away := 1 - partitioning.Topic{Count: 2, Partitioner: partitioning.Murmur2}.HomeOf([]byte("k"))
		f.sendWithKafka([]*kgo.Record{{Key: []byte("k"), Value: []byte("old"), Partition: away}})
		f = f.restoreAsOld(func(m *manifest.Topic) { m.Partitions.Misfits = 0 })
		if err := put("k"); err == nil || client.AsError("", err).Reason != v1.Reason_CONFLICT {
			f.t.Errorf("got %v, want a conflict", err)
		}
		f.expect(5, "topic update t --partitioner murmur2", "--accept moved-keys")
		f.expect(0, "topic update t --partitioner murmur2 --accept moved-keys")
		f.must(put("k"))
	})
}
