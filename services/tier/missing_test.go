package tier

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// empty takes everything from the store, as if an older disk had been put in its place.
func (w *world) empty() {
	w.t.Helper()
	if err := errors.Join(w.store.Delete(w.t.Context(), names(w.t, w.store, ""))...); err != nil {
		w.t.Fatal(err)
	}
}

// Flush re-uploads missing objects and manifests, on any broker. An object without a replica is an
// error but does not block the rest.
func TestFlushVerifiesObjectsExist(t *testing.T) {
	inv.Covers(t, "INV-T1")
	bubble(t, func(t *testing.T, w *world) {
		w.scrubs = 10_000 * time.Hour
		topic := w.topic("orders", 1)
		gone := w.seal(topic, 0, 2, brokerA)
		for range 3 {
			w.seal(topic, 0, 2, brokerB, brokerA)
		}
		w.startAll()
		flush := func() error { return w.brokers[brokerC].service.Flush(t.Context(), "orders", nil) }
		if err := flush(); err != nil {
			t.Fatal(err)
		}
		w.empty()
		if err := flush(); err != nil {
			t.Fatal(err)
		}
		w.audit(true)
		if _, err := manifest.Newest(t.Context(), w.store, cluster, topic.UID); err != nil {
			t.Error(err)
		}
		if _, err := manifest.NewestCluster(t.Context(), w.store, cluster); err != nil {
			t.Error(err)
		}

		seg := w.record(topic.UID).Segment(gone.ID)
		w.must(&metadata.DropLocal{
			TopicName: "orders", Topic: topic.UID, Segment: seg.ID, ExpectVersion: uint64(seg.ReplicaVersion),
		})
		w.await("one evicted", func() bool { return len(w.record(topic.UID).Segment(gone.ID).Replicas) == 0 })
		w.empty()
		if err := flush(); !errors.Is(err, storage.ErrCorrupt) ||
			!strings.Contains(err.Error(), "1 objects are missing") {
			t.Errorf("flush with a lost object: %v", err)
		}
		for _, seg := range w.record(topic.UID).Ranges()[0].Closed {
			if seg.ID != gone.ID && w.object(w.keyOf(seg)) == nil {
				t.Errorf("segment %s is not in the bucket", seg.ID)
			}
		}
		if n := w.brokers[brokerC].service.Status().Missing; n != 1 {
			t.Errorf("status tells of %d missing objects", n)
		}
		w.store.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.List})
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := w.brokers[brokerA].service.Flush(ctx, "orders", nil); !errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("flush while the store does not answer: %v", err)
		}
	})
}

// Scrubs run even if brokers restart more often than the scrub interval.
func TestMissingObjectsAreFoundByRestartedBrokers(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-T1")
	bubble(t, func(t *testing.T, w *world) {
		w.scrubs = time.Hour
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		w.empty()
		for range 3 {
			w.killAll()
			w.startAll()
			pass(w.scrubs - time.Minute)
		}
		w.audit(true)
		if len(unexplained(t, w.store)) > 0 {
			t.Error("what was uploaded again is not explained")
		}
	})
}

func TestMissingObjectIsReuploadedBeforeEviction(t *testing.T) {
	inv.Covers(t, "INV-T1", "INV-T2")
	bubble(t, func(_ *testing.T, w *world) {
		w.scrubs = 10_000 * time.Hour
		topic := w.topic("orders", 1)
		seg := w.seal(topic, 0, 2, brokerA, brokerB)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		w.empty()
		w.do(func() {
			w.policy.LocalAge, w.root.PolicyVersion = tiering.Max(time.Duration(0)), w.root.PolicyVersion+1
		})
		w.await("all evicted", func() bool { return len(w.record(topic.UID).Segment(seg.ID).Replicas) == 0 })
		w.audit(true)
	})
}

func TestRemountedDirectoryIsReopened(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		over := memstore.New(memstore.Config{})
		w.mounted.Store(over)
		pass(30 * time.Second)
		seg := w.seal(topic, 0, 2, brokerA)
		w.await("all in the bucket", w.tiered)
		if _, err := over.Head(t.Context(), w.keyOf(w.record(topic.UID).Segment(seg.ID))); err != nil {
			t.Errorf("it went where the old directory is: %v", err)
		}
	})
}
