package scenarios

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

const shortGrace = time.Minute

// interruptionStep is the time of one metadata change, if each host has a latency of 10 ms. With
// smaller steps, a series of interrupted undeletes would outlast shortGrace.
const interruptionStep = 40 * time.Millisecond

var undeletable = setup{bucket: true, configure: func(c *broker.Config) { c.DeleteGrace = shortGrace }}

// expect runs a command line, and requires its exit code and parts of its output.
func (f *fixture) expect(code int, line string, parts ...string) string {
	f.t.Helper()
	result := f.RunCommand(f.within(world.Patience), strings.Fields(line)...)
	out := result.Stdout + result.Stderr
	if result.ExitCode != code || slices.ContainsFunc(parts, func(p string) bool { return !strings.Contains(out, p) }) {
		f.t.Fatalf("%s exits with %d, want %d and %q:\n%s", line, result.ExitCode, code, parts, out)
	}
	return out
}

// awaitClaims waits until every broker may write to the topic's bucket, which takes longer after a
// start than a deletion waits.
func (f *fixture) awaitClaims() {
	for _, b := range f.Running() {
		call(f, f.adminOf(b).FlushTopic, &v1.FlushTopicRequest{Topic: topic})
	}
}

// createNumbered creates the topic with two partitions and n records, and returns its UID.
func (f *fixture) createNumbered(n int, policy string) string {
	f.t.Helper()
	created := call(f, f.admin().CreateTopic,
		&v1.CreateTopicRequest{Name: topic, Nonce: fmt.Sprint(f.rng.Uint64()), KafkaPartitions: 2, Policy: policy})
	f.awaitClaims()
	f.sendWithKafka(numbered(0, n, 2))
	return created.GetTopic().GetUid()
}

// deleteUnflushed deletes the topic without a flush, and so without a drain.
func (f *fixture) deleteUnflushed() {
	f.t.Helper()
	call(f, f.admin().DeleteTopic, &v1.DeleteTopicRequest{Name: topic, FlushTimeout: durationpb.New(0)})
	f.Client = f.newClient() // the old one knows the old UID
}

// deleteFlushed deletes a topic, and waits until the metadata has only its tombstone.
func (f *fixture) deleteFlushed(name string) {
	f.t.Helper()
	uid := call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: name}).GetTopic().GetUid()
	if out := f.expect(0, "topic delete --yes "+name, "can be undone until"); strings.Contains(out, "not flushed") {
		f.t.Fatalf("got:\n%s\nwant it without %q", out, "not flushed")
	}
	f.until("the topic is removed", func() bool {
		return slices.ContainsFunc(f.Logs(slog.LevelInfo), func(e world.LogEntry) bool {
			return e.Message == "topic removed" && strings.Contains(e.Details, uid)
		})
	})
	f.Client = f.newClient() // the old one knows the old UID
}

func (f *fixture) readBucket() map[string][]byte {
	objects, err := f.Cluster.Bucket.Objects(f.ctx)
	f.must(err)
	return objects
}

func (f *fixture) listKeys() (keys []string) {
	f.must(objectstore.Each(f.ctx, f.Cluster.Bucket, "", func(o objectstore.Info) error {
		keys = append(keys, o.Key)
		return nil
	}))
	return keys
}

func (f *fixture) clusterID() storage.ClusterID {
	for _, key := range f.listKeys() {
		if id, err := storage.ParseClusterID(strings.Split(key, "/")[0]); err == nil {
			return id
		}
	}
	f.t.Fatal("the bucket is empty")
	return storage.ClusterID{}
}

// listManifests returns the keys of a topic's manifests, newest first.
func (f *fixture) listManifests(uid string) (keys []string) {
	cluster := f.clusterID()
	for _, key := range slices.Backward(f.listKeys()) {
		if ref, err := manifest.ParseKey(cluster, key); err == nil && !ref.Groups && ref.Topic.String() == uid {
			keys = append(keys, key)
		}
	}
	return keys
}

func (f *fixture) sweepAfterGrace() {
	f.Sleep(shortGrace)
	f.run("sweep")
}

// showGroup returns a native group's cursor, or the offsets of a Kafka group.
func (f *fixture) showGroup(name string) string {
	f.t.Helper()
	g := call(f, f.Client.Groups().DescribeGroup, &v1.DescribeGroupRequest{Topic: topic, Group: name})
	if !g.GetKafka() {
		return g.GetCursor()
	}
	var all []string
	for _, p := range g.GetPositions() {
		all = append(all, fmt.Sprintf("%d@%d", p.GetKafkaPartition(), p.GetKafkaOffset()))
	}
	return strings.Join(all, ",")
}

