package tier

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

var whole = objectstore.Whole

// bubble runs a test of services under a clock of its own, beside others.
func bubble(t *testing.T, f func(t *testing.T, w *world)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		defer w.killAll()
		f(t, w)
	})
}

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
			bubble(t, func(_ *testing.T, w *world) {
				rng := rand.New(rand.NewPCG(seed, 1))
				w.scrubs = 10_000 * time.Hour // what is missing is not to be made good
				w.grace = 10 * time.Minute
				topic := w.topic("orders", 2)
				lost := rand.New(rand.NewPCG(seed, 2)) // under the world's lock
				w.lose = func(cmd metadata.Command) bool {
					_, tier := cmd.(metadata.TierCommand)
					return tier && lost.IntN(10) == 0
				}
				w.startAll()
				all := []storage.BrokerID{brokerA, brokerB, brokerC}
				for range 12 {
					rng.Shuffle(3, func(i, k int) { all[i], all[k] = all[k], all[i] })
					w.seal(topic, rng.IntN(2), 1+rng.IntN(4), all...)
					// More often than a request is repeated.
					w.store.Inject(memstore.Fault{
						Kind: faults[rng.IntN(len(faults))], Op: memstore.Put, Prefix: tiering.SegmentPrefix(cluster),
						Times: 1 + rng.IntN(8),
					})
					b := w.brokers[all[rng.IntN(3)]]
					pass(time.Duration(rng.IntN(5000)) * time.Millisecond)
					if b.kill(); rng.IntN(2) == 0 {
						w.do(func() { w.leader = all[rng.IntN(3)] })
					}
					pass(time.Duration(rng.IntN(5000)) * time.Millisecond)
					b.start()
				}
				w.store.Heal()
				w.await("all in the bucket", w.tiered)
				w.audit(false)
				pass(w.grace + 25*time.Minute) // the bucket is swept every ten minutes
				w.audit(true)
			})
		})
	}
}

// An upload in flight during a pause is discarded and repeated, because its bucket may have moved.
func TestNothingIsRecordedWhilePaused(t *testing.T) {
	inv.Covers(t, "INV-T1")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.lose = func(cmd metadata.Command) bool { // under the world's lock
			if _, begins := cmd.(*metadata.RaiseAttempt); begins {
				w.root.TieringPaused = true
			}
			return false
		}
		seg := w.seal(topic, 0, 2, brokerA)
		w.brokers[brokerA].start()
		pass(time.Minute)
		if now := w.record(topic.UID).Segment(seg.ID); now.Attempt != 1 || now.Object != nil {
			t.Errorf("an upload was recorded while tiering was paused, or none was begun: %+v", now)
		}
		w.do(func() { w.lose, w.root.TieringPaused = nil, false })
		w.await("all in the bucket", w.tiered)
	})
}

// The next upload starts immediately, without waiting for the poll interval.
func TestUploadsFollowEachOther(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		for range 20 {
			w.seal(topic, 0, 1, brokerA)
		}
		w.brokers[brokerA].start()
		pass(2500 * time.Millisecond) // two looks
		if !w.tiered() {
			t.Error("twenty small segments are not in the bucket after two looks")
		}
	})
}

// The latest segment also stays local for producer deduplication.
func TestEvictionRequiresRecordedObject(t *testing.T) {
	inv.Covers(t, "INV-T2")
	bubble(t, func(t *testing.T, w *world) {
		w.policy.LocalAge = tiering.Max(time.Duration(0))
		topic := w.topic("orders", 1)
		w.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put}) // permanently
		old, newest := w.seal(topic, 0, 2, brokerA, brokerB), w.seal(topic, 0, 2, brokerA, brokerB)
		w.startAll()
		pass(2 * time.Hour)
		if w.record(topic.UID).Segment(old.ID).WantedReplicas(2) != 2 {
			t.Fatal("copies of a segment that is in no bucket are not wanted any more")
		}
		w.store.Heal()
		w.await("all in the bucket", w.tiered)
		pass(time.Minute)
		if now := w.record(topic.UID); now.Segment(old.ID).WantedReplicas(2) != 0 ||
			now.Segment(newest.ID).WantedReplicas(2) != 0 {
			t.Error("copies are still wanted") // two hours have passed since the seal: no producer needs them
		}
		next := w.seal(topic, 0, 2, brokerA, brokerB)
		w.await("all in the bucket", w.tiered)
		pass(time.Minute)
		if w.record(topic.UID).Segment(next.ID).WantedReplicas(2) != 2 {
			t.Error("the newest segment of its range was evicted before the producers' sequences in it have expired")
		}
	})
}

