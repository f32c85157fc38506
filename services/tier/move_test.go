package tier_test

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// After a verified move, reads and uploads use the new location, even though policies have the old
// URL.
func TestMovedBucketIsReadAndWritten(t *testing.T) {
	inv.Covers(t, "INV-T2")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Policy.LocalAge = tiering.Max(time.Duration(0))
		for i := range 5 {
			w.Seal(topic, 0, 1+i, BrokerA)
		}
		w.StartAll()
		w.Await("all evicted", func() bool { return w.Evicted(topic) })
		was := batches(w.Brokers[BrokerA], w.Topic(topic.UID))
		w.KillAll()

		last := tiering.Name{
			Segment: w.Topic(topic.UID).Ranges()[0].Sealed[4].ID, Base: w.Topic(topic.UID).Ranges()[0].Sealed[4].Base,
			Attempt: 1,
		}.Key(ClusterID)
		old, here := w.Store, CopyOf(t, w.Store, last)
		w.Others = map[string]*memstore.Store{"mem:/": memstore.New(memstore.Config{}), "mem:/new": here}
		w.StartAll()
		s, move := w.Brokers[BrokerB].Service, tier.Move{From: "mem:/", To: "mem:/new"}
		if _, err := s.MoveBucket(t.Context(), move); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("moved during uploads: %v", err)
		}
		w.Do(func() { w.Root.TieringPaused, w.Root.TieringVersion = true, w.Root.TieringVersion+1 })
		if got, err := s.MoveBucket(t.Context(), move); err != nil || got.Done || got.Segments != 5 ||
			got.Missing.Count != 1 || got.Missing.First[0].Key != last {
			t.Fatalf("moved without all of it: %+v, %v", got, err)
		}
		CopyObject(t, old, here, last)
		if got, err := s.MoveBucket(t.Context(), move); err != nil || !got.Done {
			t.Fatalf("got %+v, %v; want Done", got, err)
		}
		Pass(time.Second) // a claim renewal may be in flight
		before := writes(w.Others["mem:/"])
		if _, err := s.MoveBucket(t.Context(), tier.Move{From: "mem:/unknown", To: "mem:/new"}); !errors.Is(err,
			storage.ErrInvalid) {
			t.Errorf("a bucket of which nothing is on record has moved: %v", err)
		}
		w.Do(func() { w.Root.TieringPaused, w.Root.TieringVersion = false, w.Root.TieringVersion+1 })
		for _, b := range w.Brokers {
			if got := batches(b, w.Topic(topic.UID)); !bytes.Equal(got, was) {
				t.Errorf("%d bytes are read in the new place, %d were there", len(got), len(was))
			}
		}
		version := w.Topic(topic.UID).MetaVersion
		w.Seal(topic, 0, 3, BrokerA)
		w.Await("all in the new place", w.Tiered)
		Pass(3 * time.Minute)
		if m, err := manifest.Newest(t.Context(), here, ClusterID, topic.UID); err != nil || m.MetaVersion <= version {
			t.Errorf("no manifest in the new place: %+v, %v", m, err)
		}
		if st := s.Status().Buckets; len(st) != 1 || st[0].URL != "mem:/new" {
			t.Errorf("got %+v, want 1 result and URL mem:/new", st)
		}
		if writes(w.Others["mem:/"]) != before {
			t.Error("the old place was written to")
		}
	})
}

func TestMovedBucketGetsTheDeletionsThatItsCopyLacks(t *testing.T) {
	inv.Covers(t, "INV-F3")
	Bubble(t, func(t *testing.T, w *World) {
		w.SweepInterval = 1000 * time.Hour
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 1, BrokerA)
		w.StartAll()
		w.Await("the upload", w.Tiered)
		w.Do(func() { w.Root.TieringPaused, w.Root.TieringVersion = true, w.Root.TieringVersion+1 })
		destination := CopyOf(t, w.Store)
		w.Do(func() { w.Others = map[string]*memstore.Store{"mem:/new": destination} })

		s := w.Brokers[BrokerB].Service
		now := storage.Time(time.Now().UnixNano())
		w.MustApply(&metadata.DeleteTopic{Name: "orders", Nonce: w.NextNonce(), Time: now})
		must(t, s.Manifests.WriteTombstone(t.Context(), w.Topic(topic.UID)))
		w.MustApply(&metadata.ForgetTopic{Name: "orders", UID: topic.UID})
		if got, err := s.MoveBucket(t.Context(), tier.Move{From: "mem:/", To: "mem:/new"}); err != nil || !got.Done {
			t.Fatalf("the move returned %+v, %v", got, err)
		}
		w.Do(func() { w.Root.TieringPaused, w.Root.TieringVersion = false, w.Root.TieringVersion+1 })
		Pass(30 * time.Second)
		if m := newest(t, destination, topic.UID); m.State != manifest.TopicDeleting {
			t.Errorf("the destination's newest manifest is %+v; want a tombstone", m)
		}
	})
}

