package scenarios

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func (f *fixture) isDraining() bool {
	listed := call(f, f.admin().ListDeletedTopics, &v1.ListDeletedTopicsRequest{}).GetTopics()
	return slices.ContainsFunc(listed, func(t *v1.DeletedTopic) bool { return t.GetDrainDeadline() != nil })
}

// countSegmentFiles counts a topic's replicas on all disks.
func (f *fixture) countSegmentFiles(uid string) (n int) {
	for _, b := range f.Brokers() {
		n += countSegmentFilesOn(b, uid)
	}
	return n
}

func countSegmentFilesOn(b *world.Broker, uid string) (n int) {
	for name := range b.Data.Files() {
		if strings.Contains(name, uid) && strings.HasSuffix(name, ".seg") {
			n++
		}
	}
	return n
}

func (f *fixture) setAllFull(isFull bool) {
	for _, b := range f.Brokers() {
		b.Data.SetFull(isFull)
	}
}

// failUploads leaves the bucket's claims and manifests working.
func (f *fixture) failUploads() {
	f.Cluster.Bucket.Inject(memstore.Fault{
		Kind: memstore.Internal500, Op: memstore.Put, Prefix: tiering.SegmentPrefix(f.clusterID()),
	})
}

func TestDrainSavesWhatTheFlushHasMissed(t *testing.T) {
	inv.Covers(t, "INV-B8", "INV-B9")
	deletePaused := func(f *fixture, meanwhile func()) {
		f.run("tiering", "pause")
		f.deleteWithin(time.Second, "keep uploading")
		meanwhile()
		f.run("tiering", "resume")
	}
	for name, remove := range map[string]func(*fixture){
		"paused": func(f *fixture) { deletePaused(f, func() { f.Sleep(65 * time.Second) }) }, // two local sweeps
		"power loss": func(f *fixture) {
			deletePaused(f, func() {
				f.PowerLoss(f.Brokers()...)
				f.start(f.Brokers()...)
			})
		},
		"outage": func(f *fixture) {
			f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.Internal500})
			f.deleteWithKafka(topic)
			time.AfterFunc(45*time.Second, func() { f.Cluster.Bucket.Heal() }) // the command must wait
		},
		"restarted": func(f *fixture) {
			f.Kill(f.Brokers()...)
			f.start(f.Brokers()...)
			f.deleteTopic()
		},
	} {
		t.Run(name, func(t *testing.T) {
			if name != "paused" {
				skipIfShort(t)
			}
			simulate(t, setup{bucket: true}, func(f *fixture) {
				f.expect(0, "policy create late --tiering-delay 6h")
				uid := f.createNumbered(100, "late")
				f.expect(0, "group reset t kafka --to 0@5,1@7")
				f.expect(0, "group reset t native --to latest")
				remove(f)
				f.expect(0, "topic undelete t", "2 consumer groups")
				f.Client = f.newClient()
				f.requireNumbered(100)
				f.requireLosses(0)
				if got := f.showGroup("kafka"); got != "0@5,1@7" {
					f.t.Errorf("the group is at %s", got)
				}
				f.expect(0, "group describe t native", "no records are waiting")
				f.until("the old replicas are removed", func() bool { return f.countSegmentFiles(uid) == 0 })
			})
		})
	}
}

// As a Spark or Flink job does, the consumer keeps its offset outside the cluster.
func TestCheckpointContinuesExactlyAfterAnUndelete(t *testing.T) {
	inv.Covers(t, "INV-B9", "INV-W1")
	simulate(t, undeletable, func(f *fixture) {
		f.createNumbered(20, "")
		for n := 20; n <= 40; n += 20 {
			unread := f.fetchFrom(0, int64(n/2-4))
			f.deleteFlushed(topic)
			f.expect(0, "topic undelete t")
			f.sendWithKafka(numbered(n, n+20, 2))
			checkpoint := unread[0].Offset
			k := f.newKafka(kgo.ConsumeResetOffset(kgo.NoResetOffset()),
				kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: {0: kgo.NewOffset().At(checkpoint)}}))
			got := f.poll(k, len(unread)+10)
			k.Close()
			for i, r := range got {
				if r.Offset != checkpoint+int64(i) || (i < len(unread) && string(r.Value) != string(unread[i].Value)) {
					f.t.Fatalf("record %d after offset %d is %s at %d", i, checkpoint, r.Value, r.Offset)
				}
			}
		}
	})
}