func (f *fixture) deleteWithKafka(names ...string) {
	f.t.Helper()
	res := ask[*kmsg.DeleteTopicsResponse](f, f.Running()[0], &kmsg.DeleteTopicsRequest{TopicNames: names})
	for i, name := range names {
		if got := res.Topics[i]; got.ErrorCode != 0 || *got.Topic != name {
			f.t.Fatalf("the deletion of %s: %+v", name, got)
		}
	}
}

func TestUndeleteReturnsRecordsAndGroups(t *testing.T) {
	inv.Covers(t, "INV-B4")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		uid := f.createNumbered(300, "")
		f.expect(0, "group reset t kafka --to 0@5,1@7")
		f.expect(0, "group reset t native --to latest")
		began := time.Now()
		f.deleteWithKafka(topic)
		f.t.Logf("the deletion took %v of simulated time", time.Since(began))
		f.expect(0, "topic list --deleted", uid)
		f.expect(3, "topic undelete other", "no such deletion", "topic list --deleted")
		f.expect(0, "topic undelete t", "2 consumer groups")
		f.requireNumbered(300)
		f.requireLosses(0)
		if got, want := f.showGroup("kafka"), "0@5,1@7"; got != want {
			f.t.Fatalf("the group is at %s, want %s", got, want)
		}
		f.expect(0, "group describe t native", "no records are waiting")

		f.sendWithKafka(numbered(300, 400, 2))
		f.deleteFlushed(topic)
		f.expect(0, "topic undelete t", "2 consumer groups")
		f.requireNumbered(400)
	})
}

// The deletion races with writers, and then all brokers lose power.
func TestUndeleteReturnsWhatWasAcknowledgedBeforeTheDeletion(t *testing.T) {
	inv.Covers(t, "INV-B4")
	skipIfShort(t)
	simulate(t, setup{bucket: true}, func(f *fixture) {
		l, sdk := f.newLedger(topic, 2, ""), f.newClient()
		f.awaitClaims()
		l.writeRounds(2)
		f.setRanges(topic, 4)
		ctx, stop := context.WithCancel(f.ctx)
		defer stop()
		var writer sync.WaitGroup
		writer.Go(func() {
			for ctx.Err() == nil && l.writeAll(ctx, sdk) == nil {
				f.Sleep(20 * time.Millisecond)
			}
		})
		f.Sleep(time.Duration(f.rng.IntN(500)) * time.Millisecond)
		acked := l.copyAcked()
		if res := call(f, f.admin().DeleteTopic, &v1.DeleteTopicRequest{Name: topic}); !res.GetFlushed() {
			f.t.Fatalf("got %+v, want Flushed", res)
		}
		stop()
		writer.Wait()
		f.Sleep(time.Duration(f.rng.IntN(100)) * time.Millisecond)
		f.PowerLoss(f.Brokers()...)
		f.start(f.Brokers()...)
		call(f, f.admin().UndeleteTopic, &v1.UndeleteTopicRequest{Name: topic, As: "back"})
		records, _ := f.readAll("back")
		f.must(l.compare(records, acked))
	})
}

func TestTopicOutlivesAFailureDuringTheFlushOfItsDeletion(t *testing.T) {
	skipIfShort(t)
	simulate(t, undeletable, func(f *fixture) {
		f.createNumbered(10, "")
		// The claims stay readable, or the second deletion would skip its flush.
		f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.HangBefore, Prefix: tiering.SegmentPrefix(f.clusterID())})
		b := f.Brokers()[0]
		for i, killsBroker := range []bool{false, true} {
			ctx, cancel := context.WithCancel(f.ctx)
			var deletion sync.WaitGroup
			deletion.Go(func() { _, _ = f.adminOf(b).DeleteTopic(ctx, &v1.DeleteTopicRequest{Name: topic}) })
			f.Sleep(time.Second)
			if killsBroker {
				f.Kill(b)
				f.start(b)
			}
			cancel()
			deletion.Wait()
			f.Sleep(10 * time.Second)
			f.expect(0, "topic describe t")
			f.sendWithKafka(numbered(10+10*i, 20+10*i, 2))
		}
		f.Cluster.Bucket.Heal()
		f.requireNumbered(30)
	})
}

