package tier_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// The clock is simulated, and only requests take time.
const roundTrip, manySegments = 50 * time.Millisecond, 400

func newSlowStore() *memstore.Store { return memstore.New(memstore.Config{Latency: roundTrip}) }

func fillSlowBucket(w *World, name string, segments int) *metadata.Topic {
	topic := w.CreateTopic(name, 1)
	for range segments {
		w.Seal(topic, 0, 2, BrokerA)
	}
	return topic
}

func expireAll(w *World, topic *metadata.Topic) {
	r := w.Topic(topic.UID).Ranges()[0]
	w.MustApply(&metadata.AdvanceStart{
		TopicName: topic.Name, Topic: topic.UID, Range: r.ID, Start: r.SealedEnd.Next(),
		Time: storage.Time(time.Now().UnixNano()),
	})
}

func describeFailures(w *World) string { return w.Brokers[BrokerA].Service.Status().Buckets[0].Failing }

// measureTrips fails if work waits for more than a quarter of a round trip per segment.
func measureTrips(t *testing.T, what string, work func()) {
	t.Helper()
	began := time.Now()
	work()
	trips := float64(time.Since(began)/roundTrip) / manySegments
	t.Logf("%s: %.2f round trips per segment", what, trips)
	if trips > 0.25 {
		t.Fail()
	}
}

// measureBackground is measureTrips for work that starts by itself.
func measureBackground(t *testing.T, what string, hasBegun, isDone func() bool) {
	t.Helper()
	await := func(cond func() bool) {
		for deadline := time.Now().Add(10 * time.Minute); !cond() && time.Now().Before(deadline); {
			Pass(roundTrip)
		}
	}
	await(hasBegun)
	measureTrips(t, what, func() { await(isDone) })
}

func TestBulkWorkOverlapsItsRequests(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.Store, w.Grace = newSlowStore(), time.Second
		topic := fillSlowBucket(w, "orders", manySegments)
		w.StartAll()
		countObjects := func() int { return len(ListKeys(t, w.Store, tiering.TopicPrefix(ClusterID, topic.UID))) }
		w.Await("the claim is granted", func() bool { return countObjects() > 0 })
		measureTrips(t, "upload", func() { must(t, w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil)) })

		n := w.WithSource()
		defer n.KillAll()
		n.Store = newSlowStore()
		n.StartAll()
		Pass(time.Minute)
		measureTrips(t, "restore", func() { must(t, restoreAll(t.Context(), n, "mem:/old", manualAdoption)) })
		measureTrips(t, "backward scan", func() {
			for _, seg := range slices.Backward(n.CachedTopics(0)[0].Ranges()[0].Sealed) {
				_, err := n.Brokers[BrokerA].Service.Buckets.Read(t.Context(), seg, seg.Base, seg.End, 1,
					func(n int) []byte { return make([]byte, n) })
				must(t, err)
			}
		})
		measureTrips(t, "adoption", func() {
			must(t, n.Brokers[BrokerA].Service.Restore.Adopt(t.Context(), "orders", nil))
		})
	})
}

func TestEvictionAndDeletionOverlapTheirRequests(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.Store, w.Grace = newSlowStore(), time.Second
		w.Fold.Segments = manySegments // so that nothing is evicted early for folding
		topic := fillSlowBucket(w, "orders", manySegments)
		segments := func() []*metadata.Segment { return w.Topic(topic.UID).Ranges()[0].Sealed }
		w.StartAll()
		must(t, w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil))
		w.KillAll()
		for _, seg := range segments() {
			w.MustApply(&metadata.DropLocal{
				TopicName: topic.Name, Topic: topic.UID, Segment: seg.ID, ExpectVersion: uint64(seg.ReplicaVersion),
			})
		}
		w.StartAll()
		measureBackground(t, "eviction",
			func() bool { return len(segments()[0].Replicas) == 0 }, func() bool { return w.Evicted(topic) })
		expireAll(w, topic)
		measureBackground(t, "deletion",
			func() bool { return w.Store.Calls(memstore.Delete) > 0 }, func() bool { return len(segments()) == 0 })
	})
}

func TestSweepOverlapsItsRequests(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.Store, w.Grace, w.SweepInterval = newSlowStore(), time.Second, 100*time.Hour
		for i := range manySegments {
			fillSlowBucket(w, fmt.Sprint("t", i, "-"), 1)
		}
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		for _, topic := range w.CachedTopics(0) {
			w.MustApply(&metadata.DeleteTopic{Name: topic.Name, UID: topic.UID, Nonce: w.NextNonce(), Time: 1})
		}
		Pass(5 * time.Minute)
		measureTrips(t, "sweep of deleted topics", func() {
			_, err := w.Brokers[BrokerA].Service.Sweep.SweepBuckets(t.Context(), false)
			must(t, err)
		})
		if left := ListKeys(t, w.Store, tiering.SegmentPrefix(ClusterID)); len(left) > 0 {
			t.Errorf("%d objects are left", len(left))
		}
	})
}

