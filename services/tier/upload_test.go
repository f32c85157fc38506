package tier

import (
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestDeletedTopicDoesNotBlockUploads(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		gone, other := w.topic("gone", 1), w.topic("other", 1)
		w.store.Inject(memstore.Fault{
			Kind: memstore.Denied403, Op: memstore.Put, Prefix: tiering.SegmentPrefix(cluster),
		})
		for range 3 {
			w.seal(gone, 0, 1, brokerA)
		}
		w.brokers[brokerA].start()
		pass(time.Minute)
		w.must(&metadata.DeleteTopic{Name: "gone", Nonce: w.nonce(), Time: storage.Time(time.Now().UnixNano())})
		w.must(&metadata.ForgetTopic{Name: "gone", UID: gone.UID})
		w.store.Heal()
		pass(time.Minute)
		w.seal(other, 0, 1, brokerA)
		pass(5 * time.Second)
		if !w.tiered() {
			t.Error("a segment is not in the bucket after five looks")
		}
	})
}

// Corrupt replicas are not blamed on the bucket, are logged rarely, and are uploaded once repaired.
func TestCorruptReplicasDoNotBlockUploads(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	bubble(t, func(t *testing.T, w *world) {
		log, a := w.listen(), w.brokers[brokerA]
		bad, other := w.topic("bad", 1), w.topic("other", 1)
		for range 2 {
			a.disk[w.seal(bad, 0, 2, brokerA).ID][100] ^= 1
		}
		a.start()
		pass(time.Minute)
		seg := w.seal(other, 0, 1, brokerA)
		pass(5 * time.Second)
		if w.record(other.UID).Segment(seg.ID).Object == nil {
			t.Error("a good copy waits for rotten ones")
		}
		pass(6 * time.Hour)
		if st := a.service.Status().Buckets; len(st) != 1 || st[0].Failing != "" {
			t.Errorf("the bucket is blamed: %+v", st)
		}
		w.do(func() {
			for id := range a.disk {
				a.disk[id] = w.made[id].File
			}
		})
		w.await("all in the bucket", w.tiered)
		a.kill()
		if n := strings.Count(log.String(), "replica is corrupt"); n > 2*12 {
			t.Errorf("%d warnings of two copies in six hours", n)
		}
	})
}
