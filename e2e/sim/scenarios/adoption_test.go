package scenarios

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

var oneTiered = setup{brokers: 1, bucket: true}

func (f *fixture) readTieringStatus() *v1.GetTieringStatusResponse {
	return call(f, f.admin().GetTieringStatus, &v1.GetTieringStatusRequest{})
}

// requireAdopted requires that the status soon says that no topic needs the source of a restore.
func (f *fixture) requireAdopted(limit time.Duration) {
	f.t.Helper()
	f.requireWithin(limit, "the adoption finishes", func() bool {
		status := f.readTieringStatus()
		return status.GetAdoptingTopics() == 0 && status.GetForeignSegments() == 0
	})
}

// loseNumbered writes n records in segments of ten, flushes them, and destroys the cluster.
func (f *fixture) loseNumbered(n int) (from string) {
	f.createNumbered(10, "")
	for i := 10; i < n; i += 10 {
		f.roll()
		f.sendWithKafka(numbered(i, i+10, 2))
	}
	f.run("tiering", "flush")
	f.PowerLoss(f.Running()...)
	return f.Cluster.Bucket.URL
}

func (f *fixture) findPlannedUID(from string) string {
	return call(f, f.admin().PlanRestore, &v1.PlanRestoreRequest{From: from}).GetTopics()[0].GetUid()
}

func TestRestoredTopicAdoptsItsObjectsThroughCrashes(t *testing.T) {
	inv.Covers(t, "INV-A4")
	simulate(t, oneTiered, func(f *fixture) {
		from := f.loseNumbered(100)
		n := f.newCluster(setup{bucket: true})
		n.requireExit(n.restoreFrom(from), 0, "The cluster is copying them")
		for range 3 {
			n.PowerLoss(n.Running()...)
			n.start(n.Brokers()...)
			n.Sleep(n.pickDuration(time.Second))
		}
		n.requireAdopted(time.Minute)
		f.Cluster.Bucket.Vanish()
		n.requireNumbered(100)

		// The new bucket is complete by itself, without a flush.
		n.PowerLoss(n.Running()...)
		last := f.newCluster(oneTiered)
		last.requireExit(last.restoreFrom(n.Cluster.Bucket.URL), 0, "1 topic restored")
		last.requireNumbered(100)
	})
}

func TestAPIAdoptsByDefault(t *testing.T) {
	inv.Covers(t, "INV-A4")
	simulate(t, oneTiered, func(f *fixture) {
		from := f.loseNumbered(20)
		n := f.newCluster(oneTiered)
		uid := n.findPlannedUID(from)
		call(n, n.admin().RestoreTopic, &v1.RestoreTopicRequest{From: from, Uid: uid})
		n.requireAdopted(time.Minute)
		f.Cluster.Bucket.Vanish()
		n.requireNumbered(20)
	})
}

func TestAdoptionWaitsForTheOperatorIfItIsDeclined(t *testing.T) {
	simulate(t, oneTiered, func(f *fixture) {
		from := f.loseNumbered(20)
		n := f.newCluster(oneTiered)
		n.requireExit(n.restoreFrom(from, "--adopt=false"), 0, "until `malachi restore adopt` has copied them")
		n.Sleep(time.Minute)
		if status := n.readTieringStatus(); status.GetForeignSegments() != 4 || status.GetAdoptingTopics() != 0 {
			f.t.Errorf("got the status %v, want 4 foreign segments and no adoption", status)
		}
		n.expect(0, "restore adopt")
		f.Cluster.Bucket.Vanish()
		n.requireNumbered(20)
	})
}

func TestFailingAdoptionIsShownAndRetried(t *testing.T) {
	inv.Covers(t, "INV-A4")
	simulate(t, oneTiered, func(f *fixture) {
		from := f.loseNumbered(20)
		n := f.newCluster(setup{bucket: true})
		n.expect(0, "tiering pause")
		n.requireExit(n.restoreFrom(from), 0, "")
		n.expect(5, "restore adopt", "tiering is paused")
		f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Get})
		n.expect(0, "tiering resume")
		n.requireWithin(5*time.Minute, "the status names the failure", func() bool {
			return strings.Contains(n.describeHealth(), "The adoption is failing in 1 topic, starting with t.")
		})
		n.expect(0, "tiering status", "unfinished in 1 topic", "4 segments")
		f.Cluster.Bucket.Heal()
		n.requireAdopted(10 * time.Minute)
		if health := n.describeHealth(); strings.Contains(health, "adoption") {
			f.t.Errorf("got %q after the adoption", health)
		}
	})
}

