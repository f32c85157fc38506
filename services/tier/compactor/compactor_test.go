package compactor_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// expect checks the topic against its twin, and its keys as write takes them.
func (f *fixture) expect(keys ...string) {
	f.T.Helper()
	var got []string
	for _, r := range f.check() {
		got = append(got, map[bool]string{true: "-"}[r.tombstone]+r.key)
	}
	if !slices.Equal(got, keys) {
		f.T.Fatalf("the topic has %q, want %q", got, keys)
	}
}

func (f *fixture) expectActivity(text string) {
	f.T.Helper()
	got, err := f.service().ReadActivity(f.T.Context(), f.topic())
	if err != nil || !strings.Contains(got.GetWaiting()+got.GetError(), text) {
		f.T.Fatalf("the activity is %v, %v; want %q", got, err, text)
	}
}

// blockUploads fails the uploads of the segment that begins at an offset of a range.
func (f *fixture) blockUploads(r *metadata.Range, base storage.Offset) {
	seg := r.SegmentAt(base)
	f.Do(func() {
		for _, b := range f.Brokers {
			delete(b.Disk, seg.ID)
		}
	})
}

func TestPassKeepsTheLastRecordOfEachKey(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(t *testing.T, f *fixture) {
		f.StartAll()
		f.write("a", "a", "b", "", "c", "b")
		f.write("-c", "d", "d")
		behind := &consumer{}
		_, err := behind.fetch(f.Brokers[BrokerA], 2)
		f.must(err)
		f.compact()
		f.expect("a", "", "b", "-c", "d")
		f.checkConsumer(f.drain(behind))
		if len(behind.records) != 6 || len(behind.gaps) > 0 {
			t.Fatalf("an earlier cursor reads %+v", behind)
		}
		// The producer table must have moved to a later segment.
		if all := f.topic().Ranges()[0].Sealed; len(all) != 2 || all[0].Compacted().Records != 5 {
			t.Fatalf("the range has %d segments", len(all))
		}
	})
}

func TestRepeatedRequestsWaitOnlyForNewRecords(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.CountsControls = true
		f.write("a", "a")
		f.blockUploads(f.topic().Ranges()[0], 0) // so that the request stays pending
		f.StartAll()
		request := func(want storage.Offset) {
			t.Helper()
			f.must(f.service().RequestPass(t.Context(), name))
			if got := f.topic().Ranges()[0].Compaction.Wanted; got != want {
				t.Fatalf("the request ends at offset %d, want %d", got, want)
			}
		}
		request(2)
		_, err := f.Checkpoint(t.Context(), f.topic(), f.topic().Ranges()[0])
		f.must(err)
		request(2)
		f.write("b")
		request(4)
	})
}

func TestPassStartsWhenTheNewBytesMatchTheCompactedOnes(t *testing.T) {
	bubble(t, func(_ *testing.T, f *fixture) {
		f.Ahead = -25 * time.Hour
		f.write("a", "a", "b", "c", "d", "e")
		f.StartAll()
		Pass(2 * time.Minute)
		f.expect("a", "b", "c", "d", "e")
		f.write("a")
		Pass(15 * time.Minute)
		f.expect("a", "b", "c", "d", "e", "a")
		f.write("b", "c", "d", "b", "c", "d")
		f.Ahead = 0
		f.write("e", "e") // too young
		Pass(2 * time.Minute)
		f.expect("e", "a", "b", "c", "d", "e", "e")
	})
}

func TestPassWaitsForTheUploadsOfAllAncestors(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(t *testing.T, f *fixture) {
		f.Ahead = -25 * time.Hour
		f.write("a")
		f.write("a")
		f.blockUploads(f.topic().Ranges()[0], 1)
		f.reshape(f.topic().Owners()...)
		f.reshape(f.topic().Owners()...) // the parents of the next records are empty
		f.write("a", "-a")
		f.StartAll()
		f.must(f.service().RequestPass(t.Context(), name))
		Pass(30 * time.Minute)
		f.expect("a", "a", "a", "-a")
		f.expectActivity("is not uploaded yet")
		if f.service().Counters.Failures.Load() > 0 {
			t.Fatal("a pass has tried to use records that are not uploaded")
		}
	})
}