func TestFlushOfAMovedBucketResumesAndDelaysNoBackup(t *testing.T) {
	inv.Covers(t, "INV-F3")
	Bubble(t, func(t *testing.T, w *World) {
		w.SweepInterval = 1000 * time.Hour
		var all []*metadata.Topic
		for i := range 300 { // more than a page
			all = append(all, w.CreateTopic(fmt.Sprint("t", i), 1))
		}
		w.StartAll()
		Pass(time.Minute)
		w.Do(func() { w.Root.TieringPaused, w.Root.TieringVersion = true, w.Root.TieringVersion+1 })
		destination := CopyOf(t, w.Store)
		w.Do(func() { w.Others = map[string]*memstore.Store{"mem:/new": destination} })
		for _, topic := range all {
			w.MustApply(&metadata.DeleteTopic{Name: topic.Name, Nonce: w.NextNonce(), Time: 1})
			w.MustApply(&metadata.ForgetTopic{Name: topic.Name, UID: topic.UID})
		}
		hung := newest(t, destination, all[0].UID).Ref().Key()
		destination.Inject(memstore.Fault{Kind: memstore.HangBefore, Op: memstore.Get, Prefix: hung})
		_, err := w.Brokers[BrokerB].Service.MoveBucket(t.Context(), tier.Move{From: "mem:/", To: "mem:/new"})
		must(t, err)
		w.Do(func() { w.Root.TieringPaused, w.Root.TieringVersion = false, w.Root.TieringVersion+1 })
		w.Await("the first tombstones", func() bool {
			return newest(t, destination, all[1].UID).State == manifest.TopicDeleting
		})

		Pass(time.Second)
		before := ListKeys(t, destination, manifest.Prefix(w.Root.Cluster))
		w.Do(func() { w.Root.PolicyVersion++ })
		Pass(5 * time.Second)
		if slices.Equal(before, ListKeys(t, destination, manifest.Prefix(w.Root.Cluster))) {
			t.Error("the backup of the policies waits for the flush")
		}

		// A new leader would hang if it read the finished tombstones again.
		w.KillAll()
		destination.Heal()
		finished := newest(t, destination, all[1].UID).Ref().Key()
		destination.Inject(memstore.Fault{Kind: memstore.HangBefore, Op: memstore.Get, Prefix: finished})
		w.StartAll()
		Pass(time.Minute)
		if reads := destination.Heal(); reads > 0 {
			t.Errorf("a finished tombstone was read %d times", reads)
		}
		for _, topic := range all {
			if newest(t, destination, topic.UID).State != manifest.TopicDeleting {
				t.Fatalf("topic %s has no tombstone", topic.Name)
			}
		}
	})
}

func TestMoveRejectsBucketClaimedByClone(t *testing.T) {
	inv.Covers(t, "INV-D9")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.Brokers[BrokerA].Start()
		w.Await("all in the bucket", w.Tiered)
		w.KillAll()
		taken := CopyOf(t, w.Store)
		_, err := taken.Put(t.Context(), tiering.Claim{Epoch: 2}.Key(ClusterID),
			objectstore.ContentOf(tiering.Claim{Epoch: 2, Token: [16]byte{1}}.Encode()), objectstore.PutOptions{})
		if err != nil {
			t.Fatal(err)
		}
		w.Others = map[string]*memstore.Store{"mem:/new": taken}
		w.Root.TieringPaused = true
		w.StartAll()
		if got, err := w.Brokers[BrokerB].Service.MoveBucket(t.Context(),
			tier.Move{From: "mem:/", To: "mem:/new"}); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("got %+v, %v; want ErrConflict", got, err)
		}
	})
}
