package tier

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func (w *world) keyOf(seg *metadata.Segment) string {
	return tiering.Name{Segment: seg.ID, Base: seg.Base, Attempt: seg.Object.Attempt}.Key(cluster)
}

// Without store checksums, the whole object is verified before eviction and re-uploaded if corrupt.
// With them, only the footer is read.
func TestCorruptObjectPreventsEviction(t *testing.T) {
	inv.Covers(t, "INV-T2")
	for _, sums := range []bool{false, true} {
		t.Run(fmt.Sprint("checksums ", sums), func(t *testing.T) {
			bubble(t, func(t *testing.T, w *world) {
				w.store = memstore.New(memstore.Config{NoChecksums: !sums})
				w.scrubs = 10_000 * time.Hour // it reads footers
				topic := w.topic("orders", 1)
				for range 4 {
					w.seal(topic, 0, 3, brokerA, brokerB)
				}
				w.startAll()
				w.await("all in the bucket", w.tiered)
				segs := w.record(topic.UID).Ranges()[0].Closed
				if !sums {
					for i, at := range []int64{20, int64(segs[1].DataBytes) - 20, int64(segs[2].Object.Bytes) - 20} {
						// Header, batch, footer.
						w.store.Damage(w.keyOf(segs[i]), at)
					}
				}
				w.do(func() {
					w.policy.LocalAge, w.root.PolicyVersion = tiering.Max(time.Duration(0)), w.root.PolicyVersion+1
				})
				w.await("all evicted", func() bool { return w.evicted(topic) })
				if n := w.brokers[brokerA].service.Status().Buckets[0].Cold.Gets; sums && n < 4 {
					// A copy whose record has changed meanwhile is looked at again.
					t.Errorf("the copies of 4 objects went after %d looks into those", n)
				}
				for _, seg := range w.record(topic.UID).Ranges()[0].Closed {
					if !bytes.Equal(w.object(w.keyOf(seg)), w.made[seg.ID].File) {
						t.Errorf("the copies of segment %s are gone, and its object is not whole", seg.ID)
					}
				}
			})
		})
	}
}

// Without a replica, the corruption is only reported.
func TestDeepScrubRepairsCorruptObject(t *testing.T) {
	inv.Covers(t, "INV-T9")
	bubble(t, func(t *testing.T, w *world) {
		w.store = memstore.New(memstore.Config{NoChecksums: true})
		topic := w.topic("orders", 1)
		kept, gone := w.seal(topic, 0, 3, brokerA, brokerB), w.seal(topic, 0, 3, brokerA)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		now := func(seg *metadata.Segment) *metadata.Segment { return w.record(topic.UID).Segment(seg.ID) }
		w.must(&metadata.DropLocal{
			TopicName: "orders", Topic: topic.UID, Segment: gone.ID, ExpectVersion: uint64(now(gone).ReplicaVersion),
		})
		w.await("one evicted", func() bool { return len(now(gone).Replicas) == 0 })
		for _, seg := range []*metadata.Segment{kept, gone} {
			w.store.Damage(w.keyOf(now(seg)), int64(seg.DataBytes)-20)
		}
		pass(2 * time.Hour)
		if seg := now(kept); seg.Object == nil || !bytes.Equal(w.object(w.keyOf(seg)), w.made[seg.ID].File) {
			t.Errorf("the object whose segment has copies is not whole: %+v", seg.Object)
		}
		reported := map[storage.BrokerID]int{}
		for id, b := range w.brokers {
			reported[id] = b.service.Status().Missing
		}
		if reported[brokerA] != 1 || reported[brokerB]+reported[brokerC] != 0 {
			t.Errorf("one damaged object without a copy is reported as %v", reported)
		}
	})
}

// HEAD succeeds for an archived object but GET fails. The status explains this, and eviction
// resumes once it is readable.
func TestArchivedObjectPreventsEviction(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-T16")
	bubble(t, func(t *testing.T, w *world) {
		w.scrubs = 10_000 * time.Hour
		w.policy.LocalAge = tiering.Max(time.Duration(0))
		w.policy.ProducerExpiry = 0
		w.store.Inject(memstore.Fault{
			Kind: memstore.Archived, Op: memstore.Get, Prefix: tiering.SegmentPrefix(cluster),
		})
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA, brokerB, brokerC)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		for _, room := range []uint64{0, 1 << 30} { // by the policy, and because a disk is short
			w.killAll()
			w.brokers[brokerB].room = room
			w.startAll()
			pass(2 * time.Hour)
			if seg := w.record(topic.UID).Ranges()[0].Closed[0]; len(seg.Replicas) != 3 {
				t.Errorf("behind an archived object %d of 3 copies are left", len(seg.Replicas))
			}
		}
		if why := w.brokers[brokerA].service.Status().Buckets[0].ReadFault; !strings.Contains(why,
			objectstore.CodeArchived) {
			t.Errorf("the status says %q", why)
		}
		if w.store.Heal() == 0 {
			t.Error("the bytes were never requested")
		}
		w.await("all evicted", func() bool { return w.evicted(topic) })
	})
}

// The store rejects one topic's storage class.
func TestRejectedTopicDoesNotBlockOthers(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		refused, other := w.topic("refused", 1), w.topic("other", 1)
		w.store.Inject(memstore.Fault{
			Kind: memstore.Invalid400, Op: memstore.Put, Prefix: tiering.TopicPrefix(cluster, refused.UID),
		})
		for range 3 {
			w.seal(refused, 0, 2, brokerA)
		}
		pass(time.Second)
		for range 20 {
			w.seal(other, 0, 2, brokerA)
		}
		w.startAll()
		pass(time.Minute)
		for _, seg := range w.record(other.UID).Ranges()[0].Closed {
			if seg.Object == nil {
				t.Fatalf("segment %d is not in the bucket after a minute", seg.ID.Seq)
			}
		}
		w.store.Heal()
		w.await("all in the bucket", w.tiered)
	})
}
