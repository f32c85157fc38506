package tier_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/claim"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// A clone neither writes nor deletes, reports why, and keeps its replicas. The original continues,
// and the clone works with its own bucket.
func TestClonedClusterDoesNotModifyBucket(t *testing.T) {
	inv.Covers(t, "INV-D9", "INV-T2", "INV-T3")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.Brokers[BrokerA].Start()
		w.Await("all in the bucket", w.Tiered)

		other := NewWorld(t)
		defer other.KillAll()
		other.Store, other.Root.Buckets = w.Store, w.CachedState().Buckets
		other.Policy.LocalAge = tiering.Max(time.Duration(0)) // it would let go of everything
		same := other.CreateTopic("orders", 1)
		for range 3 {
			other.Seal(same, 0, 3, BrokerA)
		}
		other.Brokers[BrokerA].Start()
		w.Seal(topic, 0, 2, BrokerA)
		w.Await("all in the bucket again", w.Tiered)
		Pass(3 * time.Hour)
		before := ListKeys(t, w.Store, "")

		service := other.Brokers[BrokerA].Service
		if st := service.Status().Buckets; len(st) != 1 || !strings.Contains(st[0].Fault, claim.Help) {
			t.Errorf("the copy's status does not say what to do: %+v", st)
		}
		if _, err := service.Sweep.SweepBuckets(t.Context(), false); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("the copy sweeps the bucket: %v", err)
		}
		if err := service.Flush(t.Context(), same.Name, nil); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("the copy's flush: %v, want a refusal", err)
		}
		for _, seg := range other.Topic(same.UID).Owners()[0].Sealed {
			if seg.Object != nil || len(seg.Replicas) == 0 {
				t.Errorf("the copy has stored segment %s, or let go of it", seg.ID)
			}
		}
		w.Seal(topic, 0, 2, BrokerA)
		w.Await("all in the bucket at last", w.Tiered)
		Pass(3 * time.Hour)
		w.CheckBucket(true)
		if now := ListKeys(t, w.Store, ""); len(now) <= len(before) {
			t.Errorf("the original stopped: %v", now)
		}

		w.KillAll()
		other.KillAll()
		other.Policy.Bucket = "mem:/own"
		other.Others = map[string]*memstore.Store{"mem:/own": memstore.New(memstore.Config{})}
		other.Brokers[BrokerA].Start()
		other.Await("all in a bucket of its own", other.Tiered)
	})
}

// A backup ran while the cluster was down. Reclaim succeeds only after that clone has stopped.
func TestReclaim(t *testing.T) {
	inv.Covers(t, "INV-T9", "INV-D9")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA, BrokerB)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		w.KillAll()
		backup := NewWorld(t)
		defer backup.KillAll()
		backup.Store, backup.Root.Buckets = w.Store, w.CachedState().Buckets
		backup.StartAll()
		Pass(time.Minute)
		w.Seal(topic, 0, 2, BrokerA, BrokerB)
		w.StartAll()
		Pass(time.Minute)
		s := w.Brokers[BrokerB].Service
		if err := s.Reclaim(t.Context(), ""); !errors.Is(err, storage.ErrConflict) {
			t.Fatalf("the copy is at work, and the bucket was reclaimed: %v", err)
		}
		backup.KillAll()
		Pass(time.Minute)
		if w.Tiered() {
			t.Fatal("the missing replica was not reported")
		}
		if err := s.Reclaim(t.Context(), ""); err != nil {
			t.Fatal(err)
		}
		w.Await("all in the bucket again", w.Tiered)
	})
}

// Newer manifest versions reveal the rollback even if no broker restarted in between.
func TestRolledBackClusterIsDetected(t *testing.T) {
	inv.Covers(t, "INV-D9", "INV-T14")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Brokers[BrokerA].Start()
		w.Seal(topic, 0, 2, BrokerA)
		w.Await("all in the bucket", w.Tiered)
		old := NewWorld(t) // as w is now
		defer old.KillAll()
		old.Store, old.Root.Buckets = w.Store, w.CachedState().Buckets
		same := old.CreateTopic("orders", 1)
		for range 5 {
			w.Seal(topic, 0, 2, BrokerA)
			Pass(2 * time.Minute)
		}
		w.KillAll()
		before := ListKeys(t, w.Store, tiering.SegmentPrefix(ClusterID))

		seg := old.Seal(same, 0, 3, BrokerA)
		old.Brokers[BrokerA].Start()
		Pass(10 * time.Minute)
		if now := ListKeys(t, w.Store, tiering.SegmentPrefix(ClusterID)); old.Topic(same.UID).Segment(
			seg.ID).Object != nil || !slices.Equal(now, before) {
			t.Errorf("it has uploaded something: %v", now)
		}
		if err := old.Brokers[BrokerA].Service.Flush(t.Context(), same.Name, nil); !errors.Is(err,
			storage.ErrConflict) {
			t.Errorf("flush: %v, want a refusal", err)
		}
		for _, b := range []storage.BrokerID{BrokerA, BrokerB} { // the one that has found it out, and one that has not
			if b == BrokerB {
				old.Brokers[b].Start()
				Pass(time.Minute)
			}
			if err := old.Brokers[b].Service.Reclaim(t.Context(), ""); !errors.Is(err, storage.ErrConflict) ||
				!strings.Contains(err.Error(), same.Name) {
				t.Errorf("reclaimed, and the next flush would refuse: %v", err)
			}
		}
	})
}