func TestDrainLeavesTheNameToANewTopic(t *testing.T) {
	inv.Covers(t, "INV-B9", "INV-B10", "INV-W1")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.run("tiering", "pause") // so the bucket has no manifest when the name is taken
		f.expect(0, "topic create t --kafka-partitions 2")
		f.sendWithKafka(numbered(0, 100, 2))
		f.expect(0, "group reset t old-group --to 0@5")
		f.deleteWithin(time.Second)
		f.expect(0, "topic create t --kafka-partitions 2")
		if got := f.sendWithKafka(numbered(0, 10, 2))[0].Offset; got != 50 {
			f.t.Errorf("the new topic starts at %d", got)
		}
		if out := f.expect(0, "group list"); strings.Contains(out, "old-group") {
			f.t.Errorf("got:\n%s\nwant it without %q", out, "old-group")
		}
		f.run("tiering", "resume")
		f.expect(0, "topic undelete t --as old", "1 consumer group")
		if records, gaps := f.readAll("old"); len(records) != 100 || len(gaps) > 0 {
			f.t.Errorf("got %d records, and the gaps %v", len(records), gaps)
		}
		f.requireNumbered(10)
	})
}

func TestDrainOutlastsTheTopicsPolicy(t *testing.T) {
	inv.Covers(t, "INV-B9")
	simulate(t, undeletable, func(f *fixture) {
		f.expect(0, "policy create brief")
		f.createNumbered(10, "brief")
		f.flush()
		f.run("tiering", "pause")
		f.sendWithKafka(numbered(10, 20, 2))
		f.expect(0, "group reset t g --to 0@7,1@8")
		f.deleteWithin(time.Second)
		call(f, f.admin().DeletePolicy, &v1.DeletePolicyRequest{Name: "brief"})
		f.run("tiering", "resume")
		f.until("the drain has ended", func() bool { return !f.isDraining() })
		f.expect(0, "policy create brief")
		f.expect(0, "topic undelete t")
		f.requireNumbered(20)
		if got, want := f.showGroup("g"), "0@7,1@8"; got != want {
			f.t.Errorf("the group is at %s, want %s", got, want)
		}
	})
}

// As in `terraform destroy` during an outage, the policy is deleted before the first upload.
func TestDrainWithoutAnUploadOutlastsTheTopicsPolicy(t *testing.T) {
	inv.Covers(t, "INV-B9")
	for _, name := range []string{"default", "own"} {
		t.Run(name, func(t *testing.T) {
			simulate(t, setup{bucket: true}, func(f *fixture) {
				bucket, createPolicy := f.Cluster.Bucket, "policy create brief"
				if name == "own" {
					bucket = f.World.Bucket("own")
					createPolicy += " --tiering-bucket " + bucket.URL
				}
				f.expect(0, createPolicy)
				uid := f.createNumbered(10, "brief")
				f.expect(0, "group reset t g --to 0@2,1@3")
				bucket.Inject(memstore.Fault{Kind: memstore.Internal500})
				f.deleteWithin(maxDeletionTime, "keep uploading")
				call(f, f.admin().DeletePolicy, &v1.DeletePolicyRequest{Name: "brief"})
				f.Sleep(10 * time.Second)
				bucket.Heal()
				f.Sleep(2 * time.Minute)
				if n := f.countSegmentFiles(uid); n > 0 || f.isDraining() {
					f.t.Fatalf("got %d replicas, and draining: %t; want a finished drain", n, f.isDraining())
				}
				isOfTopic := func(key string) bool {
					return strings.Contains(key, uid) && strings.HasSuffix(key, ".seg")
				}
				if got, want := slices.ContainsFunc(f.listKeys(), isOfTopic), name == "default"; got != want {
					f.t.Errorf("the default bucket has the records: got %t, want %t", got, want)
				}
				f.expect(0, createPolicy)
				f.expect(0, "topic undelete t")
				f.requireNumbered(10)
				f.requireOffsets("g", "0@2,1@3")
			})
		})
	}
}