func TestDeletionDoesNotWaitForAHungBucket(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createNumbered(10, "")
		f.flush()
		var others []string
		for i := range 70 { // more than are deleted at a time
			others = append(others, fmt.Sprint("other", i))
			f.createTopic(others[i], 1, "")
		}
		f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.HangBefore})
		f.sendWithKafka(numbered(10, 20, 2))
		for _, remove := range []func(){
			func() { f.expect(0, "topic delete t --yes", "did not finish in time") },
			func() { f.deleteWithKafka(others...) },
		} {
			began := time.Now()
			remove()
			took := time.Since(began)
			f.t.Logf("the deletion took %v of simulated time", took)
			if took > maxDeletionTime {
				f.t.Fail()
			}
		}
		f.Cluster.Bucket.Heal()
		f.expect(0, "topic undelete t")
		f.requireNumbered(20)
		f.expect(0, "topic undelete "+others[len(others)-1]) // its request had no time left for a flush

		listed, page := 0, &v1.PageRequest{PageSize: 30}
		for more := true; more; more = page.PageToken != "" {
			res := call(f, f.admin().ListDeletedTopics, &v1.ListDeletedTopicsRequest{Page: page, Prefix: "other"})
			listed += len(res.GetTopics())
			page.PageToken = res.GetNextPageToken()
		}
		if listed != len(others) {
			f.t.Errorf("%d of %d deletions are listed", listed, len(others))
		}
	})
}

func TestDeletionWorksOnFullAndFailedDisks(t *testing.T) {
	skipIfShort(t)
	for name, breakDisk := range map[string]func(*world.Broker){
		"full":   func(b *world.Broker) { b.Data.SetFull(true) },
		"failed": func(b *world.Broker) { b.SetDiskFailing(true) },
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, undeletable, func(f *fixture) {
				f.expectedErrors = []string{"storage", "disk"}
				f.createNumbered(10, "")
				for _, b := range f.Brokers() {
					breakDisk(b)
				}
				f.deleteWithin(maxDeletionTime)
				f.expect(3, "topic describe t")
			})
		})
	}
}

func TestDeletionSaysWhyItDidNotFlush(t *testing.T) {
	simulate(t, undeletable, func(f *fixture) {
		f.expect(0, "policy create local --tiering off")
		for i, c := range []struct{ policy, flags, want string }{
			{"local", "", "not tiered"}, {"", "--now", "left no time"},
		} {
			f.createTopic(fmt.Sprint("t", i), 1, c.policy)
			f.expect(0, fmt.Sprintf("topic delete t%d --yes %s", i, c.flags), c.want)
		}
		f.expect(5, "topic undelete t0", "it was not tiered, so")
		if out := f.expect(0, "topic list --deleted", "\nt1 "); strings.Contains(out, "\nt0 ") {
			f.t.Errorf("got:\n%s\nwant it without %q", out, "\nt0 ")
		}
		f.createNumbered(10, "")
		found := call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic}).GetTopic()
		f.expect(0, fmt.Sprint("topic delete t --yes --expect-version ", found.GetMetaVersion()), "expected version")
		f.run("tiering", "pause")
		f.createTopic(topic, 1, "")
		f.expect(0, "topic delete t --yes", "tiering is paused")
		f.expect(5, "topic undelete t", "tiering is paused")
	})
}

// A former bucket that hangs makes the undelete take until after the deadline.
func TestUndeleteIsRefusedOnceASweepCouldOvertakeIt(t *testing.T) {
	inv.Covers(t, "INV-B4")
	skipIfShort(t)
	simulate(t, undeletable, func(f *fixture) {
		other := f.World.Bucket("other")
		f.expect(0, "policy create other --tiering-bucket "+other.URL)
		f.createTopic("other", 1, "other")
		uid := f.createNumbered(10, "")
		f.deleteFlushed(topic)
		listed := call(f, f.admin().ListDeletedTopics, &v1.ListDeletedTopicsRequest{}).GetTopics()[0]
		f.Sleep(time.Until(listed.GetDeleteTime().AsTime().Add(shortGrace*9/10 - 19*time.Second)))
		other.Inject(memstore.Fault{Kind: memstore.HangBefore})
		f.expect(5, "topic undelete t", "could be undone only until")
		other.Heal()
		if out := f.expect(0, "topic list --deleted"); strings.Contains(out, uid) {
			f.t.Errorf("got:\n%s\nwant it without %q", out, uid)
		}
	})
}

