package retention_test

import (
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/malachilog/malachi/e2e/inv"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A topic at the segment limit accepts writes as soon as some expire, regardless of the grace
// period or a bucket outage.
func TestExpiredSegmentsDoNotBlockWrites(t *testing.T) {
	inv.Covers(t, "INV-T17")
	Bubble(t, func(t *testing.T, w *World) {
		most := metadata.MaxSegmentsAt(w.Root.Level)
		uid := storage.TopicUID{1}
		from := &metadata.Range{
			ID: storage.RangeID{Topic: uid}, State: metadata.RangeSealed, NextSegment: uint32(most),
			SealedEnd: storage.End(most),
		}
		lies := &metadata.Location{Bucket: "mem:/", Origin: &metadata.Origin{Cluster: storage.ClusterID{4}, Topic: uid}}
		for i := range most {
			seg := metadata.Segment{
				ID: storage.SegmentID{Range: from.ID, Seq: uint32(i)}, State: metadata.SegmentSealed,
				Base: storage.Offset(i), End: storage.End(i + 1), Quorum: 1, ReplicationFactor: 1, DataBytes: 9,
				Digest: 1, SealTime: 5, SealReason: metadata.SealSize,
				Object: &metadata.Object{Attempt: 1, Bytes: 10, Time: 6, Location: lies},
			}
			from.Sealed = append(from.Sealed, &seg)
		}
		to := &metadata.Range{
			ID: storage.RangeID{Topic: uid, Timeline: 1}, State: metadata.RangeActive,
			Parents: []metadata.Parent{{Range: from.ID, End: from.SealedEnd}},
		}
		topic, err := w.ImportTopic(t.Context(),
			&metadata.Topic{
				UID: uid, Name: "orders", Nonce: w.NextNonce(), InitialRanges: 1, RestoreTime: 5,
				Policy: root.DefaultPolicy,
			}, []*metadata.Range{from, to}, nil, nil)
		if err != nil {
			t.Fatal(err)
		}
		open := &metadata.OpenSegment{
			TopicName: "orders", Topic: uid, Range: to.ID, Nonce: w.NextNonce(), Replicas: []storage.BrokerID{BrokerA},
			Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("header"), Time: 1,
		}
		if _, err := w.Apply(open); err == nil {
			t.Fatalf("a topic with %d segments takes one more", topic.Segments())
		}
		w.Store.Inject(memstore.Fault{Kind: memstore.HangBefore})
		w.Brokers[BrokerA].Start()
		Pass(time.Minute)
		w.Do(func() { w.Policy.RetentionAge, w.Root.PolicyVersion = tiering.Max(time.Hour), w.Root.PolicyVersion+1 })
		Pass(time.Minute)
		w.MustApply(open)
	})
}

// Otherwise a restore would report the expired object as missing.
func TestManifestRecordsExpiryBeforeDelete(t *testing.T) {
	inv.Covers(t, "INV-T14")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.Brokers[BrokerA].Start()
		w.Await("all in the bucket", w.Tiered)
		Pass(2 * time.Minute)
		seg := w.Topic(topic.UID).Ranges()[0].Sealed[0]
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: manifest.Prefix(ClusterID)})
		w.Do(func() { w.Policy.RetentionAge = tiering.Max(time.Duration(0)) })
		Pass(3 * time.Hour)
		if w.Object(w.KeyOf(seg)) == nil {
			t.Error("it has gone, and the manifest has it")
		}
		w.Store.Heal()
		w.Await("forgotten", func() bool { return len(w.Topic(topic.UID).Ranges()[0].Sealed) == 0 })
		if w.Object(w.KeyOf(seg)) != nil {
			t.Error("it is still there")
		}
	})
}

func TestStalePolicyExpiresNothing(t *testing.T) {
	inv.Covers(t, "INV-C15")
	Bubble(t, func(t *testing.T, w *World) {
		topic, _ := w.FlushedTopic(t)
		Pass(2 * time.Minute)
		current := w.CurrentPolicy()
		w.Do(func() {
			w.Policy.RetentionAge = tiering.Max(time.Second)
			w.CatchUp = func() { w.Policy = current }
		})
		Pass(2 * time.Minute)
		if start := w.Topic(topic.UID).Ranges()[0].Start; start != 0 {
			t.Errorf("records before %d were expired by a policy that had been replaced", start)
		}
	})
}

