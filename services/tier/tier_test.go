package tier_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/malachilog/malachi/e2e/inv"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// Despite store faults, crashes and lost metadata responses, every segment ends with exactly one
// complete object.
func TestEverySegmentReachesTheBucketOnce(t *testing.T) {
	inv.Covers(t, "INV-T1", "INV-T3", "INV-T4", "INV-T6", "INV-T7", "INV-T9")
	faults := []memstore.FaultKind{
		memstore.Throttle503, memstore.Internal500, memstore.HangBefore, memstore.HangAfterHeaders, memstore.LostReply,
		memstore.WrongBody,
		memstore.Delayed, memstore.Conflict409,
	}
	for seed := range uint64(20) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			Bubble(t, func(_ *testing.T, w *World) {
				rng := rand.New(rand.NewPCG(seed, 1))
				w.ScrubInterval = 10_000 * time.Hour // what is missing is not to be made good
				w.Grace = 10 * time.Minute
				topic := w.CreateTopic("orders", 2)
				lost := rand.New(rand.NewPCG(seed, 2)) // under the world's lock
				w.LoseResponse = func(cmd metadata.Command) bool {
					_, tier := cmd.(metadata.TierCommand)
					return tier && lost.IntN(10) == 0
				}
				w.StartAll()
				all := []storage.BrokerID{BrokerA, BrokerB, BrokerC}
				for range 12 {
					rng.Shuffle(3, func(i, k int) { all[i], all[k] = all[k], all[i] })
					w.Seal(topic, rng.IntN(2), 1+rng.IntN(4), all...)
					// More often than a request is repeated.
					w.Store.Inject(memstore.Fault{
						Kind: faults[rng.IntN(len(faults))], Op: memstore.Put, Prefix: tiering.SegmentPrefix(ClusterID),
						Times: 1 + rng.IntN(8),
					})
					b := w.Brokers[all[rng.IntN(3)]]
					Pass(time.Duration(rng.IntN(5000)) * time.Millisecond)
					b.Kill()
					if rng.IntN(2) == 0 {
						w.Do(func() { w.Coordinator = all[rng.IntN(3)] })
					}
					Pass(time.Duration(rng.IntN(5000)) * time.Millisecond)
					b.Start()
				}
				w.Store.Heal()
				w.Await("all in the bucket", w.Tiered)
				w.CheckBucket(false)
				Pass(w.Grace + 25*time.Minute) // the bucket is swept every ten minutes
				w.CheckBucket(true)
			})
		})
	}
}

// An upload in flight during a pause is discarded and repeated, because its bucket may have moved.
func TestNothingIsRecordedWhilePaused(t *testing.T) {
	inv.Covers(t, "INV-T1")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.LoseResponse = func(cmd metadata.Command) bool { // under the world's lock
			if _, begins := cmd.(*metadata.RaiseAttempt); begins {
				w.Root.TieringPaused = true
			}
			return false
		}
		seg := w.Seal(topic, 0, 2, BrokerA)
		w.Brokers[BrokerA].Start()
		Pass(time.Minute)
		if now := w.Topic(topic.UID).Segment(seg.ID); now.Attempt != 1 || now.Object != nil {
			t.Errorf("an upload was recorded while tiering was paused, or none was begun: %+v", now)
		}
		w.Do(func() { w.LoseResponse, w.Root.TieringPaused = nil, false })
		w.Await("all in the bucket", w.Tiered)
	})
}

// The next upload starts immediately, without waiting for the poll interval.
func TestUploadsFollowEachOther(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		for range 20 {
			w.Seal(topic, 0, 1, BrokerA)
		}
		w.Brokers[BrokerA].Start()
		Pass(2500 * time.Millisecond) // two looks
		if !w.Tiered() {
			t.Error("twenty small segments are not in the bucket after two looks")
		}
	})
}

// TestFlush returns once everything acknowledged is in the bucket, with a manifest that says so.
func TestFlush(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		if err := w.Brokers[BrokerB].Service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		w.CheckBucket(true)
		if !w.Tiered() {
			t.Error("it has returned before the segment was in the bucket")
		}
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put})
		w.Seal(topic, 0, 2, BrokerA)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		var reported tier.FlushProgress
		err := w.Brokers[BrokerB].Service.Flush(ctx, "orders", func(l tier.FlushProgress) { reported = l })
		if !errors.Is(err, storage.ErrUnavailable) || !strings.Contains(err.Error(), "1 sealed segments") ||
			reported.Segments != 1 {
			t.Errorf("%v, reported %+v", err, reported)
		}
		early, ok := errors.AsType[*tier.UnfinishedError](err)
		if !ok {
			t.Fatalf("%v has no resume position", err)
		}
		w.Seal(topic, 0, 2, BrokerA) // meanwhile
		for cursor, want := range map[string]int{early.Cursor: 1, "": 2} {
			short, cancel := context.WithTimeout(t.Context(), time.Minute)
			err := w.Brokers[BrokerB].Service.FlushTo(
				short,
				"orders",
				cursor,
				func(l tier.FlushProgress) { reported = l },
			)
			cancel()
			if !errors.Is(err, storage.ErrUnavailable) || reported.Segments != want {
				t.Errorf("to %q: %v, reported %+v, want %d segments", cursor, err, reported, want)
			}
		}
		if err := w.Brokers[BrokerB].Service.FlushTo(t.Context(), "orders", "xyz", nil); !errors.Is(err,
			storage.ErrInvalid) {
			t.Errorf("no cursor: %v", err)
		}
		w.Do(func() { w.Policy.Tiering = false })
		if err := w.Brokers[BrokerB].Service.Flush(t.Context(), "orders", nil); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("a topic that is not tiered: %v", err)
		}
	})
}