func TestFullKeyMapTakesSeveralPasses(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(t *testing.T, f *fixture) {
		f.Compact.MaxKeys = 1 // room for 7
		keys := strings.Split("abcdefghijklmnopqrst", "")
		f.write(slices.Concat(keys, keys)...)
		f.StartAll()
		f.compact()
		f.expect(keys...)
		if f.service().Counters.Passes.Load() != 6 {
			t.Fatalf("%d passes", f.service().Counters.Passes.Load())
		}
	})
}

func TestReplacedObjectsWaitForTheGracePeriodAndTheManifest(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(t *testing.T, f *fixture) {
		f.Grace = 5 * time.Minute
		f.write("a", "b", "a")
		f.StartAll()
		Pass(10 * time.Minute)
		old := f.KeyOf(f.topic().Ranges()[0].Sealed[0])
		f.compact()
		f.MustSweep()
		if f.Object(old) == nil {
			t.Fatal("an object was deleted within its grace period")
		}
		f.write("b")
		f.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: f.Cluster.String() + "/m1/"})
		f.compact()
		Pass(20 * time.Minute)
		f.KillAll()
		f.restoreWith(func() { f.StartAll() })
		f.check()
	})
}

func TestStalePolicyCompactsNothing(t *testing.T) {
	inv.Covers(t, "INV-C15")
	bubble(t, func(_ *testing.T, f *fixture) {
		f.Ahead, f.Policy.Compaction, f.Policy.LocalAge.On = -25*time.Hour, false, false
		f.write("a", "a")
		f.StartAll()
		Pass(3 * time.Minute)
		f.Do(func() { f.Policy.Compaction, f.CatchUp = true, func() { f.Policy.Compaction = false } })
		Pass(2 * time.Minute)
		f.expect("a", "a")
	})
}

func TestSupersededPassChangesNothing(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(t *testing.T, f *fixture) {
		var steps []*metadata.Compact
		f.LoseResponse = func(cmd metadata.Command) bool {
			if c, ok := cmd.(*metadata.Compact); ok {
				steps = append(steps, c)
			}
			return false
		}
		f.Compact.SegmentBytes = 1
		f.StartAll()
		f.write("a", "a", "b")
		f.compact()
		f.write("a")
		f.compact()
		f.KillAll()
		version := f.topic().MetaVersion
		for _, c := range steps {
			if _, request := c.Step.(metadata.RequestPass); request {
				continue
			}
			if _, err := f.Apply(c); f.topic().MetaVersion != version {
				t.Fatalf("a delayed %T was applied again: %v", c.Step, err)
			}
		}
	})
}

func TestSlowConsumerLearnsOfRemovedTombstones(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(t *testing.T, f *fixture) {
		f.expires, f.Policy.TombstoneRetention = true, tiering.Max(10*time.Minute)
		f.StartAll()
		f.write("a", "b")
		slow := f.drain(&consumer{})
		f.write("-a", "c")
		before := f.View()
		f.compact()
		f.expect("b", "-a", "c")
		// This one begins after the pass, and must not get the value from a stale broker.
		start, err := f.Brokers[BrokerA].Fetcher().
			GetCursor(t.Context(), &v1.GetCursorRequest{Topic: name, Start: Earliest()})
		f.must(err)
		late := &consumer{cursor: start.GetCursor()}
		f.Do(func() { f.Brokers[BrokerB].Stale = before })
		_, err = late.fetch(f.Brokers[BrokerB], 1)
		f.must(err)
		Pass(12 * time.Minute)
		f.expect("b", "c")
		for c, want := range map[*consumer]bool{slow: true, late: false} {
			at, err := frontier.Parse(c.cursor, f.uid)
			f.must(err)
			if (metadata.Lineage{Topic: f.topic()}).MayMissDelete(&at) != want {
				t.Errorf("resetting a group to %+v must be refused: %v", at, want)
			}
		}
		f.checkConsumer(f.drain(late))
		if len(late.gaps) > 0 {
			t.Errorf("a consumer that never saw the value has the gaps %v", late.gaps)
		}
		f.drain(slow)
		if !slices.Equal(slow.gaps, []v1.Gap_Kind{v1.Gap_COMPACTED}) {
			t.Errorf("a consumer that missed a tombstone has the gaps %v", slow.gaps)
		}
	})
}

