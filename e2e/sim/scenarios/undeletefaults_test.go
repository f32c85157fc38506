package scenarios

import (
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

const (
	maxDeletionTime = 5500 * time.Millisecond
	discardedImport = "discarded an interrupted restore or undelete"
)

// deleteWithin deletes the topic within a simulated time, and requires parts of the output.
func (f *fixture) deleteWithin(limit time.Duration, parts ...string) {
	f.t.Helper()
	began := time.Now()
	f.expect(0, "topic delete t --yes", parts...)
	took := time.Since(began)
	f.t.Logf("the deletion took %v of simulated time", took)
	if took > limit {
		f.t.Fail()
	}
	f.Client = f.newClient()
}

func (f *fixture) requireLosses(n int) {
	f.t.Helper()
	_, gaps := f.readAll(topic)
	if len(gaps) != n || slices.ContainsFunc(gaps, func(g client.Gap) bool { return !g.Lost }) {
		f.t.Fatalf("the gaps are %+v, want %d losses", gaps, n)
	}
}

func TestUndeleteReportsTheLossOfOpenSegments(t *testing.T) {
	inv.Covers(t, "INV-B4")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createNumbered(10, "")
		f.expect(0, "group reset t kafka --to 0@2,1@3")
		f.flush()
		f.sendWithKafka(numbered(10, 20, 2))
		f.deleteUnflushed()
		out := f.expect(7, "topic undelete t", "newest records can be missing", "get a gap")
		shift := f.findOffset(0, earliest)
		if got := f.showGroup("kafka"); got != fmt.Sprintf("0@%d,1@%d", shift+2, shift+3) ||
			!strings.Contains(out, fmt.Sprintf("moved up by %d:", shift)) {
			f.t.Fatalf("the topic starts at %d, and the group is at %s:\n%s", shift, got, out)
		}
		f.expect(7, "topic undelete t", "newest records can be missing", "already undeleted")
		f.sendWithKafka(numbered(10, 30, 2))
		f.requireNumbered(30)
		f.requireLosses(2)
		if got := len(f.poll(f.newKafka(kgo.ConsumeTopics(topic)), 30)); got != 30 {
			f.t.Errorf("a Kafka consumer has read %d records", got)
		}
	})
}

func TestFlushedDeletionDoesNotDependOnItsDrain(t *testing.T) {
	inv.Covers(t, "INV-B4")
	simulate(t, oneTiered, func(f *fixture) {
		uid := f.createNumbered(10, "")
		if res := call(f, f.admin().DeleteTopic, &v1.DeleteTopicRequest{Name: topic}); !res.GetFlushed() {
			f.t.Fatalf("got %+v, want Flushed", res)
		}
		f.PowerLoss(f.Running()...)
		segments := slices.DeleteFunc(f.listKeys(), func(key string) bool {
			return !strings.Contains(key, uid) || !strings.HasSuffix(key, ".seg")
		})
		if len(segments) != 2 {
			f.t.Errorf("the bucket has the segments %v, want one of each partition", segments)
		}
	})
}

func TestDeletionSkipsABucketThatIsKnownToFail(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createNumbered(10, "")
		f.flush()
		f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.Denied403})
		f.expectedErrors = []string{"bucket"}
		f.sendWithKafka(numbered(10, 20, 2))
		f.roll()
		f.Sleep(80 * time.Second)
		f.deleteWithin(time.Second, "the bucket is failing")
		f.Cluster.Bucket.Heal()
		f.until("the drain has ended", func() bool { return !f.isDraining() })
		f.expect(0, "topic undelete t")
		f.requireNumbered(20)
	})
}

func TestUndeletedFoldedTopicOutlivesTheSweep(t *testing.T) {
	inv.Covers(t, "INV-B4")
	skipIfShort(t)
	simulate(t, setup{bucket: true, configure: func(c *broker.Config) {
		c.DeleteGrace, c.ProducerExpiry = shortGrace, time.Millisecond
		c.FoldSegments, c.FoldAfter = 2, time.Second
	}}, func(f *fixture) {
		f.expect(0, "policy create p --local-retention-max-age 1s")
		f.createNumbered(10, "p")
		for n := 10; n < 60; n += 10 {
			f.flush()
			f.sendWithKafka(numbered(n, n+10, 2))
		}
		f.until("segments are folded", func() bool {
			return call(f, f.admin().GetTieringStatus, &v1.GetTieringStatusRequest{}).GetFoldedSegments() > 0
		})
		f.deleteFlushed(topic)
		call(f, f.admin().UndeleteTopic, &v1.UndeleteTopicRequest{Name: topic})
		f.sweepAfterGrace() // the pages and objects are borrowed
		f.expect(0, "topic undelete t")
		f.run("sweep")
		f.Kill(f.Brokers()...) // empties the caches
		f.start(f.Brokers()...)
		f.requireNumbered(60)
		f.requireLosses(0)
	})
}

