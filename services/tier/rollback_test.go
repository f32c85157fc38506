package tier

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// The sweep never deletes objects that the restored topic reads, and the cluster keeps its claim.
// After adoption the old objects are unreferenced.
func TestRestoreFromOwnPrefixAfterRollback(t *testing.T) {
	inv.Covers(t, "INV-T3", "INV-T14")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		for range 3 {
			w.seal(topic, 0, 2, brokerA)
		}
		w.startAll()
		if err := w.brokers[brokerA].service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		was := w.brokers[brokerA].batches(w.record(topic.UID))
		w.killAll()
		pass(2 * time.Hour) // beyond the grace

		back := newWorld(t)
		defer back.killAll()
		back.store = w.store
		back.startAll()
		a := back.brokers[brokerA].service
		pass(time.Minute)
		if err := a.Reclaim(t.Context(), ""); err != nil {
			t.Fatal(err)
		}
		r, err := a.Restore.Topic(t.Context(), "mem:/", cluster, topic.UID, restore.Options{})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := a.Restore.Topic(t.Context(), "mem:/", cluster, topic.UID, restore.Options{}); !errors.Is(err,
			storage.ErrTopicExists) {
			t.Errorf("a second time: %v", err)
		}
		whole := func(when string) {
			t.Helper()
			if _, err := a.Sweep.SweepBuckets(t.Context(), false); err != nil {
				t.Errorf("%s: %v", when, err)
			}
			if got := back.brokers[brokerB].batches(back.record(r.Plan.State.UID)); !bytes.Equal(got, was) {
				t.Fatalf("%s: %d of %d bytes are left", when, len(got), len(was))
			}
		}
		whole("restored")
		w.store.Inject(memstore.Fault{
			Kind: memstore.Throttle503, Op: memstore.Put, Prefix: tiering.SegmentPrefix(cluster), Skip: 1,
		})
		for range 2 {
			if err := a.Restore.Adopt(t.Context(), "orders", nil); err == nil {
				t.Error("all was copied to a store that throttles")
			}
			whole("copied in part")
		}
		w.store.Heal()
		if err := a.Restore.Adopt(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		pass(2 * time.Hour)
		whole("copied")
		other := back.topic("other", 1)
		back.seal(other, 0, 2, brokerA)
		back.await("all in the bucket", back.tiered)

		back.must(&metadata.DeleteTopic{Name: "orders", Nonce: back.nonce(), Time: storage.Time(time.Now().UnixNano())})
		if _, err := a.Restore.Topic(t.Context(), "mem:/", cluster, r.Plan.State.UID,
			restore.Options{}); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("a topic that was deleted here comes back: %v", err)
		}
	})
}

// Objects that a restored topic reads are kept until copied, even if they expire in the original
// topic.
func TestBorrowedObjectsStay(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-T3")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		for range 3 {
			w.seal(topic, 0, 2, brokerA)
		}
		w.startAll()
		a := w.brokers[brokerA].service
		if err := a.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		was := w.brokers[brokerA].batches(w.record(topic.UID))
		w.store.Inject(memstore.Fault{
			Kind: memstore.Throttle503, Op: memstore.Put, Prefix: tiering.SegmentPrefix(cluster),
		})
		r, err := a.Restore.Topic(t.Context(), "mem:/", cluster, topic.UID, restore.Options{As: "copy"})
		if err == nil {
			t.Fatal("all was copied to a store that throttles")
		}
		old := w.record(topic.UID).Ranges()[0]
		w.must(&metadata.AdvanceStart{
			TopicName: "orders", Topic: topic.UID, Range: old.ID, Start: old.SealedEnd.Next(),
			Time: storage.Time(time.Now().UnixNano()),
		})
		pass(3 * time.Hour)
		if got := w.brokers[brokerA].batches(w.record(r.Plan.State.UID)); !bytes.Equal(got, was) {
			t.Fatalf("%d of %d bytes are left", len(got), len(was))
		}
		w.store.Heal()
		if err := a.Restore.Adopt(t.Context(), "copy", nil); err != nil {
			t.Fatal(err)
		}
		pass(3 * time.Hour)
		if n := len(w.record(topic.UID).Ranges()[0].Closed); n != 0 {
			t.Errorf("%d segments marked for deletion are still in the metadata", n)
		}
		if got := w.brokers[brokerA].batches(w.record(r.Plan.State.UID)); !bytes.Equal(got, was) {
			t.Errorf("%d of %d bytes are left", len(got), len(was))
		}
	})
}