func TestDrainClaimsABucketThatHasNeverWorked(t *testing.T) {
	inv.Covers(t, "INV-B9")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		bucket := f.World.Bucket("own")
		bucket.Inject(memstore.Fault{Kind: memstore.Internal500})
		f.expect(0, "policy create own --tiering-bucket "+bucket.URL)
		f.expect(0, "topic create t --kafka-partitions 2 --policy own")
		f.sendWithKafka(numbered(0, 10, 2))
		f.deleteWithin(maxDeletionTime, "keep uploading")
		f.Sleep(time.Minute) // the attempts to claim it for the active topic have ended
		bucket.Heal()
		f.Sleep(2 * time.Minute)
		if f.isDraining() {
			f.t.Fatal("the topic is still draining, want a finished drain")
		}
		f.expect(0, "topic undelete t")
		f.requireNumbered(10)
	})
}

func TestDrainFollowsAMovedBucket(t *testing.T) {
	inv.Covers(t, "INV-B9")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.expect(0, "policy create brief")
		f.createNumbered(10, "brief")
		from, to := f.Cluster.Bucket, f.World.Bucket("moved")
		f.copyObjects(to, func(objectstore.Info) bool { return true })
		f.flush()
		f.failUploads()
		f.sendWithKafka(numbered(10, 20, 2))
		f.expect(0, "group reset t g --to 0@7,1@8")
		f.deleteWithin(maxDeletionTime, "keep uploading")
		call(f, f.admin().DeletePolicy, &v1.DeletePolicyRequest{Name: "brief"})
		f.Sleep(10 * time.Second) // the drain saves the group in the old bucket

		f.run("tiering", "pause")
		move := &v1.MoveBucketRequest{From: from.URL, To: to.URL}
		if got := call(f, f.admin().MoveBucket, move); got.GetMoved() {
			f.t.Fatalf("got %v, want a refusal, because the copy lacks the flushed segments", got)
		}
		f.copyObjects(to, func(o objectstore.Info) bool { return strings.HasSuffix(o.Key, ".seg") })
		f.run("tiering", "move", from.URL, to.URL)
		from.Vanish()
		f.run("tiering", "resume")
		f.until("the drain has ended", func() bool { return !f.isDraining() })
		f.expect(0, "policy create brief")
		f.expect(0, "topic undelete t", "1 consumer group")
		f.requireNumbered(20)
		f.requireOffsets("g", "0@7,1@8")
	})
}

func TestDrainSavesWritesThatRaceWithTheDeletion(t *testing.T) {
	inv.Covers(t, "INV-B9")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		l, sdk := f.newLedger(topic, 2, ""), f.newClient()
		f.awaitClaims()
		l.writeRounds(1)
		var writer sync.WaitGroup
		writer.Go(func() {
			for ctx := f.within(world.Patience); l.writeAll(ctx, sdk) == nil; {
				f.Sleep(5 * time.Millisecond)
			}
		})
		f.deleteTopic()
		writer.Wait()
		f.expect(0, "topic undelete t --as back")
		records, _ := f.readAll("back")
		f.must(l.compare(records, l.copyAcked()))
	})
}

func TestDrainThatCannotFinishEnds(t *testing.T) {
	inv.Covers(t, "INV-B4", "INV-B10")
	skipIfShort(t)
	for _, cause := range []string{"time", "space", "operator", "purge"} {
		t.Run(cause, func(t *testing.T) {
			cfg := setup{bucket: true, configure: func(c *broker.Config) { c.DeleteGrace = 4 * time.Minute }}
			simulate(t, cfg, func(f *fixture) { f.endStuckDrain(cause) })
		})
	}
}

