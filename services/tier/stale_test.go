package tier

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// flushedTopic starts the brokers with a topic of one uploaded segment.
func (w *world) flushedTopic(t *testing.T) (*metadata.Topic, *metadata.Segment) {
	topic := w.topic("orders", 1)
	seg := w.seal(topic, 0, 2, brokerA)
	w.startAll()
	if err := w.brokers[brokerA].service.Flush(t.Context(), "orders", nil); err != nil {
		t.Fatal(err)
	}
	return topic, w.record(topic.UID).Segment(seg.ID)
}

// A vnode that cannot be read may hold a restored topic that reads the object.
func TestNoObjectIsDeletedWhileAVnodeIsUnknown(t *testing.T) {
	inv.Covers(t, "INV-C15")
	bubble(t, func(t *testing.T, w *world) {
		w.grace = time.Minute
		topic, seg := w.flushedTopic(t)
		key := w.brokers[brokerA].service.Buckets.Key(seg)
		w.vnodeDown.Store(true)
		w.must(&metadata.AdvanceStart{
			TopicName: "orders", Topic: topic.UID, Range: seg.ID.Range, Start: seg.End.Next(),
			Time: storage.Time(time.Now().UnixNano()),
		})
		pass(25 * time.Minute)
		if w.object(key) == nil {
			t.Fatal("the object was deleted")
		}
		w.vnodeDown.Store(false)
		w.await("the object is deleted", func() bool { return w.object(key) == nil })
	})
}

func TestStalePolicyExpiresNothing(t *testing.T) {
	inv.Covers(t, "INV-C15")
	bubble(t, func(t *testing.T, w *world) {
		topic, _ := w.flushedTopic(t)
		pass(2 * time.Minute)
		current := w.now().policy
		w.do(func() {
			w.policy.RetentionAge = tiering.Max(time.Second)
			w.catchUp = func() { w.policy = current }
		})
		pass(2 * time.Minute)
		if start := w.record(topic.UID).Ranges()[0].Start; start != 0 {
			t.Errorf("records before %d were expired by a policy that had been replaced", start)
		}
	})
}
