package scenarios

import (
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestLaggingCopyShowsAFirstTransaction(t *testing.T) {
	inv.Covers(t, "INV-B3")
	cluster := setup{brokers: 1, bucket: true}
	simulate(t, cluster, func(f *fixture) {
		f.createTransferTopics()
		f.writeStamped(spreadKeys(4), map[string]time.Time{})
		f.run("tiering", "flush")
		earlier, err := f.Cluster.Bucket.Objects(f.ctx)
		f.must(err)
		f.must(f.transfer(f.within(world.Patience), true))
		f.writeValue("copies", "plain", 1)
		f.run("tiering", "flush")
		for _, c := range []struct {
			arrived string
			code    int
			text    string
		}{
			{f.findSegmentPrefix("debits"), exitPartly, "topic debits: transactions may be torn"},
			{"/g1/", exitPartly, "group transfers: its position may not match"},
			{f.findSegmentPrefix("copies"), 0, "are complete until"},
		} {
			from := f.copyBucket(func(o objectstore.Info) bool {
				return earlier[o.Key] != nil || strings.Contains(o.Key, c.arrived)
			})
			n := f.newCluster(cluster)
			n.requireExit(n.restoreFrom(from), c.code, c.text)
		}
	})
}

func (f *fixture) findSegmentPrefix(name string) string {
	return "/v1/" + call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: name}).GetTopic().GetUid()
}

func TestOwnCopyOfAFlushedTopicHasNoRisks(t *testing.T) {
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.createTransferTopics()
		copyAs := func(name string) world.Result {
			return f.restoreFrom(f.Cluster.Bucket.URL, "--cluster", f.Client.Cluster(), "--topic", topic, "--as", name)
		}
		f.must(f.Client.Transact(f.ctx, writeToEach([]string{"k"}, 0, topic, "credits")...))
		f.flush()
		f.requireExit(copyAs("flushed"), 0, "1 topic restored")
		f.must(f.Client.Transact(f.ctx, writeToEach([]string{"k"}, 1, topic, "credits")...))
		f.roll()
		f.until("the segment is uploaded", func() bool {
			sealed := f.listSegments(topic, v1.Segment_SEALED)
			return len(sealed) == 2 && sealed[1].GetObject() != nil
		})
		f.requireExit(copyAs("unflushed"), exitPartly, "may be torn")
	})
}

func TestFlushThatTimesOutBeforeItsWatermarkFails(t *testing.T) {
	const exitUnavailable = 6
	for name, directory := range map[string]string{"topic": "/f1/", "cluster": "/w1/"} {
		t.Run(name, func(t *testing.T) {
			simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
				f.createTopic(topic, 1, "")
				f.writeValue(topic, "plain", 1)
				f.run("tiering", "flush")
				f.Cluster.Bucket.Inject(memstore.Fault{
					Kind: memstore.HangBefore, Op: memstore.Put, Prefix: f.Client.Cluster() + directory,
				})
				result := f.RunCommand(f.ctx, "tiering", "flush", "--timeout", "3s")
				f.requireExit(result, exitUnavailable, "the watermark is not written yet")
				f.run("tiering", "flush") // with enough time, a failed watermark is only logged
			})
		})
	}
}

func TestRewindPastAMissingObjectNamesItsTopic(t *testing.T) {
	inv.Covers(t, "INV-B2")
	cluster := setup{brokers: 1, bucket: true}
	simulate(t, cluster, func(f *fixture) {
		f.createTransferTopics()
		acked := map[string]time.Time{}
		for range 2 {
			f.writeStamped(spreadKeys(4), acked)
			f.must(f.transfer(f.within(world.Patience), true))
			f.run("tiering", "flush")
		}
		oldest := f.listSegments("credits", v1.Segment_SEALED)[0].GetObject().GetKey()
		f.PowerLoss(f.Running()...)
		f.must(f.Cluster.Bucket.Delete(f.ctx, []string{oldest})[0])
		n := f.newCluster(cluster)
		result := n.restoreFrom(f.Cluster.Bucket.URL, "--rewind-groups")
		n.requireExit(result, exitPartly, "all consumer groups restart at the earliest record")
		n.requireExit(result, exitPartly, "No watermark shows a complete backup of credits.")
		n.must(n.transfer(n.within(world.Patience), true))
		n.must(n.readNames("credits").cover(n.readNames(topic)))
	})
}