func (f *fixture) endStuckDrain(cause string) {
	uid := f.createNumbered(10, "")
	f.flush()
	f.sendWithKafka(numbered(10, 20, 2))
	f.expect(0, "group reset t g --to 0@5")
	f.failUploads()
	f.deleteWithin(maxDeletionTime, "keep uploading")
	_, err := f.admin().UndeleteTopic(f.ctx, &v1.UndeleteTopicRequest{Name: topic})
	if connect.CodeOf(err) != connect.CodeUnavailable || f.countSegmentFiles(uid) == 0 {
		f.t.Fatalf("an undelete during the drain got %v, or the replicas are gone", err)
	}
	switch cause {
	case "time":
		f.Sleep(2 * time.Minute)
	case "space":
		f.expectedErrors = []string{"storage", "disk"}
		f.setAllFull(true)
		f.Sleep(50 * time.Second)
		f.setAllFull(false)
	case "operator":
		f.expect(2, "topic undelete t --end-drain", "uid")
		call(f, f.admin().UndeleteTopic, &v1.UndeleteTopicRequest{Name: topic, Uid: uid, EndDrain: true})
	case "purge":
		f.expect(0, "topic purge t --yes --uid "+uid)
	}
	f.Sleep(time.Second)
	if n := f.countSegmentFiles(uid); n > 0 || f.isDraining() {
		f.t.Fatalf("the drain has not ended, and %d replicas remain", n)
	}
	f.Cluster.Bucket.Heal()
	if cause != "purge" {
		f.expect(7, "topic undelete t", "newest records can be missing")
		f.requireNumbered(10)
		f.showGroup("g")
	}
}

func TestUndeleteThatFailsDoesNotEndTheDrain(t *testing.T) {
	inv.Covers(t, "INV-B9")
	simulate(t, oneWithBucket, func(f *fixture) {
		uid := f.createNumbered(10, "")
		f.flush()
		f.sendWithKafka(numbered(10, 20, 2))
		f.failUploads()
		f.deleteWithin(maxDeletionTime, "keep uploading")
		f.expect(0, "topic create t")
		requireRefusal := func(as string, want connect.Code) {
			req := &v1.UndeleteTopicRequest{Name: topic, Uid: uid, As: as, EndDrain: true}
			_, err := f.admin().UndeleteTopic(f.within(world.Patience), req)
			if isDraining := f.isDraining(); connect.CodeOf(err) != want || !isDraining {
				f.t.Fatalf("got %v, and draining: %t; want %v, and a running drain", err, isDraining, want)
			}
		}
		requireRefusal(topic, connect.CodeAlreadyExists)
		f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.Internal500})
		requireRefusal("old", connect.CodeUnavailable)
		f.Cluster.Bucket.Heal()
		f.expect(0, "topic undelete t --as old")
		if records, gaps := f.readAll("old"); len(records) != 20 || len(gaps) > 0 {
			f.t.Errorf("got %d records and the gaps %v, want 20 records and no gap", len(records), gaps)
		}
	})
}

func TestDeletionFreesAFullDiskWithinAMinute(t *testing.T) {
	inv.Covers(t, "INV-B10")
	skipIfShort(t)
	for _, hasHungBucket := range []bool{false, true} {
		t.Run(fmt.Sprint("hung-bucket=", hasHungBucket), func(t *testing.T) {
			simulate(t, setup{bucket: hasHungBucket}, func(f *fixture) {
				f.expectedErrors = []string{"storage", "disk", "bucket"}
				f.createTopic(topic, 2, "")
				uid := call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic}).GetTopic().GetUid()
				f.writeValue(topic, "a value", 10)
				if hasHungBucket {
					f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.HangBefore})
				}
				f.setAllFull(true)
				before, deadline := f.countSegmentFiles(uid), time.Now().Add(time.Minute)
				f.deleteWithin(maxDeletionTime)
				f.Sleep(time.Until(deadline))
				if n := f.countSegmentFiles(uid); n > 0 || before == 0 {
					f.t.Errorf("%d of %d replicas remain", n, before)
				}
			})
		})
	}
}

func TestUndeleteReportsGroupsThatTheDrainDidNotSave(t *testing.T) {
	inv.Covers(t, "INV-B9")
	simulate(t, undeletable, func(f *fixture) {
		f.createNumbered(10, "")
		f.flush()
		f.run("tiering", "pause")
		f.expect(0, "group reset t g --to 0@5")
		f.deleteWithin(time.Second)
		f.until("the drain is given up", func() bool { return !f.isDraining() })
		f.run("tiering", "resume")
		f.expect(7, "topic undelete t", "consumer groups can be missing")
		f.requireNumbered(10)
		f.requireLosses(0)
	})
}

