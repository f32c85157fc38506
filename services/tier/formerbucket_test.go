package tier_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// newest is a topic's newest manifest in a store.
func newest(t *testing.T, s *memstore.Store, uid storage.TopicUID) *manifest.Topic {
	t.Helper()
	m, err := manifest.Newest(t.Context(), s, ClusterID, uid)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// This includes the topic's deletion, and buckets that hold only a manifest. An unreachable bucket
// does not block others.
func TestFormerBucketGetsLatestManifest(t *testing.T) {
	inv.Covers(t, "INV-T14")
	Bubble(t, func(t *testing.T, w *World) {
		topic, deleted := w.CreateTopic("orders", 1), w.CreateTopic("gone", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.Seal(deleted, 0, 2, BrokerA)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		other := w.LeaveBucket("mem:/other")
		goOn := func(want *memstore.Store) {
			t.Helper()
			seg := w.Seal(topic, 0, 2, BrokerA)
			w.Await("all in the bucket", w.Tiered)
			Pass(3 * time.Minute)
			r := newest(t, want, topic.UID).Ranges[0]
			if last := r.Segments[len(r.Segments)-1]; last.Seq != seg.ID.Seq || last.Object == nil {
				t.Errorf("the newest segment that the bucket tells of is %+v, want %d with its object",
					last, seg.ID.Seq)
			}
		}
		goOn(w.Store)
		goOn(other)

		last := w.Topic(topic.UID).Owners()[0]
		w.MustApply(&metadata.AdvanceStart{
			TopicName: "orders", Topic: topic.UID, Range: last.ID, Start: last.Sealed[0].End.Next(),
			Time: storage.Time(time.Now().UnixNano()),
		})
		w.Await("the first segment forgotten", func() bool {
			return w.Topic(topic.UID).Owners()[0].Sealed[0].ID.Seq > 0
		})
		if left := ListKeys(t, w.Store, tiering.TopicPrefix(ClusterID, topic.UID)); len(left) > 0 {
			t.Fatalf("still there: %v", left)
		}
		goOn(w.Store)
		w.KillAll() // what the leader knew is forgotten
		w.StartAll()
		goOn(w.Store)

		w.Store.Inject(memstore.Fault{Kind: memstore.Internal500})
		goOn(other)
		w.Store.Heal()
		goOn(w.Store)

		w.MustApply(
			&metadata.DeleteTopic{Name: "gone", Nonce: w.NextNonce(), Time: storage.Time(time.Now().UnixNano())},
		)
		if err := w.Brokers[BrokerA].Service.Manifests.WriteTombstone(t.Context(), w.Topic(deleted.UID)); err != nil {
			t.Fatal(err)
		}
		if m := newest(t, w.Store, deleted.UID); m.State != manifest.TopicDeleting {
			t.Errorf("the bucket that the topic has left does not say that it was deleted: %+v", m)
		}
	})
}

// The first manifest reaches the bucket after the removal has looked for one there.
func TestLateFirstManifestDoesNotReviveATopic(t *testing.T) {
	inv.Covers(t, "INV-F3")
	for _, forgotten := range []bool{false, true} {
		t.Run(fmt.Sprint("forgotten=", forgotten), func(t *testing.T) { testLateFirstManifest(t, forgotten) })
	}
}

func testLateFirstManifest(t *testing.T, forgotten bool) {
	Bubble(t, func(t *testing.T, w *World) {
		w.SweepInterval = 1000 * time.Hour
		w.StartAll()
		Pass(time.Minute)
		w.Store.Inject(memstore.Fault{Kind: memstore.Throttle503, Op: memstore.Put})
		uid, written := w.CreateTopic("orders", 1).UID, make(chan struct{})
		s := w.Brokers[BrokerB].Service.Manifests
		go func() {
			defer close(written)
			_, _ = s.WriteTopic(t.Context(), "orders", uid)
		}()
		synctest.Wait()
		w.MustApply(&metadata.DeleteTopic{Name: "orders", Nonce: w.NextNonce(), Time: 9})
		must(t, s.WriteTombstone(t.Context(), w.Topic(uid)))
		if forgotten {
			w.MustApply(&metadata.ForgetTopic{Name: "orders", UID: uid})
		}
		w.Store.Heal()
		<-written
		if m := newest(t, w.Store, uid); m.State != manifest.TopicDeleting {
			t.Errorf("a restore would bring the deleted topic back: %+v", m)
		}
	})
}

// The writer of the first manifest loses its quorum or its power, and never sees the deletion.
func TestFirstManifestOfALostWriterDoesNotReviveATopic(t *testing.T) {
	inv.Covers(t, "INV-F3")
	Bubble(t, func(t *testing.T, w *World) {
		w.SweepInterval = 1000 * time.Hour
		w.FlushedTopic(t) // the cluster has claimed the bucket
		topic := w.CreateTopic("brief", 1)
		w.MustApply(&metadata.DeleteTopic{Name: "brief", Nonce: w.NextNonce(), Time: 9})
		must(t, w.Brokers[BrokerB].Service.Manifests.WriteTombstone(t.Context(), w.Topic(topic.UID)))
		must(t, manifest.Write(t.Context(), w.Store, manifests.FromTopic(ClusterID, topic)))
		if m := newest(t, w.Store, topic.UID); m.State != manifest.TopicDeleting {
			t.Errorf("a restore would bring the deleted topic back: %+v", m)
		}
	})
}

// An unreachable bucket delays a topic's removal only for a limited time.
func TestTombstoneIsWrittenAfterBucketRecovers(t *testing.T) {
	inv.Covers(t, "INV-T14")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		w.LeaveBucket("mem:/other")
		w.Store.Inject(memstore.Fault{Kind: memstore.Internal500})
		w.MustApply(
			&metadata.DeleteTopic{Name: "orders", Nonce: w.NextNonce(), Time: storage.Time(time.Now().UnixNano())},
		)
		farewell := func() error {
			return w.Brokers[BrokerA].Service.Manifests.WriteTombstone(t.Context(), w.Topic(topic.UID))
		}
		if farewell() == nil {
			t.Error("it does not wait at all")
		}
		Pass(manifests.TombstoneTimeout)
		if farewell() != nil {
			t.Error("the wait never ended")
		}
		w.MustApply(&metadata.ForgetTopic{Name: "orders", UID: topic.UID})
		Pass(3 * time.Hour)
		w.Store.Heal()
		if m := newest(t, w.Store, topic.UID); m.State != manifest.TopicActive {
			t.Fatalf("the manifest is no longer active: %+v", m)
		}
		Pass(15 * time.Minute)
		if newest(t, w.Store, topic.UID).State != manifest.TopicDeleting {
			t.Error("a restore from there would bring a deleted topic back")
		}
		w.Await("all of it gone", func() bool {
			return len(ListKeys(t, w.Store, manifest.Prefix(ClusterID)+topic.UID.String())) == 0
		})
		if left := ListKeys(t, w.Store, tiering.TopicPrefix(ClusterID, topic.UID)); len(left) > 0 {
			t.Errorf("objects of a deleted topic are left: %v", left)
		}
	})
}
