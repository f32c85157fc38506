package tier_test

import (
	"errors"
	"strings"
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

// This covers recorded evictions, disk pressure (which is logged) and deletions in the bucket.
func TestNothingIsDeletedWhilePaused(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-T2")
	Bubble(t, func(t *testing.T, w *World) {
		log := listen(w)
		topic, deleted := w.CreateTopic("orders", 1), w.CreateTopic("deleted", 1)
		seg, _ := w.Seal(topic, 0, 2, BrokerA), w.Seal(topic, 0, 2, BrokerA)
		condemned := tiering.Name{Segment: w.Seal(deleted, 0, 2, BrokerA).ID, Attempt: 1}.Key(ClusterID)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		Pass(2 * time.Hour) // no producer needs them
		set := func(paused bool) {
			w.Do(func() { w.Root.TieringPaused, w.Root.TieringVersion = paused, w.Root.TieringVersion+1 })
		}
		set(true)
		now := w.Topic(topic.UID).Segment(seg.ID)
		// Its leader did not know yet.
		w.MustApply(&metadata.DropLocal{
			TopicName: topic.Name, Topic: topic.UID, Segment: seg.ID, ExpectVersion: uint64(now.ReplicaVersion),
		})
		w.MustApply(
			&metadata.DeleteTopic{Name: "deleted", Nonce: w.NextNonce(), Time: storage.Time(time.Now().UnixNano())},
		)
		s := w.Brokers[BrokerA].Service
		for range 3 {
			Pass(time.Hour)
			s.Retention.MakeRoom(t.Context(), 1<<40)
			s.Retention.MakeRoom(t.Context(), 1<<40)
		}
		for i, seg := range w.Topic(topic.UID).Ranges()[0].Sealed {
			if len(seg.Replicas) != 1 {
				t.Errorf("copy %d is gone", i)
			}
		}
		if _, err := s.Sweep.SweepBuckets(t.Context(), false); !errors.Is(err, storage.ErrConflict) ||
			w.Object(condemned) == nil {
			t.Errorf("the bucket was swept: %v", err)
		}
		if got, err := s.Sweep.SweepBuckets(t.Context(), true); err != nil || got[0].Removed.Count == 0 {
			t.Errorf("a dry run: %+v, %v", got, err)
		}
		set(false)
		w.Await("swept", func() bool { return w.Object(condemned) == nil })
		s.Retention.MakeRoom(t.Context(), 1<<40)
		if !w.Evicted(topic) {
			t.Error("copies stay although tiering was resumed")
		}
		w.KillAll()
		if n := strings.Count(log.String(), "malachi tiering resume"); n != 3 {
			t.Errorf("the full disk was reported %d times", n)
		}
	})
}

// Adopt must not report success either, or the operator might delete the source.
func TestNothingIsAdoptedWhilePaused(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		if err := w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		w.KillAll()

		n := NewWorld(t)
		defer n.KillAll()
		n.Cluster, n.Others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.Store}
		n.StartAll()
		s := n.Brokers[BrokerB].Service
		if _, err := s.Restore.Topic(t.Context(), "mem:/old", ClusterID, topic.UID, manualAdoption); err != nil {
			t.Fatal(err)
		}
		adopt := func() (done int, err error) {
			err = s.Restore.Adopt(t.Context(), "orders", func(a restore.Adopted) { done = a.Segments })
			return done, err
		}
		n.Do(func() {
			n.LoseResponse = func(cmd metadata.Command) bool { // under the world's lock
				if _, begins := cmd.(*metadata.RaiseAttempt); begins {
					n.Root.TieringPaused = true
				}
				return false
			}
		})
		for _, when := range []string{"paused meanwhile", "paused"} {
			if done, err := adopt(); done != 0 || !errors.Is(err, storage.ErrConflict) {
				t.Errorf("%s: %d segments are copied, %v", when, done, err)
			}
		}
		if _, err := s.Restore.Topic(t.Context(), "mem:/old", ClusterID, topic.UID,
			restore.Options{As: "copy"}); !errors.Is(err, storage.ErrConflict) || len(n.CachedTopics(0)) != 1 {
			t.Errorf("restored under another name: %v", err)
		}
		n.Do(func() { n.LoseResponse, n.Root.TieringPaused = nil, false })
		if done, err := adopt(); done != 1 || err != nil {
			t.Errorf("resumed: %d segments are copied, %v", done, err)
		}
	})
}