// The bucket is given the content that it has if a fold is recorded just after the deletion.
func TestUndeleteAcceptsALastManifestThatALateCommandHasOvertaken(t *testing.T) {
	simulate(t, undeletable, func(f *fixture) {
		uid := f.createNumbered(10, "")
		f.deleteFlushed(topic)
		keys := f.listManifests(uid)
		last, err := manifest.DecodeTopic(f.readObject(keys[0]))
		f.must(err)
		f.must(f.Cluster.Bucket.Delete(f.ctx, keys)[0])
		last.MetaVersion--
		f.must(manifest.Write(f.ctx, f.Cluster.Bucket, last))
		f.expect(0, "topic undelete t")
		f.requireNumbered(10)
	})
}

func TestErasureWaitsForSalvageFromBeforeAnUndelete(t *testing.T) {
	inv.Covers(t, "INV-K4")
	skipIfShort(t)
	simulate(t, undeletable, func(f *fixture) {
		f.must(f.Brokers()[0].Data.FS().MkdirAll("salvage/" + f.createNumbered(10, "")))
		f.deleteFlushed(topic)
		f.expect(0, "topic undelete t")
		f.expect(0, "topic erase t --key 1 --yes")
		f.Sleep(30 * time.Second)
		if c := f.getCompaction(); !strings.Contains(c.GetError(), "that the cluster has lost") {
			f.t.Error(c)
		}
	})
}

// A running member ends if one of its calls finds the topic missing. Otherwise it joins the group
// of the undeleted topic. Its polls race with the deletion, so either can happen.
func TestGroupsWithRunningMembersResumeAfterAnUndelete(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createNumbered(10, "")
		options := []kgo.Opt{kgo.ConsumeTopics(topic), kgo.ConsumerGroup("kafka"), kgo.DisableAutoCommit()}
		k := f.newKafka(options...)
		f.poll(k, 10)
		f.must(k.CommitUncommittedOffsets(f.ctx))
		member, err := f.Client.ConsumeGroup(topic, "native", client.GroupConfig{Commit: client.CommitExplicit})
		f.must(err)
		first := string(numbered(10, 11, 2)[0].Value)
		ctx, seen := f.within(time.Minute), map[string]bool{}
		for r, err := range member.Records(ctx) {
			if err != nil {
				if hasContinued := ctx.Err() != nil && len(seen) == 20; !hasContinued && classify(err) != notFound {
					f.t.Errorf("the member has ended with %v after %d records, want a missing topic or all 20",
						err, len(seen))
				}
				break
			}
			if value := string(r.Value); value < first && seen[value] {
				f.t.Fatalf("the member has read %s again, want only uncommitted records", value)
			}
			seen[string(r.Value)] = true
			if len(seen) == 10 {
				f.must(member.Commit(f.ctx))
				f.sendWithKafka(numbered(10, 20, 2))
				f.deleteFlushed(topic)
				f.expect(0, "topic undelete t", "2 consumer groups")
			}
		}
		_ = member.Leave(f.ctx)
		k.Close()
		for _, r := range f.poll(f.newKafka(options...), 10) {
			if string(r.Value) < first {
				f.t.Errorf("the Kafka group has read %s again", r.Value)
			}
		}
		g := call(f, f.Client.Groups().DescribeGroup, &v1.DescribeGroupRequest{Topic: topic, Group: "native"})
		if g.GetLag() != 10 {
			f.t.Errorf("the native group is %v", g)
		}
	})
}