func TestAdoptCommandWaitsForTheJobAtEveryBroker(t *testing.T) {
	simulate(t, oneTiered, func(f *fixture) {
		from := f.loseNumbered(50)
		for i := range 3 {
			n := f.newCluster(setup{bucket: true})
			n.requireExit(n.restoreFrom(from), 0, "")
			call(n, n.adminOf(n.Running()[i]).AdoptTopic, &v1.AdoptTopicRequest{Topic: topic})
			if status := n.readTieringStatus(); status.GetForeignSegments() != 0 || status.GetAdoptingTopics() != 0 {
				f.t.Errorf("got the status %v after AdoptTopic at broker %d", status, i)
			}
			n.PowerLoss(n.Running()...)
		}
	})
}

// One of the three brokers runs the adoptions.
func TestAdoptCommandOutlastsAnyOtherBroker(t *testing.T) {
	simulate(t, oneTiered, func(f *fixture) {
		from := f.loseNumbered(20)
		for i := range 3 {
			n := f.newCluster(setup{bucket: true})
			n.run("tiering", "flush")
			n.Cluster.Bucket.Inject(memstore.Fault{
				Kind: memstore.HangBefore, Op: memstore.Put, Prefix: n.formatPrefixOf(n.findPlannedUID(from)),
			})
			n.requireExit(n.restoreFrom(from), 0, "")
			lost, asked := n.Running()[i], n.adminOf(n.Running()[(i+1)%3])
			adopted := make(chan error, 1)
			go func() {
				_, err := asked.AdoptTopic(n.ctx, &v1.AdoptTopicRequest{Topic: topic})
				adopted <- err
			}()
			n.Sleep(time.Second)
			n.Cluster.Bucket.Heal()
			n.Kill(lost)
			if err := <-adopted; err != nil {
				f.t.Errorf("got %v after the loss of broker %d", err, i)
			}
			n.PowerLoss(n.Running()...)
		}
	})
}

func TestFourTopicsAdoptAtATime(t *testing.T) {
	simulate(t, oneTiered, func(f *fixture) {
		for i := range 6 {
			name := fmt.Sprint("t", i)
			f.createTopic(name, 1, "")
			f.writeValue(name, "v", 1)
		}
		f.run("tiering", "flush")
		f.PowerLoss(f.Running()...)
		n := f.newCluster(setup{bucket: true})
		n.run("tiering", "flush")
		n.expect(0, "tiering pause")
		n.requireExit(n.restoreFrom(f.Cluster.Bucket.URL), 0, "6 topics restored")
		for _, restored := range call(n, n.admin().ListTopics, &v1.ListTopicsRequest{}).GetTopics() {
			prefix := n.formatPrefixOf(restored.GetUid())
			n.Cluster.Bucket.Inject(
				memstore.Fault{Kind: memstore.HangBefore, Op: memstore.Put, Prefix: prefix, Times: 1},
			)
		}
		n.expect(0, "tiering resume")
		n.Sleep(3 * time.Second)
		if copies := n.Cluster.Bucket.Heal(); copies != 4 {
			f.t.Errorf("%d topics are copying an object, want 4", copies)
		}
		n.requireAdopted(5 * time.Minute)
	})
}

func TestDeletedTopicFinishesItsAdoption(t *testing.T) {
	inv.Covers(t, "INV-A4", "INV-B9")
	simulate(t, oneTiered, func(f *fixture) {
		from := f.loseNumbered(30)
		n := f.newCluster(setup{bucket: true})
		n.expect(0, "tiering pause")
		n.requireExit(n.restoreFrom(from), 0, "")
		n.deleteTopic()
		if status := n.readTieringStatus(); status.GetAdoptingTopics() != 1 {
			f.t.Errorf("got the status %v, want the adoption of the deleted topic", status)
		}
		n.expect(5, "restore adopt", "tiering is paused")
		n.expect(0, "tiering resume")
		n.expect(0, "restore adopt")
		f.Cluster.Bucket.Vanish()
		n.expect(0, "topic undelete t")
		n.requireAdopted(time.Minute)
		n.requireNumbered(30)
	})
}