func TestAdoptionOutlastsThrottlingOfEitherBucket(t *testing.T) {
	for _, source := range []bool{true, false} {
		t.Run(map[bool]string{true: "source", false: "target"}[source], func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				fillSlowBucket(w, "orders", 100)
				w.StartAll()
				must(t, w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil))
				n := w.WithSource()
				defer n.KillAll()
				n.StartAll()
				must(t, restoreAll(t.Context(), n, "mem:/old", manualAdoption))
				store := n.Store
				if source {
					store = w.Store
				}
				store.Inject(memstore.Fault{Kind: memstore.Throttle503})
				time.AfterFunc(time.Minute, func() { store.Heal() })
				Pass(20 * time.Second) // the target's lease ends
				must(t, n.Brokers[BrokerA].Service.Restore.Adopt(t.Context(), "orders", nil))
			})
		})
	}
}

func TestThrottledDeletesDoNotDelayManifests(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.Grace = time.Second
		var expiring []*metadata.Topic
		for _, name := range strings.Fields("a b c d e f g h i") {
			expiring = append(expiring, fillSlowBucket(w, name, 1))
		}
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		w.Store.Inject(memstore.Fault{Kind: memstore.Throttle503, Op: memstore.Delete})
		for _, topic := range expiring {
			expireAll(w, topic)
		}
		w.Await("the status names the deletes", func() bool { return strings.HasPrefix(describeFailures(w), "delete") })
		created := w.CreateTopic("new", 1)
		Pass(topics.RoundInterval + time.Second)
		newest(t, w.Store, created.UID)
	})
}

func TestNothingIsEvictedWhileTheBucketCannotBeListed(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic, _ := w.FlushedTopic(t)
		w.Store.Inject(memstore.Fault{Kind: memstore.Invalid400, Op: memstore.List})
		w.Do(func() { w.Brokers[BrokerA].BytesToFree = 1 << 30 })
		Pass(3 * time.Hour)
		if failures := describeFailures(w); w.Evicted(topic) || !strings.Contains(failures, "list") {
			t.Errorf("evicted: %v; the status says %q", w.Evicted(topic), failures)
		}
		w.Store.Heal()
		w.Await("evicted", func() bool { return w.Evicted(topic) })
	})
}

func TestThrottlingBucketDelaysNoOtherBucket(t *testing.T) {
	for _, op := range []memstore.Op{memstore.Put, memstore.Head, memstore.Get} {
		t.Run(string(op), func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				other := memstore.New(memstore.Config{})
				w.Others = map[string]*memstore.Store{"mem:/other": other}
				w.Buckets = map[string]string{"bad": "mem:/other"}
				bad, good := fillSlowBucket(w, "bad", 200), fillSlowBucket(w, "good", 1)
				w.StartAll()
				w.Await("all in the bucket", w.Tiered)
				other.Inject(
					memstore.Fault{Kind: memstore.Throttle503, Op: op, Prefix: tiering.SegmentPrefix(ClusterID)},
				)
				for range 40 {
					w.Seal(bad, 0, 2, BrokerA)
				}
				w.Do(func() {
					w.Policy.LocalAge, w.Root.PolicyVersion = tiering.Max(time.Duration(0)), w.Root.PolicyVersion+1
				})
				Pass(time.Minute)
				seg := w.Seal(good, 0, 2, BrokerA)
				w.Seal(good, 0, 2, BrokerA)
				Pass(topics.RoundInterval + 5*time.Second)
				if w.Topic(good.UID).Segment(seg.ID).Object == nil {
					t.Error("an upload is waiting")
				}
				Pass(3 * time.Minute)
				if len(w.Topic(good.UID).Segment(seg.ID).Replicas) > 0 {
					t.Error("an eviction is waiting")
				}
			})
		})
	}
}

func TestRefusedDeletesAreProbedWithOneKey(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.Grace, w.SweepInterval = time.Second, 100*time.Hour
		topic := fillSlowBucket(w, "orders", 50)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		w.Store.Inject(memstore.Fault{Kind: memstore.DeleteNothing, Op: memstore.Delete})
		expireAll(w, topic)
		Pass(5 * time.Minute)
		before := w.Store.Calls(memstore.Head) // one for each key
		Pass(10 * time.Minute)
		if w.Store.Calls(memstore.Head)-before > 20 {
			t.Errorf("%d keys were tried", w.Store.Calls(memstore.Head)-before)
		}
		w.Store.Heal()
		w.Await("all removed", func() bool { return len(w.Topic(topic.UID).Ranges()[0].Sealed) == 0 })
	})
}
