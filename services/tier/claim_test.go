package tier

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
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func names(t testing.TB, b objectstore.Bucket, prefix string) (out []string) {
	t.Helper()
	if err := objectstore.Each(t.Context(), b, prefix, func(o objectstore.Info) error {
		out = append(out, o.Key)
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	return out
}

// A clone neither writes nor deletes, reports why, and keeps its replicas. The original continues,
// and the clone works with its own bucket.
func TestClonedClusterDoesNotModifyBucket(t *testing.T) {
	inv.Covers(t, "INV-D9", "INV-T2", "INV-T3")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.brokers[brokerA].start()
		w.await("all in the bucket", w.tiered)

		other := newWorld(t)
		defer other.killAll()
		other.store, other.root.Buckets = w.store, w.CachedState().Buckets
		other.policy.LocalAge = tiering.Max(time.Duration(0)) // it would let go of everything
		same := other.topic("orders", 1)
		for range 3 {
			other.seal(same, 0, 3, brokerA)
		}
		other.brokers[brokerA].start()
		w.seal(topic, 0, 2, brokerA)
		w.await("all in the bucket again", w.tiered)
		pass(3 * time.Hour)
		before := names(t, w.store, "")

		service := other.brokers[brokerA].service
		if st := service.Status().Buckets; len(st) != 1 || !strings.Contains(st[0].Fault, claim.Help) {
			t.Errorf("the copy's status does not say what to do: %+v", st)
		}
		if _, err := service.Sweep.SweepBuckets(t.Context(), false); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("the copy sweeps the bucket: %v", err)
		}
		if err := service.Flush(t.Context(), same.Name, nil); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("the copy's flush: %v, want a refusal", err)
		}
		for _, seg := range other.record(same.UID).Owners()[0].Closed {
			if seg.Object != nil || len(seg.Replicas) == 0 {
				t.Errorf("the copy has stored segment %s, or let go of it", seg.ID)
			}
		}
		w.seal(topic, 0, 2, brokerA)
		w.await("all in the bucket at last", w.tiered)
		pass(3 * time.Hour)
		w.audit(true)
		if now := names(t, w.store, ""); len(now) <= len(before) {
			t.Errorf("the original stopped: %v", now)
		}

		w.killAll()
		other.killAll()
		other.policy.Bucket = "mem:/own"
		other.others = map[string]*memstore.Store{"mem:/own": memstore.New(memstore.Config{})}
		other.brokers[brokerA].start()
		other.await("all in a bucket of its own", other.tiered)
	})
}

// A backup ran while the cluster was down. Reclaim succeeds only after that clone has stopped.
func TestReclaim(t *testing.T) {
	inv.Covers(t, "INV-T9", "INV-D9")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA, brokerB)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		w.killAll()
		backup := newWorld(t)
		defer backup.killAll()
		backup.store, backup.root.Buckets = w.store, w.CachedState().Buckets
		backup.startAll()
		pass(time.Minute)
		w.seal(topic, 0, 2, brokerA, brokerB)
		w.startAll()
		pass(time.Minute)
		s := w.brokers[brokerB].service
		if err := s.Reclaim(t.Context(), ""); !errors.Is(err, storage.ErrConflict) {
			t.Fatalf("the copy is at work, and the bucket was reclaimed: %v", err)
		}
		backup.killAll()
		pass(time.Minute)
		if w.tiered() {
			t.Fatal("the missing replica was not reported")
		}
		if err := s.Reclaim(t.Context(), ""); err != nil {
			t.Fatal(err)
		}
		w.await("all in the bucket again", w.tiered)
	})
}