func TestSweepReportsAndKeepsUnknownObjects(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-R8", "INV-T3")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		seg := w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		unknown := tiering.Name{
			Segment: storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{99}}}, Attempt: 1,
		}.Key(ClusterID)
		strange := tiering.SegmentPrefix(ClusterID) + "notes.txt"
		stale := tiering.Name{Segment: seg.ID, Attempt: 1}.Key(ClusterID)
		for _, key := range []string{unknown, strange} {
			if _, err := w.Store.Put(t.Context(), key, objectstore.ContentOf([]byte("x")),
				objectstore.PutOptions{}); err != nil {
				t.Fatal(err)
			}
		}
		Pass(2 * time.Hour)
		got, err := w.Brokers[BrokerA].Service.Sweep.SweepBuckets(t.Context(), false)
		if err != nil || len(got) != 1 || got[0].Unknown.Count != 1 || got[0].Unparsable.Count != 1 ||
			got[0].Live.Count != 1 || got[0].Removed.Count != 0 {
			t.Errorf("got %+v, %v; want one unknown, one unparsable and one live object, and none removed", got, err)
		}
		if w.Object(unknown) == nil || w.Object(strange) == nil || w.Object(stale) == nil {
			t.Error("something is gone")
		}
		w.MustApply(
			&metadata.DeleteTopic{Name: "orders", Nonce: w.NextNonce(), Time: storage.Time(time.Now().UnixNano())},
		)
		if got, err := w.Brokers[BrokerA].Service.Sweep.SweepBuckets(t.Context(), false); err != nil ||
			got[0].Waiting.Count != 1 || w.Object(stale) == nil {
			t.Errorf("within the grace: %+v, %v", got, err)
		}
		Pass(time.Hour)
		if got, err := w.Brokers[BrokerA].Service.Sweep.SweepBuckets(t.Context(), true); err != nil ||
			got[0].Removed.Count != 2 || w.Object(stale) == nil {
			t.Errorf("a dry run: %+v, %v", got, err)
		}
		if _, err := w.Brokers[BrokerA].Service.Sweep.SweepBuckets(t.Context(), false); err != nil ||
			w.Object(stale) != nil {
			t.Errorf("the object of a deleted topic is still there: %v", err)
		}
	})
}

// Uploads stop while paused and start immediately on resume.
func TestPauseAndResume(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		set := func(paused bool) {
			w.Do(func() { w.Root.TieringPaused, w.Root.TieringVersion = paused, w.Root.TieringVersion+1 })
		}
		set(true)
		w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		Pass(time.Hour)
		if w.Tiered() {
			t.Fatal("it was uploaded")
		}
		if err := w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("flush: %v", err)
		}
		set(false)
		Pass(5 * time.Second)
		if !w.Tiered() {
			t.Error("it waits although tiering was resumed")
		}
	})
}