// The latest segment also stays local for producer deduplication.
func TestEvictionRequiresRecordedObject(t *testing.T) {
	inv.Covers(t, "INV-T2")
	Bubble(t, func(t *testing.T, w *World) {
		w.Policy.LocalAge = tiering.Max(time.Duration(0))
		topic := w.CreateTopic("orders", 1)
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put}) // permanently
		old, newest := w.Seal(topic, 0, 2, BrokerA, BrokerB), w.Seal(topic, 0, 2, BrokerA, BrokerB)
		w.StartAll()
		Pass(2 * time.Hour)
		if w.Topic(topic.UID).Segment(old.ID).WantedReplicas(2) != 2 {
			t.Fatal("copies of a segment that is in no bucket are not wanted any more")
		}
		w.Store.Heal()
		w.Await("all in the bucket", w.Tiered)
		Pass(time.Minute)
		if now := w.Topic(topic.UID); now.Segment(old.ID).WantedReplicas(2) != 0 ||
			now.Segment(newest.ID).WantedReplicas(2) != 0 {
			t.Error("copies are still wanted") // two hours have passed since the seal: no producer needs them
		}
		next := w.Seal(topic, 0, 2, BrokerA, BrokerB)
		w.Await("all in the bucket", w.Tiered)
		Pass(time.Minute)
		if w.Topic(topic.UID).Segment(next.ID).WantedReplicas(2) != 2 {
			t.Error("the newest segment of its range was evicted before the producers' sequences in it have expired")
		}
	})
}

// The order is start offset, replicas, object, metadata. Nothing is deleted while the clock is
// untrusted.
func TestRetentionDeletesInOrder(t *testing.T) {
	inv.Covers(t, "INV-T5", "INV-T12", "INV-R8")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		old := w.Seal(topic, 0, 2, BrokerA)
		stranger := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{99}}, Seq: 1}
		w.Brokers[BrokerA].Disk[stranger] = []byte("nobody here knows it")
		w.Clock = "it is 1970"
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		w.Do(func() { w.Policy.RetentionAge = tiering.Max(time.Minute) })
		Pass(2 * time.Hour)
		if r := w.Topic(topic.UID).Ranges()[0]; r.Start != 0 || len(r.Sealed) != 1 {
			t.Fatalf("%+v was deleted by a wrong clock", r)
		}
		w.Do(func() { w.Clock = "" })
		young := w.Seal(topic, 0, 2, BrokerA)
		w.Await("the start of the range moved", func() bool {
			return w.Topic(topic.UID).Ranges()[0].Start == old.End.Next()
		})
		key := tiering.Name{Segment: old.ID, Attempt: 1}.Key(ClusterID)
		if w.Object(key) == nil {
			t.Error("the object is gone before the grace")
		}
		w.Await("the segment forgotten", func() bool { return w.Topic(topic.UID).Segment(old.ID) == nil })
		if w.Object(key) != nil || w.Brokers[BrokerA].Disk[old.ID] != nil {
			t.Error("object or copy are still there")
		}
		if w.Brokers[BrokerA].Disk[stranger] == nil {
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
	Bubble(t, func(t *testing.T, w *World) {
		w.Policy.RetentionAge = tiering.Max(time.Hour)
		w.Clock = "the clocks of 2 of 3 live brokers are more than 1m0s from this one's"
		topic := w.CreateTopic("orders", 1)
		w.Ahead = year
		future := w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		Pass(time.Minute)
		if !w.Tiered() {
			t.Error("a segment of next year is not uploaded")
		}
		w.Do(func() { w.Clock, w.Ahead = "", 0 })
		Pass(50 * time.Minute)
		if w.Topic(topic.UID).Ranges()[0].Start != 0 {
			t.Fatal("it was deleted too early")
		}
		Pass(20 * time.Minute)
		if w.Topic(topic.UID).Ranges()[0].Start != future.End.Next() {
			t.Error("a segment of next year outlives its retention")
		}

		w.Ahead = -year
		w.Do(func() { w.Clock = "the clock has jumped" })
		w.Seal(topic, 0, 2, BrokerA)
		before := storage.Time(time.Now().Add(w.Ahead + time.Hour).UnixNano())
		for range 2 { // the first answer was lost
			if err := w.Brokers[BrokerA].Service.Retention.CorrectClockJump(t.Context(), before, year); err != nil {
				t.Fatal(err)
			}
		}
		w.Do(func() { w.Clock, w.Ahead = "", 0 })
		Pass(50 * time.Minute)
		if w.Topic(topic.UID).Ranges()[0].Start != future.End.Next() {
			t.Error("records were deleted because the clock was behind when they were written")
		}
		Pass(20 * time.Minute)
		if w.Topic(topic.UID).Ranges()[0].Start == future.End.Next() {
			t.Error("records outlive their retention because the clock was behind when they were written")
		}
	})
}