// A moved bucket can be reclaimed by its old URL.
func TestReclaimMoved(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.Others = map[string]*memstore.Store{"mem:/moved": w.Store}
		topic := w.CreateTopic("orders", 1)
		w.StartAll()
		w.Seal(topic, 0, 2, BrokerA)
		w.Await("in the bucket", w.Tiered)
		w.Do(func() { w.Root.TieringPaused = true })
		if err := w.MoveBucket(t.Context(), root.MoveBucket{
			From: "mem:/", To: "mem:/moved", ExpectVersion: w.CachedState().TieringVersion,
		}); err != nil {
			t.Fatal(err)
		}
		w.Do(func() { w.Root.TieringPaused = false })
		Pass(time.Minute)
		for _, url := range []string{"", "mem:/", "mem:/moved"} {
			if err := w.Brokers[BrokerB].Service.Reclaim(t.Context(), url); err != nil {
				t.Errorf("%q: got %v, want no error", url, err)
			}
		}
		if err := w.Brokers[BrokerB].Service.Reclaim(t.Context(), "mem:/another"); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("a bucket that is not this cluster's: %v", err)
		}
		w.Seal(topic, 0, 2, BrokerA)
		w.Await("in the bucket", w.Tiered)
	})
}

// After a restart, writes wait for the objection period. A new bucket is usable immediately.
func TestUploadsWaitForObjections(t *testing.T) {
	inv.Covers(t, "INV-D9")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		b := w.Brokers[BrokerA]
		b.Start()
		Pass(3 * time.Second)
		if !w.Tiered() {
			t.Fatal("a new bucket is not written to")
		}
		b.Kill()
		w.Seal(topic, 0, 2, BrokerA)
		b.Start()
		Pass(claim.ObjectionPeriod - time.Second)
		if w.Tiered() {
			t.Fatal("no peer could object")
		}
		if _, err := b.Service.Manifests.WriteTopic(t.Context(), topic.Name, topic.UID); err != nil { // it waits
			t.Error(err)
		}
		w.Await("all in the bucket", w.Tiered)
	})
}

// This also holds while both URLs are in use and after one has moved.
func TestEquivalentBucketURLsShareClaim(t *testing.T) {
	inv.Covers(t, "INV-T9")
	Bubble(t, func(t *testing.T, w *World) {
		w.Others = map[string]*memstore.Store{"mem:/?region=x": w.Store, "mem:/moved": w.Store}
		topic := w.CreateTopic("orders", 1)
		all := []storage.BrokerID{BrokerA, BrokerB, BrokerC}
		w.StartAll()
		for i, url := range []string{"", "mem:/?region=x", "", "mem:/?region=x", "mem:/moved"} {
			w.KillAll()
			if url == "mem:/moved" {
				w.Do(func() { w.Root.TieringPaused = true })
				if err := w.MoveBucket(t.Context(), root.MoveBucket{
					From: "mem:/", To: url, ExpectVersion: w.CachedState().TieringVersion,
				}); err != nil {
					t.Fatal(err)
				}
				w.Do(func() { w.Root.TieringPaused = false })
			}
			w.Do(func() { w.Policy.Bucket = url })
			w.Seal(topic, 0, 2, all[i%3], all[(i+1)%3])
			w.StartAll()
			w.Await(fmt.Sprintf("in the bucket as %q", url), w.Tiered)
			Pass(2 * time.Minute)
			for _, b := range w.Brokers {
				for _, st := range b.Service.Status().Buckets {
					if st.Fault != "" {
						t.Fatalf("%s: got %s, want no Fault", st.URL, st.Fault)
					}
				}
			}
		}
	})
}
