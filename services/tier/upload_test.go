package tier_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestDeletedTopicDoesNotBlockUploads(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		gone, other := w.CreateTopic("gone", 1), w.CreateTopic("other", 1)
		w.Store.Inject(memstore.Fault{
			Kind: memstore.Denied403, Op: memstore.Put, Prefix: tiering.SegmentPrefix(ClusterID),
		})
		for range 3 {
			w.Seal(gone, 0, 1, BrokerA)
		}
		w.Brokers[BrokerA].Start()
		Pass(time.Minute)
		w.MustApply(
			&metadata.DeleteTopic{Name: "gone", Nonce: w.NextNonce(), Time: storage.Time(time.Now().UnixNano())},
		)
		w.MustApply(&metadata.ForgetTopic{Name: "gone", UID: gone.UID})
		w.Store.Heal()
		Pass(time.Minute)
		w.Seal(other, 0, 1, BrokerA)
		Pass(5 * time.Second)
		if !w.Tiered() {
			t.Error("a segment is not in the bucket after five looks")
		}
	})
}

func TestFlushDoesNotWaitForTheBackoffOfARecoveredBucket(t *testing.T) {
	for _, asked := range []storage.BrokerID{BrokerA, BrokerB} {
		check := func(t *testing.T, w *World) {
			topic := w.CreateTopic("orders", 1)
			w.Store.Inject(memstore.Fault{
				Kind: memstore.Denied403, Op: memstore.Put, Prefix: tiering.SegmentPrefix(ClusterID),
			})
			id := w.Seal(topic, 0, 1, BrokerA).ID
			w.StartAll()
			attempts := func() uint32 { return w.Topic(topic.UID).Segment(id).Attempt }
			flush := func(timeout time.Duration) error {
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				return w.Brokers[asked].Service.Flush(ctx, "orders", nil)
			}
			if err := flush(2 * time.Minute); err == nil || attempts() > 30 {
				t.Fatalf("during the outage: %d attempts, %v", attempts(), err)
			}
			for before := attempts(); attempts() == before; {
				Pass(time.Second)
			}
			Pass(10 * time.Second)
			w.Store.Heal()
			if err := flush(3 * time.Second); err != nil {
				t.Errorf("at broker %s: %v", asked, err)
			}
		}
		t.Run(asked.String(), func(t *testing.T) { Bubble(t, check) })
	}
}

// Its uploads stop, which must not look like a complete backup.
func TestSegmentsOfATopicWithoutAPolicyCountAsWaiting(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.Policy.Tiering, w.Policy.Resolved = false, false
		w.Seal(w.CreateTopic("orders", 1), 0, 2, BrokerA)
		w.StartAll()
		Pass(time.Minute)
		if st := w.Brokers[BrokerA].Service.Status(); st.Waiting != 1 || st.Oldest < time.Minute {
			t.Errorf("%d segments wait, for %v", st.Waiting, st.Oldest)
		}
	})
}

func TestRepairedReplicaIsUploadedSoon(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		log, a, topic := listen(w), w.Brokers[BrokerA], w.CreateTopic("bad", 1)
		id := w.Seal(topic, 0, 2, BrokerA).ID
		a.Disk[id][100] ^= 1
		a.Start()
		w.Await("the upload fails", func() bool { return strings.Contains(log.String(), "replica is corrupt") })
		w.Do(func() { a.Disk[id] = w.Made[id].File })
		Pass(20 * time.Second)
		if w.Topic(topic.UID).Segment(id).Object == nil {
			t.Error("the repaired replica is not uploaded")
		}
	})
}

// Corrupt replicas are not blamed on the bucket, are logged rarely, and are uploaded once repaired.
func TestCorruptReplicasDoNotBlockUploads(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	Bubble(t, func(t *testing.T, w *World) {
		log, a := listen(w), w.Brokers[BrokerA]
		bad, other := w.CreateTopic("bad", 1), w.CreateTopic("other", 1)
		for range 2 {
			a.Disk[w.Seal(bad, 0, 2, BrokerA).ID][100] ^= 1
		}
		a.Start()
		Pass(time.Minute)
		seg := w.Seal(other, 0, 1, BrokerA)
		Pass(5 * time.Second)
		if w.Topic(other.UID).Segment(seg.ID).Object == nil {
			t.Error("a good copy waits for rotten ones")
		}
		Pass(6 * time.Hour)
		if st := a.Service.Status().Buckets; len(st) != 1 || st[0].Failing != "" {
			t.Errorf("the bucket is blamed: %+v", st)
		}
		w.Do(func() {
			for id := range a.Disk {
				a.Disk[id] = w.Made[id].File
			}
		})
		w.Await("all in the bucket", w.Tiered)
		a.Kill()
		if n := strings.Count(log.String(), "replica is corrupt"); n > 2*16 {
			t.Errorf("%d warnings of two copies in six hours", n)
		}
	})
}
