package tier

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// This covers recorded evictions, disk pressure (which is logged) and deletions in the bucket.
func TestNothingIsDeletedWhilePaused(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-T2")
	bubble(t, func(t *testing.T, w *world) {
		log := w.listen()
		topic, deleted := w.topic("orders", 1), w.topic("deleted", 1)
		seg, _ := w.seal(topic, 0, 2, brokerA), w.seal(topic, 0, 2, brokerA)
		condemned := tiering.Name{Segment: w.seal(deleted, 0, 2, brokerA).ID, Attempt: 1}.Key(cluster)
		w.startAll()
		w.await("all in the bucket", w.tiered)
		pass(2 * time.Hour) // no producer needs them
		set := func(paused bool) {
			w.do(func() { w.root.TieringPaused, w.root.TieringVersion = paused, w.root.TieringVersion+1 })
		}
		set(true)
		now := w.record(topic.UID).Segment(seg.ID)
		// Its leader did not know yet.
		w.must(&metadata.DropLocal{
			TopicName: topic.Name, Topic: topic.UID, Segment: seg.ID, ExpectVersion: uint64(now.ReplicaVersion),
		})
		w.must(&metadata.DeleteTopic{Name: "deleted", Nonce: w.nonce(), Time: storage.Time(time.Now().UnixNano())})
		s := w.brokers[brokerA].service
		for range 3 {
			pass(time.Hour)
			s.Retention.MakeRoom(t.Context(), 1<<40)
			s.Retention.MakeRoom(t.Context(), 1<<40)
		}
		for i, seg := range w.record(topic.UID).Ranges()[0].Closed {
			if len(seg.Replicas) != 1 {
				t.Errorf("copy %d is gone", i)
			}
		}
		if _, err := s.Sweep.SweepBuckets(t.Context(), false); !errors.Is(err, storage.ErrConflict) ||
			w.object(condemned) == nil {
			t.Errorf("the bucket was swept: %v", err)
		}
		if got, err := s.Sweep.SweepBuckets(t.Context(), true); err != nil || got[0].Removed.Count == 0 {
			t.Errorf("a dry run: %+v, %v", got, err)
		}
		set(false)
		w.await("swept", func() bool { return w.object(condemned) == nil })
		if s.Retention.MakeRoom(t.Context(), 1<<40); !w.evicted(topic) {
			t.Error("copies stay although tiering was resumed")
		}
		w.killAll()
		if n := strings.Count(log.String(), "malachi tiering resume"); n != 3 {
			t.Errorf("the full disk was reported %d times", n)
		}
	})
}

// Adopt must not report success either, or the operator might delete the source.
func TestNothingIsAdoptedWhilePaused(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.startAll()
		if err := w.brokers[brokerA].service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		w.killAll()

		n := newWorld(t)
		defer n.killAll()
		n.cluster, n.others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.store}
		n.startAll()
		s := n.brokers[brokerB].service
		if _, err := s.Restore.Topic(t.Context(), "mem:/old", cluster, topic.UID, restore.Options{}); err != nil {
			t.Fatal(err)
		}
		adopt := func() (done int, err error) {
			err = s.Restore.Adopt(t.Context(), "orders", func(a restore.Adopted) { done = a.Segments })
			return done, err
		}
		n.do(func() {
			n.lose = func(cmd metadata.Command) bool { // under the world's lock
				if _, begins := cmd.(*metadata.RaiseAttempt); begins {
					n.root.TieringPaused = true
				}
				return false
			}
		})
		for _, when := range []string{"paused meanwhile", "paused"} {
			if done, err := adopt(); done != 0 || !errors.Is(err, storage.ErrConflict) {
				t.Errorf("%s: %d segments are copied, %v", when, done, err)
			}
		}
		if _, err := s.Restore.Topic(t.Context(), "mem:/old", cluster, topic.UID,
			restore.Options{As: "copy"}); !errors.Is(err, storage.ErrConflict) || len(n.CachedTopics(0)) != 1 {
			t.Errorf("restored under another name: %v", err)
		}
		n.do(func() { n.lose, n.root.TieringPaused = nil, false })
		if done, err := adopt(); done != 1 || err != nil {
			t.Errorf("resumed: %d segments are copied, %v", done, err)
		}
	})
}