func TestConsumerGroupHoldsTombstonesBack(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(_ *testing.T, f *fixture) {
		moveGroup := func(o storage.Offset) {
			at := []frontier.Position{{Range: f.topic().Ranges()[0].ID, Offset: o}}
			f.MustApply(&metadata.ChangeGroups{Changes: []metadata.GroupChange{
				{TopicName: name, Topic: f.uid, Group: "g", Change: group.Change{Kind: group.Reset, Start: at}},
			}})
		}
		f.expires, f.Policy.TombstoneRetention = true, tiering.Max(time.Minute)
		f.StartAll()
		f.write("a", "-a", "b")
		moveGroup(1)
		f.compact()
		Pass(5 * time.Minute)
		f.expect("-a", "b")
		moveGroup(2)
		Pass(time.Minute)
		f.expect("b")
	})
}

func TestCompactedSegmentsExpireWithTheirRecords(t *testing.T) {
	bubble(t, func(_ *testing.T, f *fixture) {
		f.Policy.RetentionAge = tiering.Max(8 * time.Hour)
		f.Ahead = 10*time.Minute - 8*time.Hour
		f.write("old", "a")
		f.Ahead = 0
		f.write("a", "a")
		f.StartAll()
		f.compact()
		f.expect("old", "a")
		Pass(61 * time.Minute) // a long history expires once an hour
		f.expect("a")
	})
}

func TestReclaimRefusesABucketWithUnknownCompactedSegments(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(t *testing.T, f *fixture) {
		f.Ahead = -2 * time.Hour
		f.write("a", "a")
		f.StartAll()
		f.Await("uploaded", f.Tiered)
		before := f.View()
		f.compact()
		Pass(3 * time.Minute)
		f.KillAll()
		f.recoverFrom(before, storage.ErrUnavailable)
		f.StartAll()
		s := f.Brokers[BrokerA].Service
		b, err := s.Buckets.Get(t.Context(), "mem:/")
		f.must(err)
		if err := s.Manifests.CheckMerged(t.Context(), b); !errors.Is(err, storage.ErrConflict) {
			t.Fatalf("got %v, want a conflict", err)
		}
	})
}

func TestErasureRemovesOnlyEarlierRecordsOfItsKey(t *testing.T) {
	inv.Covers(t, "INV-K4")
	bubble(t, func(t *testing.T, f *fixture) {
		f.shrinks, f.Policy.Compaction, f.Policy.Delay = false, false, 24*time.Hour
		f.StartAll()
		f.write("b", "b")
		f.write("a", "b")
		f.reshape(f.topic().Owners()...)
		f.write("a")
		f.reshape(f.topic().Owners()...)
		f.erase("a")
		f.write("a")
		f.awaitRequests()
		f.expect("b", "b", "b", "-a", "a")
		if e := f.findErasure(1); e.Key != (compaction.KeyDigest{}) || e.KeptObjects != 0 {
			t.Errorf("the erasure is %+v", e)
		}
		if f.topic().Ranges()[0].Sealed[0].Compacted() != nil {
			t.Error("a segment without the key was rewritten")
		}
	})
}

