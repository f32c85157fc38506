package tier_test

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// The sweep never deletes objects that the restored topic reads, and the cluster keeps its claim.
// After adoption the old objects are unreferenced.
func TestRestoreFromOwnPrefixAfterRollback(t *testing.T) {
	inv.Covers(t, "INV-T3", "INV-T14")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		for range 3 {
			w.Seal(topic, 0, 2, BrokerA)
		}
		w.StartAll()
		if err := w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		was := batches(w.Brokers[BrokerA], w.Topic(topic.UID))
		w.KillAll()
		Pass(2 * time.Hour) // beyond the grace

		back := NewWorld(t)
		defer back.KillAll()
		back.Store = w.Store
		back.StartAll()
		a := back.Brokers[BrokerA].Service
		Pass(time.Minute)
		if err := a.Reclaim(t.Context(), ""); err != nil {
			t.Fatal(err)
		}
		r, err := a.Restore.Topic(t.Context(), "mem:/", ClusterID, topic.UID, manualAdoption)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := a.Restore.Topic(t.Context(), "mem:/", ClusterID, topic.UID, restore.Options{}); !errors.Is(err,
			storage.ErrTopicExists) {
			t.Errorf("a second time: %v", err)
		}
		whole := func(when string) {
			t.Helper()
			if _, err := a.Sweep.SweepBuckets(t.Context(), false); err != nil {
				t.Errorf("%s: got %v, want no error", when, err)
			}
			if got := batches(back.Brokers[BrokerB], back.Topic(r.Plan.State.UID)); !bytes.Equal(got, was) {
				t.Fatalf("%s: %d of %d bytes are left", when, len(got), len(was))
			}
		}
		whole("restored")
		w.Store.Inject(memstore.Fault{
			Kind: memstore.Throttle503, Op: memstore.Put, Prefix: tiering.SegmentPrefix(ClusterID), Skip: 1,
		})
		for range 2 {
			if err := a.Restore.Adopt(t.Context(), "orders", nil); err == nil {
				t.Error("all was copied to a store that throttles")
			}
			whole("copied in part")
		}
		w.Store.Heal()
		if err := a.Restore.Adopt(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		Pass(2 * time.Hour)
		whole("copied")
		other := back.CreateTopic("other", 1)
		back.Seal(other, 0, 2, BrokerA)
		back.Await("all in the bucket", back.Tiered)

		back.MustApply(
			&metadata.DeleteTopic{Name: "orders", Nonce: back.NextNonce(), Time: storage.Time(time.Now().UnixNano())},
		)
		if _, err := a.Restore.Topic(t.Context(), "mem:/", ClusterID, r.Plan.State.UID,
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
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		for range 3 {
			w.Seal(topic, 0, 2, BrokerA)
		}
		w.StartAll()
		a := w.Brokers[BrokerA].Service
		if err := a.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		was := batches(w.Brokers[BrokerA], w.Topic(topic.UID))
		w.Store.Inject(memstore.Fault{
			Kind: memstore.Throttle503, Op: memstore.Put, Prefix: tiering.SegmentPrefix(ClusterID),
		})
		r, err := a.Restore.Topic(t.Context(), "mem:/", ClusterID, topic.UID, restore.Options{As: "copy"})
		if err == nil {
			t.Fatal("all was copied to a store that throttles")
		}
		old := w.Topic(topic.UID).Ranges()[0]
		w.MustApply(&metadata.AdvanceStart{
			TopicName: "orders", Topic: topic.UID, Range: old.ID, Start: old.SealedEnd.Next(),
			Time: storage.Time(time.Now().UnixNano()),
		})
		Pass(3 * time.Hour)
		if got := batches(w.Brokers[BrokerA], w.Topic(r.Plan.State.UID)); !bytes.Equal(got, was) {
			t.Fatalf("%d of %d bytes are left", len(got), len(was))
		}
		w.Store.Heal()
		if err := a.Restore.Adopt(t.Context(), "copy", nil); err != nil {
			t.Fatal(err)
		}
		Pass(3 * time.Hour)
		if n := len(w.Topic(topic.UID).Ranges()[0].Sealed); n != 0 {
			t.Errorf("%d segments marked for deletion are still in the metadata", n)
		}
		if got := batches(w.Brokers[BrokerA], w.Topic(r.Plan.State.UID)); !bytes.Equal(got, was) {
			t.Errorf("%d of %d bytes are left", len(got), len(was))
		}
	})
}