// Each damage leaves a manifest from before a trim as the newest readable one.
func TestUndeleteNeverUndoesATrim(t *testing.T) {
	inv.Covers(t, "INV-B4")
	skipIfShort(t)
	simulate(t, setup{bucket: true}, func(f *fixture) {
		for _, damage := range []string{"missed", "corrupt", "missed after a corrupt one", "none"} {
			uid := f.createNumbered(10, "")
			f.flush()
			before := len(f.listManifests(uid))
			f.expect(0, "topic trim t --all --yes")
			f.Sleep(5 * time.Second)
			f.deleteFlushed(topic)
			if damage == "none" {
				break
			}
			keys := f.listManifests(uid)
			for i, key := range keys[:len(keys)-before] {
				if damage == "missed" || (damage != "corrupt" && i == 0) {
					f.must(f.Cluster.Bucket.Delete(f.ctx, []string{key})[0])
				} else if !f.Cluster.Bucket.Damage(key, 30) {
					f.t.Fatal(errNoFault)
				}
			}
			f.expect(5, "topic undelete t", "could return trimmed or erased records")
			f.run("sweep") // it makes a tombstone of the older manifest
			f.expect(5, "topic undelete t", "could return trimmed or erased records")
		}
		f.expect(0, "topic undelete t")
		f.requireNumbered(0)
	})
}

func TestUndeleteIsRefusedIfARecoveryHasMissedTheDeletion(t *testing.T) {
	inv.Covers(t, "INV-B4")
	skipIfShort(t)
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createNumbered(10, "")
		f.flush()
		f.awaitSettled()
		stale := f.Brokers()[2]
		stale.Stop()
		f.Sleep(10 * time.Second)
		f.expect(0, "topic trim t --all --yes")
		f.deleteTopic()
		call(f, f.admin().FlushMetadata, &v1.FlushMetadataRequest{})
		f.Kill(f.Running()...)
		f.runRecover(stale, "--yes", true, "will be deleted here too")
		f.start(stale)
		f.expect(5, "topic undelete t", "a cluster recovery has lost its last state")
	})
}

func TestInterruptedUndeleteIsFinishedByTheNext(t *testing.T) {
	inv.Covers(t, "INV-B4")
	skipIfShort(t)
	simulate(t, undeletable, func(f *fixture) {
		uid, err := storage.ParseTopicUID(f.createNumbered(100, ""))
		f.must(err)
		f.expect(0, "group reset t g --to 0@5")
		f.deleteFlushed(topic)
		// Each call gets further, and the last one leaves out only the adoption.
		api := f.adminOf(f.Brokers()[0])
		for _, b := range f.Brokers() {
			b.Host.SetLatency(10 * time.Millisecond)
		}
		for limit := 10 * time.Millisecond; limit < 2*time.Second; limit += interruptionStep {
			if _, err := api.UndeleteTopic(f.within(limit), &v1.UndeleteTopicRequest{Name: topic}); err == nil {
				break
			}
			f.Sleep(300 * time.Millisecond)
		}
		f.sweepAfterGrace() // the objects are borrowed
		f.expect(5, "topic undelete t --as second", "already undeleted as t")
		f.expect(0, "topic undelete t", "already undeleted as t")
		f.run("sweep")
		for _, key := range f.listKeys() {
			if strings.HasPrefix(key, tiering.TopicPrefix(f.clusterID(), uid)) {
				f.t.Errorf("%s remains", key)
			}
		}
		if f.hasLogged(nil, discardedImport) {
			f.t.Error("an undelete has not replaced the import of the previous one")
		}
		f.requireNumbered(100)
		f.showGroup("g")
	})
}

func TestUndeleteNeverMergesTopicsOfOneName(t *testing.T) {
	inv.Covers(t, "INV-B4")
	simulate(t, undeletable, func(f *fixture) {
		first := f.createNumbered(20, "")
		f.deleteFlushed(topic)
		f.createNumbered(5, "")
		f.expect(5, "topic undelete t", "--as", "--uid "+first)
		if out := f.expect(0, "topic undelete t --as old"); strings.Contains(out, "moved up") {
			f.t.Errorf("got:\n%s\nwant it without %q", out, "moved up")
		}
		f.expect(0, "topic list --deleted", "old")
		f.requireNumbered(5)
		f.expect(0, "topic trim old --all --yes")
		f.deleteFlushed("old")
		f.expect(5, "topic undelete t --as again", "it was undeleted before, as old")
		f.deleteFlushed(topic)
		f.expect(0, "topic undelete t --uid "+first, "undeleted before", "erasures in later topics")
		f.requireNumbered(20)
	})
}