func TestErasureWaitsForEveryCopy(t *testing.T) {
	inv.Covers(t, "INV-K4")
	bubble(t, func(_ *testing.T, f *fixture) {
		f.StartAll()
		f.write("a")
		f.write("a", "b")
		Pass(time.Minute)
		f.MustApply(&metadata.AdvanceStart{ // its object is within the grace period
			TopicName: name, Topic: f.uid, Range: f.topic().Ranges()[0].ID, Start: 1,
			Time: storage.Time(time.Now().UnixNano()),
		})
		f.Brokers[BrokerC].Kill()
		f.Store.Inject(memstore.Fault{Kind: memstore.DeleteNothing, Op: memstore.Delete})
		f.erase("a")
		Pass(5 * time.Minute)
		f.expect("b", "-a")
		f.expectActivity("cannot delete")
		f.Store.Heal()
		Pass(5 * time.Minute)
		f.expect("b", "-a")
		f.expectActivity(fmt.Sprint("broker ", BrokerC, " is offline"))
		f.Brokers[BrokerC].Copying = []storage.SegmentID{f.twin[1].segment}
		f.Brokers[BrokerC].Start()
		Pass(10 * time.Minute)
		f.expectActivity("still copying")
		f.Do(func() { f.Brokers[BrokerC].Copying = nil })
		f.awaitRequests()
		f.expect("b", "-a")
		for _, b := range f.Brokers {
			if n := b.Scrubs.Load(); n != 1 {
				f.T.Errorf("broker %s has scrubbed its journal %d times", b.ID, n)
			}
		}
	})
}

func TestFailureEndsWhenTheOfflineBrokerReturns(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.StartAll()
		f.write("a", "b")
		f.Brokers[BrokerC].Kill()
		f.erase("a")
		Pass(30 * time.Minute) // the backoff reaches its limit
		f.expectActivity(fmt.Sprint("broker ", BrokerC, " is offline"))
		f.Brokers[BrokerC].Start()
		Pass(10 * time.Second)
		if b := f.service().Stats().Backlog; b.GetFailingTopics() != 0 || b.GetErasureTopic() != "" {
			t.Errorf("after the broker's return: %v", b)
		}
	})
}

func TestFailureEndsWithTheOutageOfTheBucket(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.write("a", "a")
		f.StartAll()
		f.Await("uploaded", f.Tiered)
		f.Store.Inject(memstore.Fault{Kind: memstore.Denied403})
		f.must(f.service().RequestPass(t.Context(), name))
		Pass(30 * time.Minute) // the backoff reaches its limit
		for failures := f.service().Counters.Failures.Load(); f.service().Counters.Failures.Load() == failures; {
			Pass(time.Second)
		}
		f.Store.Heal()
		Pass(2 * time.Minute)
		if b := f.service().Stats().Backlog; b.GetFailingTopics() != 0 {
			t.Errorf("after the outage: %v", b)
		}
		for id, b := range f.Brokers { // all have tried the upload, and only one has made it
			if failing := b.Service.Status().Buckets[0].Failing; strings.Contains(failing, "upload") {
				t.Errorf("broker %s still reports: %s", id, failing)
			}
		}
	})
}

func TestErasureWaitsForTheWritesOfAFormerCoordinator(t *testing.T) {
	inv.Covers(t, "INV-K4")
	bubble(t, func(t *testing.T, f *fixture) {
		var stall atomic.Bool
		f.Hang = func(_, op string) {
			if op == "put" && stall.Swap(false) {
				<-time.After(10 * time.Minute)
			}
		}
		f.Ahead = -2 * time.Hour
		f.write("a", "b", "b")
		f.StartAll()
		Pass(5 * time.Minute)
		stall.Store(true)
		f.must(f.service().RequestPass(t.Context(), name))
		f.Await("a pass is writing", func() bool { return !stall.Load() })
		f.Do(func() { f.Coordinator = BrokerB })
		f.erase("a")
		f.awaitRequests()
		Pass(10 * time.Minute)
		f.expect("b", "-a")
	})
}