// The order is start offset, replicas, object, metadata. Nothing is deleted while the clock is
// untrusted.
func TestRetentionDeletesInOrder(t *testing.T) {
	inv.Covers(t, "INV-T5", "INV-T12", "INV-R8")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		old := w.seal(topic, 0, 2, brokerA)
		stranger := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{99}}, Seq: 1}
		w.brokers[brokerA].disk[stranger] = []byte("nobody here knows it")
		w.clock = "it is 1970"
		w.startAll()
		w.await("all in the bucket", w.tiered)
		w.do(func() { w.policy.RetentionAge = tiering.Max(time.Minute) })
		pass(2 * time.Hour)
		if r := w.record(topic.UID).Ranges()[0]; r.Start != 0 || len(r.Closed) != 1 {
			t.Fatalf("%+v was deleted by a wrong clock", r)
		}
		w.do(func() { w.clock = "" })
		young := w.seal(topic, 0, 2, brokerA)
		w.await("the start of the range moved", func() bool {
			return w.record(topic.UID).Ranges()[0].Start == old.End.Next()
		})
		key := tiering.Name{Segment: old.ID, Attempt: 1}.Key(cluster)
		if w.object(key) == nil {
			t.Error("the object is gone before the grace")
		}
		w.await("the segment forgotten", func() bool { return w.record(topic.UID).Segment(old.ID) == nil })
		if w.object(key) != nil || w.brokers[brokerA].disk[old.ID] != nil {
			t.Error("object or copy are still there")
		}
		if w.brokers[brokerA].disk[stranger] == nil {
			t.Error("a replica was deleted because it is unknown")
		}
		if young.DeleteTime() != 0 {
			t.Error("it was young")
		}
	})
}

// Segments sealed with a clock a year ahead or behind are uploaded and retained normally.
func TestSkewedSealTimesAreCorrected(t *testing.T) {
	inv.Covers(t, "INV-T12", "INV-T9")
	const year = 365 * 24 * time.Hour
	bubble(t, func(t *testing.T, w *world) {
		w.policy.RetentionAge = tiering.Max(time.Hour)
		w.clock = "the clocks of 2 of 3 live brokers are more than 1m0s from this one's"
		topic := w.topic("orders", 1)
		w.ahead = year
		future := w.seal(topic, 0, 2, brokerA)
		w.startAll()
		pass(time.Minute)
		if !w.tiered() {
			t.Error("a segment of next year is not uploaded")
		}
		w.do(func() { w.clock, w.ahead = "", 0 })
		pass(50 * time.Minute)
		if w.record(topic.UID).Ranges()[0].Start != 0 {
			t.Fatal("it was deleted too early")
		}
		pass(20 * time.Minute)
		if w.record(topic.UID).Ranges()[0].Start != future.End.Next() {
			t.Error("a segment of next year outlives its retention")
		}

		w.ahead = -year
		w.do(func() { w.clock = "the clock has jumped" })
		w.seal(topic, 0, 2, brokerA)
		before := storage.Time(time.Now().Add(w.ahead + time.Hour).UnixNano())
		for range 2 { // the first answer was lost
			if err := w.brokers[brokerA].service.Retention.CorrectClockJump(t.Context(), before, year); err != nil {
				t.Fatal(err)
			}
		}
		w.do(func() { w.clock, w.ahead = "", 0 })
		pass(50 * time.Minute)
		if w.record(topic.UID).Ranges()[0].Start != future.End.Next() {
			t.Error("records were deleted because the clock was behind when they were written")
		}
		pass(20 * time.Minute)
		if w.record(topic.UID).Ranges()[0].Start == future.End.Next() {
			t.Error("records outlive their retention because the clock was behind when they were written")
		}
	})
}