// Newer manifest versions reveal the rollback even if no broker restarted in between.
func TestRolledBackClusterIsDetected(t *testing.T) {
	inv.Covers(t, "INV-D9", "INV-T14")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.brokers[brokerA].start()
		w.seal(topic, 0, 2, brokerA)
		w.await("all in the bucket", w.tiered)
		old := newWorld(t) // as w is now
		defer old.killAll()
		old.store, old.root.Buckets = w.store, w.CachedState().Buckets
		same := old.topic("orders", 1)
		for range 5 {
			w.seal(topic, 0, 2, brokerA)
			pass(2 * time.Minute)
		}
		w.killAll()
		before := names(t, w.store, tiering.SegmentPrefix(cluster))

		seg := old.seal(same, 0, 3, brokerA)
		old.brokers[brokerA].start()
		pass(10 * time.Minute)
		if now := names(t, w.store, tiering.SegmentPrefix(cluster)); old.record(same.UID).Segment(
			seg.ID).Object != nil || !slices.Equal(now, before) {
			t.Errorf("it has uploaded something: %v", now)
		}
		if err := old.brokers[brokerA].service.Flush(t.Context(), same.Name, nil); !errors.Is(err,
			storage.ErrConflict) {
			t.Errorf("flush: %v, want a refusal", err)
		}
		for _, b := range []storage.BrokerID{brokerA, brokerB} { // the one that has found it out, and one that has not
			if b == brokerB {
				old.brokers[b].start()
				pass(time.Minute)
			}
			if err := old.brokers[b].service.Reclaim(t.Context(), ""); !errors.Is(err, storage.ErrConflict) ||
				!strings.Contains(err.Error(), same.Name) {
				t.Errorf("reclaimed, and the next flush would refuse: %v", err)
			}
		}
	})
}

// A moved bucket can be reclaimed by its old URL.
func TestReclaimMoved(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		w.others = map[string]*memstore.Store{"mem:/moved": w.store}
		topic := w.topic("orders", 1)
		w.startAll()
		w.seal(topic, 0, 2, brokerA)
		w.await("in the bucket", w.tiered)
		w.do(func() { w.root.TieringPaused = true })
		if err := w.MoveBucket(t.Context(), root.MoveBucket{
			From: "mem:/", To: "mem:/moved", ExpectVersion: w.CachedState().TieringVersion,
		}); err != nil {
			t.Fatal(err)
		}
		w.do(func() { w.root.TieringPaused = false })
		pass(time.Minute)
		for _, url := range []string{"", "mem:/", "mem:/moved"} {
			if err := w.brokers[brokerB].service.Reclaim(t.Context(), url); err != nil {
				t.Errorf("%q: %v", url, err)
			}
		}
		if err := w.brokers[brokerB].service.Reclaim(t.Context(), "mem:/another"); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("a bucket that is not this cluster's: %v", err)
		}
		w.seal(topic, 0, 2, brokerA)
		w.await("in the bucket", w.tiered)
	})
}

// After a restart, writes wait for the objection period. A new bucket is usable immediately.
func TestUploadsWaitForObjections(t *testing.T) {
	inv.Covers(t, "INV-D9")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		b := w.brokers[brokerA]
		b.start()
		pass(3 * time.Second)
		if !w.tiered() {
			t.Fatal("a new bucket is not written to")
		}
		b.kill()
		w.seal(topic, 0, 2, brokerA)
		b.start()
		pass(claim.ObjectionPeriod - time.Second)
		if w.tiered() {
			t.Fatal("no peer could object")
		}
		if _, err := b.service.Manifests.WriteTopic(t.Context(), topic.Name, topic.UID); err != nil { // it waits
			t.Error(err)
		}
		w.await("all in the bucket", w.tiered)
	})
}

// This also holds while both URLs are in use and after one has moved.
func TestEquivalentBucketURLsShareClaim(t *testing.T) {
	inv.Covers(t, "INV-T9")
	bubble(t, func(t *testing.T, w *world) {
		w.others = map[string]*memstore.Store{"mem:/?region=x": w.store, "mem:/moved": w.store}
		topic := w.topic("orders", 1)
		all := []storage.BrokerID{brokerA, brokerB, brokerC}
		w.startAll()
		for i, url := range []string{"", "mem:/?region=x", "", "mem:/?region=x", "mem:/moved"} {
			w.killAll()
			if url == "mem:/moved" {
				w.do(func() { w.root.TieringPaused = true })
				if err := w.MoveBucket(t.Context(), root.MoveBucket{
					From: "mem:/", To: url, ExpectVersion: w.CachedState().TieringVersion,
				}); err != nil {
					t.Fatal(err)
				}
				w.do(func() { w.root.TieringPaused = false })
			}
			w.do(func() { w.policy.Bucket = url })
			w.seal(topic, 0, 2, all[i%3], all[(i+1)%3])
			w.startAll()
			w.await(fmt.Sprintf("in the bucket as %q", url), w.tiered)
			pass(2 * time.Minute)
			for _, b := range w.brokers {
				for _, st := range b.service.Status().Buckets {
					if st.Fault != "" {
						t.Fatalf("%s: %s", st.URL, st.Fault)
					}
				}
			}
		}
	})
}