// The old object serves the records before the loss until the repaired replica is uploaded.
func TestPartlyLostSegmentIsServed(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-R13", "INV-T9")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		seg := w.Seal(topic, 0, 5, BrokerA)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		left := segmenttest.Build(t, seg.ID, seg.Base, 3)
		now := func() *metadata.Segment { return w.Topic(topic.UID).Segment(seg.ID) }
		w.MustApply(&metadata.ResolveSegment{
			TopicName:     "orders",
			Topic:         topic.UID,
			Segment:       seg.ID,
			ExpectVersion: uint64(now().ReplicaVersion),
			Nonce:         w.NextNonce(),
			LostFrom:      left.End.Next(),
			DataBytes:     uint64(left.Bytes),
			Digest:        left.Digest,
			Time:          5,
		})
		read := func() {
			t.Helper()
			got, err := w.Brokers[BrokerC].Service.Buckets.Read(t.Context(), now(), seg.Base, left.End, 1<<20, nil)
			if err != nil || len(got) != 3 {
				t.Fatalf("%d batches, %v", len(got), err)
			}
		}
		read()
		if _, err := w.Brokers[BrokerA].Service.Manifests.WriteTopic(t.Context(), "orders", topic.UID); err != nil {
			t.Error(err)
		}
		f, err := w.Brokers[BrokerB].Service.Buckets.Open(t.Context(), now())
		healed := make([]byte, left.Bytes)
		if err == nil {
			_, err = f.ReadAt(healed, 0)
		}
		if err != nil || !bytes.Equal(healed, left.File[:left.Bytes]) {
			t.Fatal("what is left is not in the object: ", err)
		}
		w.Do(func() { w.Brokers[BrokerA].Disk[seg.ID], w.Made[seg.ID] = left.File, left })
		w.Await("new object", func() bool { return !now().Outdated() && now().Object.Attempt > 1 })
		read()
		less := segmenttest.Build(t, seg.ID, seg.Base, 2) // more is lost: the object still holds what was left before
		w.MustApply(&metadata.ResolveSegment{
			TopicName: "orders", Topic: topic.UID, Segment: seg.ID, ExpectVersion: uint64(now().ReplicaVersion),
			Nonce: w.NextNonce(), LostFrom: less.End.Next(), DataBytes: uint64(less.Bytes), Digest: less.Digest,
			Time: storage.Time(time.Now().UnixNano()),
		})
		if got, err := w.Brokers[BrokerC].Service.Buckets.Read(t.Context(), now(), seg.Base, less.End, 1<<20,
			nil); err != nil || len(got) != 2 {
			t.Fatalf("after a second loss: %d batches, %v", len(got), err)
		}
		w.Do(func() { w.Brokers[BrokerA].Disk[seg.ID], w.Made[seg.ID] = less.File, less })
		w.Await("new object", func() bool { return !now().Outdated() })
		Pass(3 * time.Hour)
		w.CheckBucket(true)
	})
}

// A missing directory that should hold objects indicates an unmounted volume.
func TestMissingBucketInUseIsNotRecreated(t *testing.T) {
	inv.Covers(t, "INV-T2")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.Brokers[BrokerA].Unmounted = true // it is the first time
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		w.KillAll()
		next := w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		Pass(time.Hour)
		if w.Topic(topic.UID).Segment(next.ID).Object != nil {
			t.Fatal("it went into a new bucket in the place of the old one")
		}
		w.KillAll()
		w.Brokers[BrokerA].Unmounted = false
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
	})
}

// The tombstone manifest is deleted last, after the objects and the grace period.
func TestDeletedTopicLeavesNothing(t *testing.T) {
	inv.Covers(t, "INV-T14")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		if err := w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		at := storage.Time(time.Now().UnixNano())
		w.MustApply(&metadata.DeleteTopic{Name: "orders", Nonce: w.NextNonce(), Time: at})
		if err := w.Brokers[BrokerA].Service.Manifests.WriteTombstone(t.Context(), w.Topic(topic.UID)); err != nil {
			t.Fatal(err)
		}
		w.MustApply(&metadata.ForgetTopic{Name: "orders", UID: topic.UID})
		left := func() (out []string) {
			page, err := w.Store.List(t.Context(), manifest.Prefix(ClusterID)+topic.UID.String(), "", 0)
			if err != nil {
				t.Fatal(err)
			}
			for _, o := range page.Objects {
				out = append(out, o.Key)
			}
			return out
		}
		all := left()
		w.Await("the manifests gone", func() bool {
			now := left()
			if len(now) > 0 && now[len(now)-1] != all[len(all)-1] {
				t.Fatalf("the one that says that the topic was deleted went before others: %v", now)
			}
			return len(now) == 0
		})
		w.CheckBucket(true)
	})
}

func TestOldestAgeIgnoresEmptySegments(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		r := w.Topic(topic.UID).Owners()[0]
		seg := w.MustApply(&metadata.OpenSegment{
			TopicName:         "orders",
			Topic:             topic.UID,
			Range:             r.ID,
			Nonce:             w.NextNonce(),
			Replicas:          []storage.BrokerID{BrokerA},
			Quorum:            1,
			ReplicationFactor: 1,
			PrimaryBoot:       1,
			Header:            []byte("header"),
			Time:              1,
		}).Segment
		w.StartAll()
		a := w.Brokers[BrokerA]
		if st := a.Service.Status(); st.Oldest != 0 {
			t.Errorf("nothing waits for %v", st.Oldest)
		}
		a.Do(func() { a.First = map[storage.SegmentID]storage.Time{seg.ID: storage.Time(time.Now().UnixNano())} })
		Pass(time.Minute)
		if st := a.Service.Status(); st.Oldest != time.Minute {
			t.Errorf("a record waits for %v", st.Oldest)
		}
		b := w.Brokers[BrokerB]
		b.InfoCalls.Store(0)
		b.Service.Status()
		if b.InfoCalls.Load() > 0 {
			t.Error("a broker without a replica looked for one")
		}
	})
}