func TestUndeletesUnderTwoNamesShareNoNewKafkaOffset(t *testing.T) {
	simulate(t, undeletable, func(f *fixture) {
		uid := f.createNumbered(10, "")
		f.deleteFlushed(topic)
		var offsets []int64
		for _, name := range []string{"a", "b"} {
			f.expect(0, "topic undelete t --uid "+uid+" --as "+name)
			f.must(f.Client.Produce(f.ctx, name, client.Record{ToPartition: new(int32(0))}))
			records, _ := f.readAll(name)
			isNew := func(r client.Record) bool { return len(r.Value) == 0 }
			offsets = append(offsets, records[slices.IndexFunc(records, isNew)].Offset)
			f.deleteFlushed(name)
		}
		if offsets[1] <= offsets[0] {
			f.t.Errorf("the offsets are %v", offsets)
		}
	})
}

func TestSweepDiscardsAnUndeleteThatWasNeverRepeated(t *testing.T) {
	skipIfShort(t)
	simulate(t, undeletable, func(f *fixture) {
		uid, err := storage.ParseTopicUID(f.createNumbered(100, ""))
		f.must(err)
		f.expect(0, "group reset t g --to 0@5")
		f.deleteFlushed(topic)
		api := f.adminOf(f.Brokers()[0])
		for _, b := range f.Brokers() {
			b.Host.SetLatency(10 * time.Millisecond)
		}
		// Each call gets further. It has a new name, so it leaves the earlier imports.
		for i := 1; i < 100; i++ {
			req := &v1.UndeleteTopicRequest{Name: topic, As: fmt.Sprint("try", i)}
			_, err := api.UndeleteTopic(f.within(time.Duration(i)*interruptionStep), req)
			if err == nil || strings.Contains(err.Error(), "already undeleted") { // by a call that timed out
				break
			}
			f.Sleep(300 * time.Millisecond)
		}
		f.expect(0, "topic undelete t", "already undeleted")
		f.run("sweep")
		if f.hasLogged(nil, discardedImport) {
			f.t.Fatal("an import was discarded before the deadline")
		}
		f.sweepAfterGrace()
		prefix := tiering.TopicPrefix(f.clusterID(), uid)
		remains := slices.ContainsFunc(f.listKeys(), func(key string) bool { return strings.HasPrefix(key, prefix) })
		if remains || !f.hasLogged(nil, discardedImport) {
			f.t.Errorf("no import was discarded, or objects remain: %v", remains)
		}
	})
}

func TestErasureThatWaitsForADeletedCopyFailsOnlyWhenOverdue(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createNumbered(10, "")
		f.deleteFlushed(topic)
		f.expect(0, "topic undelete t")
		f.expect(0, "topic erase t --key 1 --yes")
		skip := func(d time.Duration) {
			f.Kill(f.Brokers()...)
			f.Sleep(d)
			f.start(f.Brokers()...)
		}
		hasAlert := func(name string) bool {
			return strings.Contains(f.RunCommand(f.within(world.Patience), "cluster", "status").Stdout, name)
		}
		skip(25 * time.Hour)
		f.until("the erasure waits without an alert", func() bool {
			c := f.getCompaction()
			return strings.Contains(c.GetWaitsFor(), "deleted copy") && c.GetError() == "" && !hasAlert("erasure")
		})
		if f.hasLogged(nil, "deleted copy") {
			f.t.Error("the wait was logged as a failure")
		}
		skip(2 * time.Hour)
		f.until("the erasure is overdue", func() bool {
			return strings.Contains(f.getCompaction().GetError(), "malachi sweep") && hasAlert("is incomplete after")
		})
	})
}

func TestErasureWaitsForRecordsThatWereStagedBeforeAnUndelete(t *testing.T) {
	inv.Covers(t, "INV-K4")
	skipIfShort(t)
	simulate(t, undeletable, func(f *fixture) {
		const secret = "a value that must go"
		f.createNumbered(10, "")
		k := f.newKafka(kgo.TransactionalID("open"), kgo.TransactionTimeout(10*time.Minute),
			kgo.ProducerBatchCompression(kgo.NoCompression()))
		f.must(k.BeginTransaction())
		f.must(k.ProduceSync(f.ctx, &kgo.Record{Topic: topic, Key: []byte("1"), Value: []byte(secret)}).FirstErr())
		f.deleteFlushed(topic)
		f.expect(0, "topic undelete t --accept torn")
		f.sweepAfterGrace()
		f.expect(0, "topic erase t --key 1 --yes")
		isComplete := func() bool { return f.getCompaction().GetErasures()[0].GetState() == v1.Erasure_COMPLETE }
		f.Sleep(40 * time.Second)
		if isComplete() {
			f.t.Fatal("the erasure is complete beside an open transaction")
		}
		f.must(k.EndTransaction(f.ctx, kgo.TryAbort))
		f.until("the erasure is complete", isComplete)
		for _, b := range f.Brokers() {
			if found := searchFiles(b.Data.Files(), secret); len(found) > 0 {
				f.t.Errorf("the value is in %v", found)
			}
		}
	})
}