// Segments without an object are never evicted.
func TestDiskPressureEvictsOldestFirst(t *testing.T) {
	inv.Covers(t, "INV-R7", "INV-T2")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		first := w.Seal(topic, 0, 3, BrokerA, BrokerB)
		second := w.Seal(topic, 0, 3, BrokerA, BrokerB)
		third := w.Seal(topic, 0, 3, BrokerA, BrokerB)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		w.Brokers[BrokerA].Service.Retention.MakeRoom(t.Context(), 1)
		now := w.Topic(topic.UID)
		if got := now.Segment(first.ID).Replicas; len(got) != 1 || got[0] != BrokerB ||
			len(now.Segment(second.ID).Replicas) != 2 {
			t.Errorf("after room for a byte the copies are on %v", got)
		}
		w.Brokers[BrokerA].Service.Retention.MakeRoom(t.Context(), 1<<40)
		now = w.Topic(topic.UID)
		if len(now.Segment(second.ID).Replicas) != 1 || len(now.Segment(third.ID).Replicas) != 2 {
			t.Error("all but the newest should have gone")
		}
	})
}

// The unreachable bucket gets only the requests that overlap with its first failure.
func TestUnreachableBucketDoesNotBlockEviction(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		const unreachable, overlapping = 160, 128 // the second is the length of an objectstore.Pipeline
		w.Fold.Segments = 2 * unreachable         // so that no replica is evicted for folding
		for range unreachable {
			w.Seal(topic, 0, 1, BrokerA)
		}
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		w.LeaveBucket("mem:/other")
		for range 3 {
			w.Seal(topic, 0, 1, BrokerA)
		}
		w.Await("all in the buckets", w.Tiered)
		Pass(2 * time.Hour) // no producer needs them
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Head})
		w.Brokers[BrokerA].Service.Retention.MakeRoom(t.Context(), 1<<40)
		for i, seg := range w.Topic(topic.UID).Ranges()[0].Sealed {
			if stays := len(seg.Replicas) == 1; stays != (i < unreachable) {
				t.Errorf("copy %d stays: %v", i, stays)
			}
		}
		if n := w.Store.Heal(); n == 0 || n > overlapping+1 {
			t.Errorf("the bucket was asked %d times, want 1 to %d", n, overlapping+1)
		}
	})
}

func TestPreviewIncludesEvictionsAfterUploads(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		old := w.Seal(topic, 0, 2, BrokerA)
		w.Seal(topic, 0, 2, BrokerA)
		p := tiering.Policy{Resolved: true, Tiering: true, LocalAge: tiering.Max(time.Duration(0))}
		count := func(bucket string, p tiering.Policy) map[tiering.Kind]int {
			out := map[tiering.Kind]int{}
			s := tier.New(tier.Config{Bucket: bucket}, tier.Deps{
				ControlPlane: w.Brokers[BrokerA], Disk: w.Brokers[BrokerA], Clock: func() string { return "skewed" },
			})
			plan, err := s.Retention.Preview(t.Context(), w.Topic(topic.UID), p)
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
	Bubble(t, func(t *testing.T, w *World) {
		w.Policy.Tiering = false
		w.Seal(w.CreateTopic("orders", 1), 0, 2, BrokerA)
		w.StartAll()
		Pass(topics.RoundInterval + 5*time.Second)
		if w.Tiered() {
			t.Fatal("uploaded although tiering is off")
		}
		w.Do(func() { w.Policy.Tiering, w.Root.PolicyVersion = true, w.Root.PolicyVersion+1 })
		Pass(5 * time.Second)
		if !w.Tiered() {
			t.Error("the change was not seen")
		}
	})
}

func TestCopiesWithoutALocalRetentionLeaveRoomForAnOutage(t *testing.T) {
	for limit, want := range map[tiering.Limit[time.Duration]]int{{}: 6, tiering.Max(1000 * time.Hour): 10} {
		t.Run(limit.Value.String(), func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				w.Policy.LocalAge, w.Policy.ProducerExpiry = limit, 0
				topic := w.CreateTopic("orders", 1)
				for range 10 {
					w.Seal(topic, 0, 2, BrokerA)
				}
				w.StartAll()
				w.Await("all in the bucket", w.Tiered)
				free := w.Topic(topic.UID).Ranges()[0].Sealed[0].Object.Bytes * 5 / 2
				w.Do(func() { w.Brokers[BrokerA].Free = free })
				Pass(time.Minute)
				for i, seg := range w.Topic(topic.UID).Ranges()[0].Sealed {
					if isLocal := len(seg.Replicas) > 0; isLocal != (i >= 10-want) {
						t.Errorf("with the limit %v, segment %d has the replicas %v", limit, i, seg.Replicas)
					}
				}
			})
		})
	}
}