// TestFlush returns once everything acknowledged is in the bucket, with a manifest that says so.
func TestFlush(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.startAll()
		if err := w.brokers[brokerB].service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		w.audit(true)
		if !w.tiered() {
			t.Error("it has returned before the segment was in the bucket")
		}
		w.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put})
		w.seal(topic, 0, 2, brokerA)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		var reported FlushProgress
		err := w.brokers[brokerB].service.Flush(ctx, "orders", func(l FlushProgress) { reported = l })
		if !errors.Is(err, storage.ErrUnavailable) || !strings.Contains(err.Error(), "1 sealed segments") ||
			reported.Segments != 1 {
			t.Errorf("%v, reported %+v", err, reported)
		}
		early, ok := errors.AsType[*UnfinishedError](err)
		if !ok {
			t.Fatalf("%v has no resume position", err)
		}
		w.seal(topic, 0, 2, brokerA) // meanwhile
		for cursor, want := range map[string]int{early.Cursor: 1, "": 2} {
			short, cancel := context.WithTimeout(t.Context(), time.Minute)
			err := w.brokers[brokerB].service.FlushTo(short, "orders", cursor, func(l FlushProgress) { reported = l })
			cancel()
			if !errors.Is(err, storage.ErrUnavailable) || reported.Segments != want {
				t.Errorf("to %q: %v, reported %+v, want %d segments", cursor, err, reported, want)
			}
		}
		if err := w.brokers[brokerB].service.FlushTo(t.Context(), "orders", "xyz", nil); !errors.Is(err,
			storage.ErrInvalid) {
			t.Errorf("no cursor: %v", err)
		}
		w.do(func() { w.policy.Tiering = false })
		if err := w.brokers[brokerB].service.Flush(t.Context(), "orders", nil); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("a topic that is not tiered: %v", err)
		}
	})
}

// The object is replaced, under a new key, only if a valid replica exists.
func TestCorruptObjectIsReuploaded(t *testing.T) {
	inv.Covers(t, "INV-T10")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		seg := w.seal(topic, 0, 3, brokerA, brokerB)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		key := tiering.Name{Segment: seg.ID, Attempt: 1}.Key(cluster)
		w.store.Damage(key, 400)
		w.do(func() { w.brokers[brokerB].disk[seg.ID][300] ^= 1 })
		read := func(b storage.BrokerID) error {
			now := w.record(topic.UID).Segment(seg.ID)
			_, err := w.brokers[b].service.Buckets.Read(t.Context(), now, 0, now.End, 1<<20, nil)
			return err
		}
		for _, b := range []storage.BrokerID{brokerC, brokerB} { // no replica, and a corrupt one
			if err := read(b); !errors.Is(err, storage.ErrCorrupt) ||
				w.record(topic.UID).Segment(seg.ID).Object == nil {
				t.Fatalf("broker %s: %v", b, err)
			}
		}
		if err := read(brokerA); !errors.Is(err, storage.ErrCorrupt) {
			t.Fatal(err)
		}
		w.await("all in the bucket", w.tiered)
		if now := w.record(topic.UID).Segment(seg.ID); now.Object.Attempt < 2 || read(brokerC) != nil {
			t.Errorf("%+v", now.Object)
		}
	})
}

// Without a replica, the loss is reported and the metadata is kept.
func TestMissingObjectIsReuploaded(t *testing.T) {
	inv.Covers(t, "INV-T1", "INV-T9")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		seg := w.seal(topic, 0, 3, brokerB, brokerA)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		key := tiering.Name{Segment: seg.ID, Attempt: 1}.Key(cluster)
		if err := errors.Join(w.store.Delete(t.Context(), []string{key})...); err != nil {
			t.Fatal(err)
		}
		w.store.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.Get})
		if w.brokers[brokerB].service.Audit.Scrub(t.Context()); w.record(topic.UID).Segment(seg.ID).Object == nil {
			t.Fatal("no answer was taken for absence")
		}
		w.store.Heal()
		w.brokers[brokerA].service.Audit.Scrub(t.Context()) // not its business
		w.brokers[brokerB].service.Audit.Scrub(t.Context())
		if o := w.record(topic.UID).Segment(seg.ID).Object; o != nil && o.Attempt == 1 {
			// A later one may be there already.
			t.Fatal("the record still names what is gone")
		}
		w.await("all in the bucket", w.tiered)
		w.audit(true)
	})
}

