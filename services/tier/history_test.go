package tier_test

import (
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/fold"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestObjectThatArrivesAfterThePlanIsRestored(t *testing.T) {
	inv.Covers(t, "INV-B22")
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.StartAll()
		topic, s := w.FoldedTopic("orders", 4), w.Brokers[BrokerA].Service
		// The replica's manifest has seq 5 without an object, and lacks the seqs 6 and 7.
		w.Seal(topic, 0, 2, BrokerA)
		_, err := s.Manifests.WriteTopic(t.Context(), topic.Name, topic.UID)
		must(t, err)
		replica := CopyOf(t, w.Store, "-1-1.seg", "-4-1.seg", "-5-1.seg")
		w.Seal(topic, 0, 2, BrokerA)
		w.Seal(topic, 0, 2, BrokerA)
		w.Await("uploaded", w.Tiered)
		CopyObject(t, w.Store, replica, KeysWith(t, w.Store, "-7-1.seg")[0])

		n := w.WithSource()
		defer n.KillAll()
		n.Others["mem:/old"] = replica
		n.StartAll()
		requireHoles := func(want int) {
			t.Helper()
			plans, err := n.Brokers[BrokerA].Service.Restore.Plans(t.Context(), "mem:/old", ClusterID,
				restore.Options{RestoreID: "one"})
			must(t, err)
			if p := plans[0].Plan; len(p.Holes) != want || p.Segments != 8-want {
				t.Fatalf("%d segments and the holes %+v, want %d holes", p.Segments, p.Holes, want)
			}
		}
		requireHoles(4)
		requireHoles(4)
		for _, key := range KeysWith(t, w.Store, ".seg") {
			CopyObject(t, w.Store, replica, key)
		}
		requireHoles(0)
	})
}

func TestReplayAndAdoptionOverlapTheirRequests(t *testing.T) {
	if testing.Short() {
		t.Skip("it writes two pages of segments")
	}
	const segments = 4096
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.Store, w.Fold = newSlowStore(), fold.Config{After: time.Second}
		topic := fillSlowBucket(w, "orders", segments+1)
		w.Brokers[BrokerA].Start()
		w.Await("folded", func() bool { return w.CountFolded(topic) > segments-64 })
		must(t, w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil))
		w.KillAll()

		n := w.WithSource()
		defer n.KillAll()
		n.Store = newSlowStore()
		b := n.Brokers[BrokerA]
		b.Start()
		Pass(time.Minute)
		must(t, restoreAll(t.Context(), n, "mem:/old", manualAdoption))
		measure := func(what string, want int, work func()) {
			began, gets := time.Now(), w.Store.Calls(memstore.Get)
			work()
			perTrip, gets := segments/int(time.Since(began)/roundTrip), w.Store.Calls(memstore.Get)-gets
			t.Logf("%s: %d objects per round trip, %d GETs", what, perTrip, gets)
			if perTrip < want || gets > segments*101/100 {
				t.Errorf("want %d objects per round trip, and one GET for each", want)
			}
		}
		measure("replay", 80, func() { b.FetchAll("orders") })
		measure("adoption", 30, func() { must(t, b.Service.Restore.Adopt(t.Context(), "orders", nil)) })
	})
}

// One range is sealed, uploaded, evicted, folded, expired and swept at the interval of a topic with
// many such ranges. Every hour, the planner gets that many copies of the range's entries.
func TestLocalRetentionHoldsForTenDays(t *testing.T) {
	inv.Covers(t, "INV-T30")
	if testing.Short() {
		t.Skip("it simulates ten days")
	}
	const day, ranges = 24 * time.Hour, 256
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.CompleteRoot()
		w.Root.Policies[0].SegmentMaxAge = time.Hour
		w.Grace, w.SweepInterval = day, time.Hour
		w.Fold = fold.Config{Segments: 4} // as in a crowded topic
		w.Policy.LocalAge, w.Policy.RetentionAge = tiering.Max(day), tiering.Max(7*day)
		topic, b := w.CreateTopic("orders", 1), w.Brokers[BrokerA]
		b.Start()
		interval := tiering.Budget{
			Policy: w.Policy, SegmentMaxAge: time.Hour, DeleteGrace: day,
			Ranges: ranges, Written: ranges, Folded: ranges,
		}.FindShortestInterval()
		for n := range int(10 * day / interval) {
			w.Seal(topic, 0, 1, BrokerA)
			Pass(interval)
			if n%int(time.Hour/interval) == 0 {
				requireLocalAge(t, b.Service.Topics.Input(w.Topic(topic.UID), w.Policy), ranges)
			}
		}
		oldest := time.Duration(b.Service.Topics.Now() - b.LiveSegments(w.Topic(topic.UID))[0].SealTime)
		stored := time.Duration(len(KeysWith(t, w.Store, ".seg"))) * interval
		t.Logf("interval %v, %d entries per range, readable for %v, stored for %v",
			interval, w.Topic(topic.UID).Segments(), oldest, stored)
		if oldest < 7*day-interval || oldest > 7*day+time.Hour+time.Minute || stored > 8*day+2*time.Hour {
			t.Error("want seven days, and one more in the bucket")
		}
	})
}

// requireLocalAge fails if a topic with copies of in's range would lack a segment locally that is
// within its local retention.
func requireLocalAge(t *testing.T, in tiering.Input, copies uint32) {
	one := append(in.Ranges[0].Segments, tiering.Segment{Open: true})
	isRecent := map[uint32]bool{}
	for i, s := range one[:len(one)-1] {
		one[i].SealedByAge = s.Folded.Segments == 0
		isRecent[s.Seq] = time.Duration(in.Now-max(s.SealTime, s.Folded.NewestSeal)) < in.Policy.LocalAge.Value
		if isRecent[s.Seq] && s.Local == 0 {
			t.Fatalf("segment %d was evicted early", s.Seq)
		}
	}
	in.Ranges, in.OmitReasons = nil, true
	for seq := range copies {
		in.Ranges = append(in.Ranges, tiering.Range{ID: storage.RangeID{Seq: seq}, Segments: slices.Clone(one)})
	}
	for _, a := range tiering.NewPlan(in).Actions {
		if a.Kind == tiering.Evict && isRecent[a.Segment.Seq] {
			t.Fatalf("with %d entries per range, segment %d is evicted early", len(one), a.Segment.Seq)
		}
	}
}

func TestOnlyWrittenRangesLengthenTheBackupInterval(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		b := w.Brokers[BrokerA]
		topics := []*metadata.Topic{w.CreateTopic("a", 256), w.CreateTopic("b", 256)}
		b.Start()
		expect := func(after, want time.Duration) {
			t.Helper()
			Pass(after)
			if got := b.Service.Backup.Interval(); got != want {
				t.Fatalf("the interval is %v, want %v", got, want)
			}
		}
		expect(2*time.Minute, 5*time.Minute)
		for i := range 400 {
			w.Seal(topics[i%2], i/2, 1, BrokerA)
		}
		expect(2*time.Minute, 400*time.Second)
		expect(3*time.Hour, 5*time.Minute)
	})
}