func TestWatermarksOfSeveralBuckets(t *testing.T) {
	inv.Covers(t, "INV-B1", "INV-B3")
	cluster := setup{brokers: 1, bucket: true}
	simulate(t, cluster, func(f *fixture) {
		first, second := f.Cluster.Bucket.URL, f.World.Bucket("second").URL
		f.createPolicy("second", &v1.PolicySettings{TieringBucket: &second})
		f.createTopic(topic, 1, "")
		f.createTopic("credits", 1, "second")
		f.must(f.Client.Transact(f.ctx, writeToEach([]string{"k"}, 0, topic, "credits")...))
		f.run("tiering", "flush")
		n := f.newCluster(cluster)
		n.requireExit(n.restoreFrom(first), exitPartly, "it is in another bucket")
		n.requireExit(n.restoreFrom(second), 0, "are complete until")
		n.requireExit(n.restoreFrom(first), 0, "are complete until")
		// A copy of the second bucket could lack the other half.
		copied := f.copyBucket(func(objectstore.Info) bool { return true })
		n = f.newCluster(cluster)
		n.requireExit(n.restoreFrom(copied), exitPartly, "topic t: transactions may be torn")

		f.must(f.Client.Transact(f.ctx, writeToEach([]string{"k"}, 1, topic, "credits")...))
		acked := time.Now()
		f.flush()
		f.Sleep(2*time.Minute + time.Second)
		status := call(f, f.admin().GetTieringStatus, &v1.GetTieringStatusRequest{})
		if at := status.GetCompleteTime(); at == nil || at.AsTime().After(acked) {
			f.t.Errorf("the second bucket lacks a record of %v, but the status is %v", acked, status)
		}
		f.PowerLoss(f.Running()...)
		n = f.newCluster(cluster)
		n.requireExit(n.restoreFrom(second), 0, "LOST gap")
		n.requireExit(n.restoreFrom(first), exitPartly, "topic t: transactions may be torn")
	})
}

func TestStatusNamesTheRangeThatStopsWatermarks(t *testing.T) {
	skipIfShort(t)
	simulate(t, withBackupInterval(3, time.Minute), func(f *fixture) {
		f.createPolicy("single", &v1.PolicySettings{ReplicationFactor: new(int32(1))})
		f.createTopic(topic, 1, "single")
		f.writeValue(topic, "v", 1)
		primary := f.findPrimary(topic)
		f.Kill(primary)
		f.Sleep(3 * time.Minute)
		namesCause := func(command string) bool {
			return strings.Contains(f.RunCommand(f.ctx, command, "status").Stdout, "of topic t is unknown")
		}
		f.until("both commands name the cause", func() bool { return namesCause("cluster") && namesCause("tiering") })
		f.start(primary)
		f.until("the cause is gone", func() bool { return !namesCause("cluster") })
	})
}

func TestIntervalFollowsTheCoveredRanges(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		require := func(seconds int64) {
			f.t.Helper()
			f.Sleep(time.Minute + time.Second)
			status := call(f, f.admin().GetTieringStatus, &v1.GetTieringStatusRequest{})
			if got := status.GetBackupInterval().GetSeconds(); got != seconds {
				f.t.Errorf("the interval is %d s, want %d", got, seconds)
			}
		}
		f.createPolicy("brief", &v1.PolicySettings{LocalRetentionMaxAge: maxAge(time.Hour)})
		f.createTopic("wide", 256, "brief") // it needs no longer interval of its own
		f.createTopic(topic, 64, "")
		require(300)
		f.writeValue("wide", "v", 4096)
		f.writeValue(topic, "v", 1024)
		f.run("tiering", "flush")
		require(320)
		f.deleteTopic()
		require(300)
	})
}

func TestDeletedTopicFromAnOlderCopyEndsWithAGap(t *testing.T) {
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.writeValue(topic, "uploaded", 1)
		f.flush()
		f.writeValue(topic, "lost", 1)
		f.Sleep(time.Minute) // for a watermark
		copied := f.copyBucket(func(objectstore.Info) bool { return true })
		f.deleteTopic()
		result := f.restoreFrom(copied, "--cluster", f.Client.Cluster(), "--topic", topic, "--as", topic)
		f.requireExit(result, 0, "LOST gap")
		if records, gaps := f.readAll(topic); len(records) != 1 || len(gaps) != 1 {
			f.t.Errorf("got %d records and the gaps %v", len(records), gaps)
		}
	})
}

func TestRepeatedRestoreSaysThatAHoleRemains(t *testing.T) {
	inv.Covers(t, "INV-B1")
	cluster := setup{brokers: 1, bucket: true}
	simulate(t, cluster, func(f *fixture) {
		f.createTopic(topic, 1, "")
		for range 2 {
			f.writeValue(topic, "v", 1)
			f.run("tiering", "flush")
		}
		late := f.listSegments(topic, v1.Segment_SEALED)[0].GetObject().GetKey()
		f.PowerLoss(f.Running()...)
		lagging := f.copyBucket(func(o objectstore.Info) bool { return o.Key != late })
		whole := f.copyBucket(func(objectstore.Info) bool { return true })
		f.Cluster.Bucket.Vanish()
		n := f.newCluster(cluster)
		n.requireExit(n.restoreFrom(lagging), exitPartly, "has 1 hole")
		n.requireExit(n.restoreFrom(whole), exitPartly, "keeps holes that the bucket no longer has")
	})
}