// The object stays readable and is rewritten without a replica. A corrupt batch prevents the
// rewrite but affects only that batch.
func TestCorruptFooterIsRewritten(t *testing.T) {
	inv.Covers(t, "INV-R3", "INV-T3")
	for _, reads := range []bool{true, false} {
		t.Run(fmt.Sprint("read ", reads), func(t *testing.T) {
			bubble(t, func(t *testing.T, w *world) {
				w.policy.LocalAge = tiering.Max(time.Duration(0))
				topic := w.topic("orders", 1)
				seg, bad := w.seal(topic, 0, 3, brokerA, brokerB), w.seal(topic, 0, 3, brokerA, brokerB)
				w.startAll()
				w.await("all evicted", func() bool { return len(w.record(topic.UID).Segment(bad.ID).Replicas) == 0 })
				for _, s := range []*metadata.Segment{seg, bad} {
					now := w.record(topic.UID).Segment(s.ID)
					w.store.Damage(tiering.Name{Segment: s.ID, Base: s.Base, Attempt: now.Object.Attempt}.Key(cluster),
						int64(now.Object.Bytes)-20)
				}
				w.store.Damage(tiering.Name{Segment: bad.ID, Base: bad.Base, Attempt: 1}.Key(cluster),
					int64(bad.DataBytes)-20)
				if reads {
					now := w.record(topic.UID).Segment(seg.ID)
					got, err := w.brokers[brokerC].service.Buckets.Read(t.Context(), now, 0, now.End, 1<<20, nil)
					if err != nil || len(got) != 3 {
						t.Fatalf("%d batches, %v", len(got), err)
					}
				} else {
					w.brokers[brokerA].service.Audit.Scrub(t.Context())
				}
				w.await("the rebuilt object", func() bool {
					return w.record(topic.UID).Segment(seg.ID).Object.Attempt > 1
				})
				for _, b := range w.brokers {
					if b.service.Audit.Scrub(t.Context()); b.service.Status().Missing != 0 {
						t.Error("an object that can be read is reported as missing")
					}
				}
				now := w.record(topic.UID).Segment(bad.ID)
				if got, err := w.brokers[brokerC].service.Buckets.Read(t.Context(), now, now.Base, now.End, 1<<20,
					nil); err != nil || len(got) != 2 || now.Object.Attempt != 1 {
					t.Errorf("%d batches before the rotted one, %v, %+v", len(got), err, now.Object)
				}
				if _, err := w.brokers[brokerC].service.Buckets.Read(t.Context(), now, now.End.Next()-1, now.End, 1<<20,
					nil); !errors.Is(err, storage.ErrCorrupt) {
					t.Errorf("the rotted batch: %v", err)
				}
				pass(3 * time.Hour)
				key := tiering.Name{Segment: seg.ID, Base: seg.Base, Attempt: 1}.Key(cluster)
				if w.object(key) != nil ||
					!bytes.Equal(w.object(w.brokers[brokerA].service.Buckets.Key(w.record(topic.UID).Segment(seg.ID))),
						w.made[seg.ID].File) {
					t.Error("the old object is still there, or the new one is not the segment")
				}
			})
		})
	}
}

// Segments without an object are never evicted.
func TestDiskPressureEvictsOldestFirst(t *testing.T) {
	inv.Covers(t, "INV-R7", "INV-T2")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		first := w.seal(topic, 0, 3, brokerA, brokerB)
		second := w.seal(topic, 0, 3, brokerA, brokerB)
		third := w.seal(topic, 0, 3, brokerA, brokerB)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		w.brokers[brokerA].service.Retention.MakeRoom(t.Context(), 1)
		now := w.record(topic.UID)
		if got := now.Segment(first.ID).Replicas; len(got) != 1 || got[0] != brokerB ||
			len(now.Segment(second.ID).Replicas) != 2 {
			t.Errorf("after room for a byte the copies are on %v", got)
		}
		w.brokers[brokerA].service.Retention.MakeRoom(t.Context(), 1<<40)
		now = w.record(topic.UID)
		if len(now.Segment(second.ID).Replicas) != 1 || len(now.Segment(third.ID).Replicas) != 2 {
			t.Error("all but the newest should have gone")
		}
	})
}