// An isolated broker has no clocks to compare, and its clients must go to another one.
func TestUntrustedClockIsNotAFinalError(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.Clock = "no other broker's clock is available for comparison"
		f.StartAll()
		_, erasing := f.service().CheckErasable(t.Context(), name, f.uid)
		_, sweeping := f.Brokers[BrokerA].Service.Sweep.SweepBuckets(t.Context(), false)
		for _, err := range []error{erasing, sweeping, f.service().RequestPass(t.Context(), name)} {
			if !errors.Is(err, storage.ErrUnavailable) || !strings.Contains(err.Error(), f.Clock) {
				t.Errorf("got %v", err)
			}
		}
	})
}

func TestRequestsAreRefusedWithTheirRemedy(t *testing.T) {
	for remedy, breakIt := range map[string]func(*fixture){
		"--tiering on":   func(f *fixture) { f.Policy.Tiering = false },
		"tiering resume": func(f *fixture) { f.Root.TieringPaused = true },
	} {
		t.Run(remedy, func(t *testing.T) {
			bubble(t, func(t *testing.T, f *fixture) {
				breakIt(f)
				f.StartAll()
				_, erasing := f.service().CheckErasable(t.Context(), name, f.uid)
				for _, err := range []error{erasing, f.service().RequestPass(t.Context(), name)} {
					if !errors.Is(err, storage.ErrConflict) || !strings.Contains(err.Error(), remedy) {
						t.Errorf("got %v", err)
					}
				}
			})
		})
	}
}

// firstPassKey returns the key under which the first pass stores a range's first segment.
func (f *fixture) firstPassKey(r *metadata.Range) string {
	return tiering.Name{Segment: storage.SegmentID{Range: r.ID}, Attempt: compaction.FirstAttempt + 1}.Key(f.Cluster)
}

func TestInterruptedPassResurrectsNothing(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(_ *testing.T, f *fixture) {
		f.expires, f.Policy.TombstoneRetention = true, tiering.Max(time.Second)
		f.write("a", "b")
		f.reshape(f.topic().Owners()...)
		f.write("-a")
		f.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Prefix: f.firstPassKey(f.topic().Ranges()[0])})
		f.StartAll()
		f.compact()
		Pass(2 * time.Minute)
		f.expect("b")
	})
}

func TestUnreadableObjectReplacesNothing(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(_ *testing.T, f *fixture) {
		f.write("a", "a")
		key := f.firstPassKey(f.topic().Ranges()[0])
		f.Store.Inject(memstore.Fault{Kind: memstore.Archived, Op: memstore.Get, Prefix: key})
		f.StartAll()
		f.compact()
		f.expect("a")
	})
}

func TestSweepSparesTheObjectsOfARunningPass(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(t *testing.T, f *fixture) {
		f.write("a")
		object := metadata.Name{Segment: f.topic().Ranges()[0].Last().ID, Attempt: compaction.FirstAttempt}
		for pass := object.Attempt; pass <= object.Attempt+1; pass++ {
			f.MustApply(&metadata.Compact{TopicName: name, Topic: f.uid, Step: metadata.BeginPass{Pass: pass}})
			if why, _ := f.ObsoleteReason(object); (why == "") != (pass == object.Attempt) {
				t.Errorf("during pass %d, the reason to delete is %q", pass, why)
			}
		}
	})
}

func TestErasureReportsABucketThatItCannotSearch(t *testing.T) {
	inv.Covers(t, "INV-K4")
	bubble(t, func(t *testing.T, f *fixture) {
		other := memstore.New(memstore.Config{})
		f.Others, f.Buckets = map[string]*memstore.Store{"mem:/other": other}, map[string]string{"logs": "mem:/other"}
		f.Seal(f.CreateTopic("logs", 1), 0, 1, BrokerA)
		f.write("a")
		f.StartAll()
		f.Await("uploaded", f.Tiered)
		other.Inject(memstore.Fault{Kind: memstore.Denied403})
		f.erase("a")
		f.awaitRequests()
		if f.findErasure(1).UnreachedBuckets != 1 {
			t.Fatalf("the erasure is %+v", f.findErasure(1))
		}
	})
}