// The original's objects become due while the copy that borrows them is deleted.
func TestDeletedCopyKeepsWhatItBorrows(t *testing.T) {
	inv.Covers(t, "INV-B7")
	const grace = 20 * time.Minute
	cluster := setup{brokers: 1, bucket: true, configure: func(c *broker.Config) { c.DeleteGrace = grace }}
	for _, remove := range []string{"topic trim t --all --yes", "topic delete t --yes"} {
		t.Run(strings.Fields(remove)[1], func(t *testing.T) {
			simulate(t, cluster, func(f *fixture) {
				uid := f.createNumbered(10, "")
				f.run("tiering", "flush")
				f.failUploads()
				_, err := f.admin().RestoreTopic(f.within(callTimeout), &v1.RestoreTopicRequest{
					From: f.Cluster.Bucket.URL, Cluster: f.Client.Cluster(), Uid: uid, As: "copy",
				})
				if err == nil {
					f.t.Fatal(errNoFault)
				}
				f.expect(0, remove)
				f.Sleep(grace * 3 / 4)
				f.deleteFlushed("copy")
				f.Cluster.Bucket.Heal()
				if strings.Contains(remove, "delete") {
					f.expect(5, "topic purge t --yes --uid "+uid, "other deleted topics (copy)")
				}
				f.Sleep(grace * 3 / 4)
				f.run("sweep")
				f.expect(0, "topic undelete copy")
				if got := f.readNames("copy").sum(); got != 10 {
					f.t.Errorf("the undeleted copy has %d records, want 10", got)
				}
			})
		})
	}
}

// The bucket refuses the objects of the restored topic, but not those of the undeleted one.
func TestUndeleteDoesNotWaitForAnAdoption(t *testing.T) {
	simulate(t, oneTiered, func(f *fixture) {
		from := f.loseNumbered(20)
		n := f.newCluster(oneTiered)
		n.run("tiering", "flush")
		n.Cluster.Bucket.Inject(memstore.Fault{
			Kind: memstore.Internal500, Op: memstore.Put, Prefix: n.formatPrefixOf(n.findPlannedUID(from)),
		})
		n.requireExit(n.restoreFrom(from), 0, "")
		n.commitOffset(3, "g")
		n.deleteTopic()
		n.Sleep(time.Minute)
		n.createTopic("taken", 1, "")
		n.expect(5, "topic undelete t --as taken", "is taken")
		n.expect(0, "tiering status", "unfinished in 1 topic")
		n.expect(0, "topic undelete t")
		n.requireOffsets("g", "0@3")
		n.requireAdopted(time.Minute)
		f.Cluster.Bucket.Vanish()
		n.requireNumbered(20)
	})
}

func TestStatusShowsADeletedTopicThatNeedsTheSource(t *testing.T) {
	inv.Covers(t, "INV-A4")
	simulate(t, oneTiered, func(f *fixture) {
		from := f.loseNumbered(10)
		n := f.newCluster(oneTiered)
		uid := n.findPlannedUID(from)
		n.requireExit(n.restoreFrom(from, "--adopt=false"), 0, "")
		n.requireExit(n.restoreFrom(from), 0, "until `malachi restore adopt` has copied them")
		n.deleteFlushed(topic)
		n.expect(0, "tiering status", "not adopted", "1 deleted topic")
		n.expect(exitPartly, "restore adopt", "an undelete of 1 deleted topic needs the source")
		n.expect(0, "topic purge t --yes --uid "+uid)
		if status := n.run("tiering", "status"); strings.Contains(status, "adopt") {
			f.t.Errorf("got this status after the purge:\n%s", status)
		}
	})
}

func TestStatusWithoutAQuorumDoesNotClaimThatAllIsAdopted(t *testing.T) {
	inv.Covers(t, "INV-A4")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.PowerLoss(f.Running()[1:]...)
		if status := call(
			f,
			f.adminOf(f.Running()[0]).GetTieringStatus,
			&v1.GetTieringStatusRequest{},
		); !status.GetStale() {
			f.t.Errorf("got the status %v, want it marked as stale", status)
		}
	})
}