// The unreachable bucket is contacted only once.
func TestUnreachableBucketDoesNotBlockEviction(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		for range 3 {
			w.seal(topic, 0, 1, brokerA)
		}
		w.startAll()
		w.await("all in the bucket", w.tiered)
		w.leave("mem:/other")
		for range 3 {
			w.seal(topic, 0, 1, brokerA)
		}
		w.await("all in the buckets", w.tiered)
		pass(2 * time.Hour) // no producer needs them
		w.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Head})
		w.brokers[brokerA].service.Retention.MakeRoom(t.Context(), 1<<40)
		for i, seg := range w.record(topic.UID).Ranges()[0].Closed {
			if stays := len(seg.Replicas) == 1; stays != (i < 3) {
				t.Errorf("copy %d stays: %v", i, stays)
			}
		}
		if n := w.store.Heal(); n != 1 {
			t.Errorf("the bucket was asked %d times", n)
		}
	})
}

func TestSweepReportsAndKeepsUnknownObjects(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-R8", "INV-T3")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		seg := w.seal(topic, 0, 2, brokerA)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		unknown := tiering.Name{
			Segment: storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{99}}}, Attempt: 1,
		}.Key(cluster)
		strange := tiering.SegmentPrefix(cluster) + "notes.txt"
		stale := tiering.Name{Segment: seg.ID, Attempt: 1}.Key(cluster)
		for _, key := range []string{unknown, strange} {
			if _, err := w.store.Put(t.Context(), key, objectstore.ContentOf([]byte("x")),
				objectstore.PutOptions{}); err != nil {
				t.Fatal(err)
			}
		}
		pass(2 * time.Hour)
		got, err := w.brokers[brokerA].service.Sweep.SweepBuckets(t.Context(), false)
		if err != nil || len(got) != 1 || got[0].Unknown.Count != 1 || got[0].Strange.Count != 1 ||
			got[0].Live.Count != 1 || got[0].Removed.Count != 0 {
			t.Errorf("%+v, %v", got, err)
		}
		if w.object(unknown) == nil || w.object(strange) == nil || w.object(stale) == nil {
			t.Error("something is gone")
		}
		w.must(&metadata.DeleteTopic{Name: "orders", Nonce: w.nonce(), Time: storage.Time(time.Now().UnixNano())})
		if got, err := w.brokers[brokerA].service.Sweep.SweepBuckets(t.Context(), false); err != nil ||
			got[0].Waiting.Count != 1 || w.object(stale) == nil {
			t.Errorf("within the grace: %+v, %v", got, err)
		}
		pass(time.Hour)
		if got, err := w.brokers[brokerA].service.Sweep.SweepBuckets(t.Context(), true); err != nil ||
			got[0].Removed.Count != 2 || w.object(stale) == nil {
			t.Errorf("a dry run: %+v, %v", got, err)
		}
		if _, err := w.brokers[brokerA].service.Sweep.SweepBuckets(t.Context(), false); err != nil ||
			w.object(stale) != nil {
			t.Errorf("the object of a deleted topic is still there: %v", err)
		}
	})
}

func TestPreviewIncludesEvictionsAfterUploads(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		old := w.seal(topic, 0, 2, brokerA)
		w.seal(topic, 0, 2, brokerA)
		p := tiering.Policy{Resolved: true, Tiering: true, LocalAge: tiering.Max(time.Duration(0))}
		count := func(bucket string, p tiering.Policy) map[tiering.Kind]int {
			out := map[tiering.Kind]int{}
			s := New(Config{Bucket: bucket}, Deps{
				ControlPlane: w.brokers[brokerA], Disk: w.brokers[brokerA], Clock: func() string { return "skewed" },
			})
			plan, err := s.Retention.Preview(t.Context(), w.record(topic.UID), p)
			if err != nil {
				t.Fatal(err)
			}
			for _, a := range plan.Actions {
				out[a.Kind]++
				if a.Kind == tiering.Evict && a.Segment != old.ID {
					t.Errorf("the newest would be evicted")
				}
			}
			return out
		}
		if n := count("mem:/", p); n[tiering.Upload] != 2 || n[tiering.Evict] != 1 {
			t.Errorf("with a bucket: %v", n)
		}
		if n := count("", p); len(n) != 0 {
			t.Errorf("without a bucket: %v", n)
		}
	})
}