func TestStuckAndAbandonedDrainsAreShown(t *testing.T) {
	cfg := setup{brokers: 1, bucket: true, configure: func(c *broker.Config) { c.DeleteGrace = 6 * time.Minute }}
	simulate(t, cfg, func(f *fixture) {
		findCause := func() string {
			status := call(f, f.admin().GetClusterStatus, &v1.GetClusterStatusRequest{IncludeHealth: true})
			for _, c := range status.GetHealth().GetCauses() {
				if c.GetAlert() == "MalachiDrainStuck" {
					return c.GetText()
				}
			}
			return ""
		}
		f.createNumbered(10, "")
		f.deleteFlushed(topic)
		if out := f.expect(0, "topic list --deleted"); strings.Contains(out, "abandoned") {
			f.t.Errorf("after a complete drain, got:\n%s\nwant it without %q", out, "abandoned")
		}
		f.Client = f.newClient()
		f.createNumbered(10, "")
		f.failUploads()
		f.deleteWithin(maxDeletionTime, "keep uploading")
		f.Sleep(125 * time.Second)
		f.expect(0, "topic list --deleted", "running")
		if got, want := findCause(), "1 deleted topic, starting with t,"; !strings.Contains(got, want) {
			f.t.Errorf("got the cause %q, want one with %q", got, want)
		}
		f.Sleep(time.Minute)
		f.expect(0, "topic list --deleted", "abandoned")
		if got := findCause(); got != "" {
			f.t.Errorf("after the deadline, got the cause %q, want none", got)
		}
	})
}

func TestBucketRecordsTheDeletionOfADrainingTopic(t *testing.T) {
	inv.Covers(t, "INV-B10", "INV-F3")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		uid := f.createNumbered(10, "")
		f.run("tiering", "pause")
		f.deleteWithin(time.Second)
		f.Sleep(time.Second)
		m, err := manifest.DecodeTopic(f.readObject(f.listManifests(uid)[0]))
		f.must(err)
		if m.State != manifest.TopicDeleting || !f.isDraining() {
			f.t.Errorf("the newest manifest has the state %v, or the drain has ended", m.State)
		}
	})
}

func TestDecommissionWaitsForTheOnlyReplicaOfADrainingTopic(t *testing.T) {
	inv.Covers(t, "INV-B8")
	skipIfShort(t)
	simulate(t, setup{brokers: 4, bucket: true, configure: useSmallReserve}, func(f *fixture) {
		f.setReplicas(1)
		f.createNumbered(10, "")
		holder := f.findPrimary(topic)
		f.run("tiering", "pause")
		f.deleteWithin(time.Second)
		for _, b := range without(f.Brokers(), holder) {
			f.addBallast(b, 2*smallReserve) // they accept writes, but a drain would leave them short
		}
		f.setState(holder.ID().String(), "decommissioning")
		f.Sleep(time.Minute)
		if holder.IsRemoved() {
			f.t.Fatal("the broker was removed with records that the bucket lacks")
		}
		f.run("tiering", "resume")
		f.until("the broker is removed", holder.IsRemoved)
		f.expect(0, "topic undelete t")
		f.requireNumbered(10)
	})
}

func TestFlushOverridesATieringDelay(t *testing.T) {
	simulate(t, setup{bucket: true}, func(f *fixture) {
		countObjects := func() int {
			isOther := func(key string) bool { return !strings.HasSuffix(key, ".seg") }
			return len(slices.DeleteFunc(f.listKeys(), isOther))
		}
		f.expect(0, "policy create late --tiering-delay 6h")
		f.createNumbered(10, "late")
		for round := range 2 { // the delay applies again after a flush
			f.roll()
			f.Sleep(10 * time.Second)
			before := countObjects()
			f.expect(0, "tiering flush --timeout 20s")
			if after := countObjects(); before != 2*round || after != before+2 {
				f.t.Fatalf("flush %d found %d objects, and left %d", round, before, after)
			}
			f.Sleep(10 * time.Second)
			f.sendWithKafka(numbered(10+10*round, 20+10*round, 2))
		}
		f.deleteFlushed(topic)
	})
}