func TestResetByAKafkaToolLogsItsUndoCommand(t *testing.T) {
	simulate(t, undeletable, func(f *fixture) {
		f.createNumbered(100, "")
		connect := func() *kgo.Client { return f.newKafka(kgo.MaxVersions(kversion.V2_4_0())) }
		commit := func(k *kgo.Client, offset int64) {
			req := kmsg.OffsetCommitRequest{Group: "g", Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{{
				Topic:      topic,
				Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Partition: 1, Offset: offset}, {Offset: offset}},
			}}}
			f.until("the commit succeeds", func() bool {
				res, err := req.RequestWith(f.ctx, k)
				return err == nil && res.Topics[0].Partitions[0].ErrorCode == 0
			})
		}
		consumer, tool := connect(), connect()
		for offset := range int64(10) {
			commit(consumer, offset)
		}
		commit(tool, 20)
		commit(tool, 3)
		deletion := kmsg.OffsetDeleteRequest{Group: "g", Topics: []kmsg.OffsetDeleteRequestTopic{{
			Topic: topic, Partitions: []kmsg.OffsetDeleteRequestTopicPartition{{Partition: 1}},
		}}}
		_, err := deletion.RequestWith(f.ctx, tool)
		f.must(err)
		logged := slices.DeleteFunc(f.Logs(slog.LevelInfo), func(e world.LogEntry) bool {
			return e.Message != "consumer group reset or deleted"
		})
		if !slices.EqualFunc(logged, []string{"0@9,1@9", "0@20,1@20", "1@3"}, func(e world.LogEntry, to string) bool {
			return strings.Contains(e.Details, "malachi group reset t g --to "+to)
		}) {
			f.t.Errorf("the log has %v", logged)
		}
	})
}

func TestTopicThatWasNeverCopiedCanBeUndeletedAgain(t *testing.T) {
	inv.Covers(t, "INV-B4")
	simulate(t, undeletable, func(f *fixture) {
		uid := f.createNumbered(20, "")
		f.flush()
		// Each undeleted topic keeps borrowing the objects, because it cannot write its own.
		f.Cluster.Bucket.Inject(memstore.Fault{
			Kind: memstore.Internal500, Op: memstore.Put, Prefix: strings.TrimSuffix(f.formatPrefixOf(uid), uid+"/"),
		})
		for range 3 {
			f.deleteUnflushed()
			f.run("sweep")
			call(f, f.admin().UndeleteTopic, &v1.UndeleteTopicRequest{Name: topic})
			f.sweepAfterGrace()
			f.requireNumbered(20)
		}
		f.deleteUnflushed()
		f.sweepAfterGrace()
		for _, key := range f.listKeys() {
			if strings.HasSuffix(key, ".seg") {
				f.t.Errorf("%s remains", key)
			}
		}
	})
}

// The throttle would allow 80 MiB. The deletion reaches a broker that is not the uploader.
func TestDeletionSavesMoreThanTheThrottleAllows(t *testing.T) {
	skipIfShort(t)
	simulate(t, undeletable, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.awaitClaims()
		value := make([]byte, 512<<10)
		for i := range value {
			value[i] = byte(f.rng.Uint32())
		}
		for range 200 {
			f.writeValue(topic, string(value), 1)
			f.Sleep(100 * time.Millisecond) // a higher write rate would raise the limit
		}
		uploader := f.listSegments(topic, v1.Segment_OPEN)[0].GetReplicas()[0]
		f.roll()
		for _, b := range f.Brokers() {
			if b.ID().String() == uploader {
				continue
			}
			deleted, err := f.adminOf(b).DeleteTopic(f.ctx, &v1.DeleteTopicRequest{Name: topic})
			if err != nil || !deleted.GetFlushed() {
				f.t.Errorf("got %v, %v", deleted, err)
			}
			return
		}
	})
}