// Unchanged topics are replanned without waiting for the next full scan.
func TestPolicyChangeAppliesImmediately(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		w.policy.Tiering = false
		w.seal(w.topic("orders", 1), 0, 2, brokerA)
		w.startAll()
		pass(topics.FullScanInterval + 5*time.Second)
		if w.tiered() {
			t.Fatal("uploaded although tiering is off")
		}
		w.do(func() { w.policy.Tiering, w.root.PolicyVersion = true, w.root.PolicyVersion+1 })
		pass(5 * time.Second)
		if !w.tiered() {
			t.Error("the change was not seen")
		}
	})
}

// Uploads stop while paused and start immediately on resume.
func TestPauseAndResume(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		set := func(paused bool) {
			w.do(func() { w.root.TieringPaused, w.root.TieringVersion = paused, w.root.TieringVersion+1 })
		}
		set(true)
		w.seal(topic, 0, 2, brokerA)
		w.startAll()
		pass(time.Hour)
		if w.tiered() {
			t.Fatal("it was uploaded")
		}
		if err := w.brokers[brokerA].service.Flush(t.Context(), "orders", nil); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("flush: %v", err)
		}
		set(false)
		if pass(5 * time.Second); !w.tiered() {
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
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		seg := w.seal(topic, 0, 5, brokerA)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		left := segmenttest.Build(t, seg.ID, seg.Base, 3)
		now := func() *metadata.Segment { return w.record(topic.UID).Segment(seg.ID) }
		w.must(&metadata.ResolveSegment{
			TopicName: "orders", Topic: topic.UID, Segment: seg.ID, ExpectVersion: uint64(now().ReplicaVersion),
			Nonce: w.nonce(), LostFrom: left.End.Next(), DataBytes: uint64(left.Bytes), Digest: left.Digest, Time: 5,
		})
		read := func() {
			t.Helper()
			got, err := w.brokers[brokerC].service.Buckets.Read(t.Context(), now(), seg.Base, left.End, 1<<20, nil)
			if err != nil || len(got) != 3 {
				t.Fatalf("%d batches, %v", len(got), err)
			}
		}
		read()
		if _, err := w.brokers[brokerA].service.Manifests.WriteTopic(t.Context(), "orders", topic.UID); err != nil {
			t.Error(err)
		}
		f, err := w.brokers[brokerB].service.Buckets.Open(t.Context(), now())
		healed := make([]byte, left.Bytes)
		if err == nil {
			_, err = f.ReadAt(healed, 0)
		}
		if err != nil || !bytes.Equal(healed, left.File[:left.Bytes]) {
			t.Fatal("what is left is not in the object: ", err)
		}
		w.do(func() { w.brokers[brokerA].disk[seg.ID], w.made[seg.ID] = left.File, left })
		w.await("new object", func() bool { return !now().Outdated() && now().Object.Attempt > 1 })
		read()
		less := segmenttest.Build(t, seg.ID, seg.Base, 2) // more is lost: the object still holds what was left before
		w.must(&metadata.ResolveSegment{
			TopicName: "orders", Topic: topic.UID, Segment: seg.ID, ExpectVersion: uint64(now().ReplicaVersion),
			Nonce: w.nonce(), LostFrom: less.End.Next(), DataBytes: uint64(less.Bytes), Digest: less.Digest,
			Time: storage.Time(time.Now().UnixNano()),
		})
		if got, err := w.brokers[brokerC].service.Buckets.Read(t.Context(), now(), seg.Base, less.End, 1<<20,
			nil); err != nil || len(got) != 2 {
			t.Fatalf("after a second loss: %d batches, %v", len(got), err)
		}
		w.do(func() { w.brokers[brokerA].disk[seg.ID], w.made[seg.ID] = less.File, less })
		w.await("new object", func() bool { return !now().Outdated() })
		pass(3 * time.Hour)
		w.audit(true)
	})
}

