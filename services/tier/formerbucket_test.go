package tier

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// newest is a topic's newest manifest in a store.
func newest(t *testing.T, s *memstore.Store, uid storage.TopicUID) *manifest.Topic {
	t.Helper()
	m, err := manifest.Newest(t.Context(), s, cluster, uid)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// leave has all topics go to another bucket from now on.
func (w *world) leave(url string) *memstore.Store {
	other := memstore.New(memstore.Config{})
	w.do(func() {
		w.others = map[string]*memstore.Store{url: other}
		w.policy.Bucket, w.root.PolicyVersion = url, w.root.PolicyVersion+1
	})
	return other
}

// This includes the topic's deletion, and buckets that hold only a manifest. An unreachable bucket
// does not block others.
func TestFormerBucketGetsLatestManifest(t *testing.T) {
	inv.Covers(t, "INV-T14")
	bubble(t, func(t *testing.T, w *world) {
		topic, deleted := w.topic("orders", 1), w.topic("gone", 1)
		w.seal(topic, 0, 2, brokerA)
		w.seal(deleted, 0, 2, brokerA)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		other := w.leave("mem:/other")
		goOn := func(want *memstore.Store) {
			t.Helper()
			seg := w.seal(topic, 0, 2, brokerA)
			w.await("all in the bucket", w.tiered)
			pass(3 * time.Minute)
			r := newest(t, want, topic.UID).Ranges[0]
			if last := r.Segments[len(r.Segments)-1]; last.Seq != seg.ID.Seq || last.Object == nil {
				t.Errorf("the newest segment that the bucket tells of is %+v, want %d with its object",
					last, seg.ID.Seq)
			}
		}
		goOn(w.store)
		goOn(other)

		last := w.record(topic.UID).Owners()[0]
		w.must(&metadata.AdvanceStart{
			TopicName: "orders", Topic: topic.UID, Range: last.ID, Start: last.Closed[0].End.Next(),
			Time: storage.Time(time.Now().UnixNano()),
		})
		w.await("the first segment forgotten", func() bool {
			return w.record(topic.UID).Owners()[0].Closed[0].ID.Seq > 0
		})
		if left := names(t, w.store, tiering.TopicPrefix(cluster, topic.UID)); len(left) > 0 {
			t.Fatalf("still there: %v", left)
		}
		goOn(w.store)
		w.killAll() // what the leader knew is forgotten
		w.startAll()
		goOn(w.store)

		w.store.Inject(memstore.Fault{Kind: memstore.Internal500})
		goOn(other)
		w.store.Heal()
		goOn(w.store)

		w.must(&metadata.DeleteTopic{Name: "gone", Nonce: w.nonce(), Time: storage.Time(time.Now().UnixNano())})
		if err := w.brokers[brokerA].service.Manifests.WriteTombstone(t.Context(), w.record(deleted.UID)); err != nil {
			t.Fatal(err)
		}
		if m := newest(t, w.store, deleted.UID); m.State != manifest.TopicDeleting {
			t.Errorf("the bucket that the topic has left does not say that it was deleted: %+v", m)
		}
	})
}

// An unreachable bucket delays a topic's removal only for a limited time.
func TestTombstoneIsWrittenAfterBucketRecovers(t *testing.T) {
	inv.Covers(t, "INV-T14")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		w.leave("mem:/other")
		w.store.Inject(memstore.Fault{Kind: memstore.Internal500})
		w.must(&metadata.DeleteTopic{Name: "orders", Nonce: w.nonce(), Time: storage.Time(time.Now().UnixNano())})
		farewell := func() error {
			return w.brokers[brokerA].service.Manifests.WriteTombstone(t.Context(), w.record(topic.UID))
		}
		if farewell() == nil {
			t.Error("it does not wait at all")
		}
		if pass(manifests.TombstoneTimeout); farewell() != nil {
			t.Error("the wait never ended")
		}
		w.must(&metadata.ForgetTopic{Name: "orders", UID: topic.UID})
		pass(3 * time.Hour)
		w.store.Heal()
		if m := newest(t, w.store, topic.UID); m.State != manifest.TopicActive {
			t.Fatalf("the manifest is no longer active: %+v", m)
		}
		if pass(15 * time.Minute); newest(t, w.store, topic.UID).State != manifest.TopicDeleting {
			t.Error("a restore from there would bring a deleted topic back")
		}
		w.await("all of it gone", func() bool {
			return len(names(t, w.store, manifest.Prefix(cluster)+topic.UID.String())) == 0
		})
		if left := names(t, w.store, tiering.TopicPrefix(cluster, topic.UID)); len(left) > 0 {
			t.Errorf("objects of a deleted topic are left: %v", left)
		}
	})
}