func TestCopyOfATopicWaitsForItsErasures(t *testing.T) {
	inv.Covers(t, "INV-K4")
	bubble(t, func(t *testing.T, f *fixture) {
		f.write("a", "b")
		f.StartAll()
		f.Await("uploaded", f.Tiered)
		f.erase("a")
		for _, want := range []error{storage.ErrConflict, nil} {
			_, err := f.Brokers[BrokerA].Service.Restore.Topic(t.Context(), "mem:/", f.Cluster, f.uid,
				restore.Options{As: "copy", WithoutPolicies: true})
			f.awaitRequests()
			if !errors.Is(err, want) {
				t.Fatalf("got %v, want %v", err, want)
			}
		}
	})
}

func TestReplicasStayWhileTheBucketIsNotShared(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.Brokers[BrokerB].Own = memstore.New(memstore.Config{})
		f.write("a", "a")
		f.StartAll()
		f.must(f.service().RequestPass(t.Context(), name))
		Pass(5 * time.Minute)
		f.expect("a", "a")
	})
}

func TestErasureDoesNotJoinSegmentsOfDifferentDays(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.shrinks, f.Policy.Compaction = false, false
		for _, f.Ahead = range []time.Duration{-72 * time.Hour, 0} {
			f.write("a", "b")
		}
		sealed := f.topic().Ranges()[0].Sealed[0].SealTime
		f.StartAll()
		f.erase("a")
		f.awaitRequests()
		if f.topic().Ranges()[0].Sealed[0].SealTime != sealed {
			t.Fatal("old records would escape a trim")
		}
	})
}

func TestPreviousManifestRestoresACompactedTopic(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.StartAll()
		f.write("a", "b")
		f.write("a")
		f.Await("the segments are uploaded", func() bool { return len(KeysWith(t, f.Store, ".seg")) == 2 })
		replaced := KeysWith(t, f.Store, ".seg")[0]
		f.compact()
		f.Await("the replaced objects are deleted", func() bool {
			return !slices.Contains(KeysWith(t, f.Store, ".seg"), replaced)
		})
		f.KillAll()
		manifests := KeysWith(t, f.Store, "/m1/"+f.uid.String())
		DeleteKeysWith(t, f.Store, manifests[len(manifests)-1])
		f.restoreWith(func() { f.StartAll() })
		f.expect("b", "a")
	})
}

// The scan ends before the marker, so the key map does not tell that the key's value goes.
func TestErasureAppliesToTheScannedSegments(t *testing.T) {
	bubble(t, func(_ *testing.T, f *fixture) {
		f.Ahead, f.Compact.ScanBytes = -25*time.Hour, 1
		f.write("a", "b")
		f.write("c")
		segments := tiering.SegmentPrefix(ClusterID)
		f.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Get, Prefix: segments})
		f.StartAll()
		f.erase("a")
		Pass(5 * time.Minute) // no pass can finish before the erasure is ready too
		f.Store.Heal()
		f.Await("a pass has finished", func() bool { return f.topic().Compaction.Finished > 0 })
		f.expect("b", "c", "-a")
	})
}

func TestPassKeepsAppendTimesInOrderWithinASegment(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.Ahead = 24 * time.Hour
		f.write("a", "a")
		f.Ahead = 0
		f.write("b", "b")
		f.StartAll()
		Pass(time.Minute)
		f.compact()
		f.expect("a", "b")
		if first := f.topic().Ranges()[0].Sealed[0]; first.Compacted().Records != 1 {
			t.Error("the segments from before and after the clock's correction were joined")
		}
	})
}