// A broker that sees a different bucket under the same URL keeps its replicas.
func TestEvictionRequiresVisibleObject(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-T2")
	bubble(t, func(t *testing.T, w *world) {
		w.scrubs = time.Hour
		w.policy.LocalAge = tiering.Max(time.Duration(0))
		w.brokers[brokerB].own = memstore.New(memstore.Config{})
		topic := w.topic("orders", 1)
		seg := w.seal(topic, 0, 2, brokerA, brokerB, brokerC)
		w.startAll()
		pass(3 * w.scrubs)
		if now := w.record(topic.UID).Segment(seg.ID); !slices.Equal(now.Replicas, []storage.BrokerID{brokerB}) ||
			now.Object.Attempt != 1 {
			t.Errorf("copies are on %v, evicted to %d, the object is %+v", now.Replicas, now.LocalWanted, now.Object)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := w.brokers[brokerB].service.Flush(ctx, "orders", nil); !errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("flush where the object is not seen: %v", err)
		}
	})
}

// A missing directory that should hold objects indicates an unmounted volume.
func TestMissingBucketInUseIsNotRecreated(t *testing.T) {
	inv.Covers(t, "INV-T2")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.brokers[brokerA].unmounted = true // it is the first time
		w.startAll()
		w.await("all in the bucket", w.tiered)
		w.killAll()
		next := w.seal(topic, 0, 2, brokerA)
		w.startAll()
		pass(time.Hour)
		if w.record(topic.UID).Segment(next.ID).Object != nil {
			t.Fatal("it went into a new bucket in the place of the old one")
		}
		w.killAll()
		w.brokers[brokerA].unmounted = false
		w.startAll()
		w.await("all in the bucket", w.tiered)
	})
}

// The tombstone manifest is deleted last, after the objects and the grace period.
func TestDeletedTopicLeavesNothing(t *testing.T) {
	inv.Covers(t, "INV-T14")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.startAll()
		if err := w.brokers[brokerA].service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		at := storage.Time(time.Now().UnixNano())
		w.must(&metadata.DeleteTopic{Name: "orders", Nonce: w.nonce(), Time: at})
		if err := w.brokers[brokerA].service.Manifests.WriteTombstone(t.Context(), w.record(topic.UID)); err != nil {
			t.Fatal(err)
		}
		w.must(&metadata.ForgetTopic{Name: "orders", UID: topic.UID})
		left := func() (out []string) {
			page, err := w.store.List(t.Context(), manifest.Prefix(cluster)+topic.UID.String(), "", 0)
			if err != nil {
				t.Fatal(err)
			}
			for _, o := range page.Objects {
				out = append(out, o.Key)
			}
			return out
		}
		all := left()
		w.await("the manifests gone", func() bool {
			now := left()
			if len(now) > 0 && now[len(now)-1] != all[len(all)-1] {
				t.Fatalf("the one that says that the topic was deleted went before others: %v", now)
			}
			return len(now) == 0
		})
		w.audit(true)
	})
}

func TestOldestAgeIgnoresEmptySegments(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		r := w.record(topic.UID).Owners()[0]
		seg := w.must(&metadata.OpenSegment{
			TopicName: "orders", Topic: topic.UID, Range: r.ID, Nonce: w.nonce(), Replicas: []storage.BrokerID{brokerA},
			Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("header"), Time: 1,
		}).Segment
		w.startAll()
		a := w.brokers[brokerA]
		if st := a.service.Status(); st.Oldest != 0 {
			t.Errorf("nothing waits for %v", st.Oldest)
		}
		a.do(func() { a.first = map[storage.SegmentID]storage.Time{seg.ID: storage.Time(time.Now().UnixNano())} })
		pass(time.Minute)
		if st := a.service.Status(); st.Oldest != time.Minute {
			t.Errorf("a record waits for %v", st.Oldest)
		}
	})
}