// The new policy has another bucket than the one with the records and groups.
func TestUndeleteWaitsForItsDeletedPolicy(t *testing.T) {
	simulate(t, undeletable, func(f *fixture) {
		f.expect(0, "policy create p --tiering-bucket "+f.World.Bucket("other").URL)
		f.createNumbered(20, "p")
		f.expect(0, "group reset t g --to 0@5")
		f.deleteFlushed(topic)
		call(f, f.admin().DeletePolicy, &v1.DeletePolicyRequest{Name: "p"})
		f.expect(5, "topic undelete t", "malachi policy create p")
		f.expect(0, "policy create p")
		f.expect(0, "topic undelete t", "1 consumer group")
		f.requireNumbered(20)
	})
}

func TestErasureInAnUndeletedTopicWaitsForTheOldObjects(t *testing.T) {
	inv.Covers(t, "INV-B4", "INV-K4")
	skipIfShort(t)
	for _, when := range []string{"complete", "pending", "later"} {
		t.Run(when, func(t *testing.T) {
			simulate(t, undeletable, func(f *fixture) { f.eraseAroundUndelete(when) })
		})
	}
}

func (f *fixture) eraseAroundUndelete(when string) {
	const secret = "a value that must go"
	f.createTopic(topic, 1, "")
	f.must(f.Client.Produce(f.ctx, topic,
		client.Record{Key: []byte("gone"), Value: []byte(secret)}, client.Record{Key: []byte("kept")}))
	f.flush()
	getState := func() v1.Erasure_State { return f.getCompaction().GetErasures()[0].GetState() }
	erase := func() { call(f, f.Client.Compaction().EraseKey, &v1.EraseKeyRequest{Topic: topic, Key: text("gone")}) }
	switch when {
	case "complete":
		f.expect(0, "topic erase t --key gone --yes --wait")
	case "pending":
		erase()
		if getState() != v1.Erasure_REWRITING {
			f.t.Fatal(errNoFault)
		}
	}
	f.expect(0, "topic delete t --yes --now")
	call(f, f.admin().UndeleteTopic, &v1.UndeleteTopicRequest{Name: topic})
	f.expect(7, "topic undelete t")
	f.Client = f.newClient()
	if when == "later" {
		erase()
	}
	if when != "complete" {
		f.until("the erasure waits or ends", func() bool {
			return getState() == v1.Erasure_COMPLETE ||
				strings.Contains(f.getCompaction().GetWaitsFor(), "deleted copy")
		})
		if getState() != v1.Erasure_PURGING {
			f.t.Fatalf("the erasure is %v before the sweep", getState())
		}
		f.sweepAfterGrace()
		f.until("the erasure is complete", func() bool { return getState() == v1.Erasure_COMPLETE })
	}
	found := searchFiles(maps.All(f.readBucket()), secret)
	for _, b := range f.Brokers() {
		found = append(found, searchFiles(b.Data.Files(), secret)...)
	}
	if records, _ := f.readAll(topic); len(found) > 0 || len(records) == 0 || string(records[0].Key) != "kept" {
		f.t.Errorf("the value is in %v, and the topic has %v", found, records)
	}
}

func TestPrintedCommandUndoesAChangeOfAGroup(t *testing.T) {
	simulate(t, undeletable, func(f *fixture) {
		f.createNumbered(100, "")
		f.expect(0, "group reset t native --to latest", "run: malachi group delete t native\n")
		f.expect(0, "group reset t kafka --to 0@5,1@7")
		f.expect(0, "group reset t partial --to 1@7")
		for _, name := range []string{"native", "kafka", "partial"} {
			want := f.showGroup(name)
			for _, change := range []string{"reset --to earliest", "reset --to 0@9", "delete"} {
				_, undo, _ := strings.Cut(f.expect(0, "group "+change+" t "+name), "to undo this, run: ")
				undo, _, _ = strings.Cut(undo, "\n")
				if undo == "" || !f.hasLogged(nil, undo) {
					f.t.Fatalf("%s of %s: %q is not in the log", change, name, undo)
				}
				for line := range strings.SplitSeq(undo, " && ") {
					f.expect(0, strings.TrimPrefix(line, "malachi "))
				}
				if got := f.showGroup(name); got != want {
					f.t.Errorf("after %s and %s, the group is at %s, want %s", change, undo, got, want)
				}
			}
		}
		for _, bad := range []string{"1@1,0@1", "0@1,0@2", "0@1,", "0@1,9@1"} {
			f.expect(2, "group reset t kafka --to "+bad)
		}
		if out := f.expect(0, "group reset t kafka --to earliest --dry-run"); strings.Contains(out, "undo") {
			f.t.Errorf("got:\n%s\nwant it without %q", out, "undo")
		}
	})
}
