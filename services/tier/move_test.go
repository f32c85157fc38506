package tier

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// copyOf is another store with the same objects, but for those whose names hold one of these.
func copyOf(t *testing.T, from *memstore.Store, but ...string) *memstore.Store {
	t.Helper()
	to := memstore.New(memstore.Config{})
	err := objectstore.Each(t.Context(), from, "", func(o objectstore.Info) error {
		if !slices.ContainsFunc(but, func(s string) bool { return strings.Contains(o.Key, s) }) {
			copyObject(t, from, to, o.Key)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return to
}

func copyObject(t *testing.T, from, to *memstore.Store, key string) {
	t.Helper()
	body, _, err := from.Get(t.Context(), key, objectstore.Whole)
	if err != nil {
		t.Fatal(err)
	}
	raw, err := io.ReadAll(body)
	if err = errors.Join(err, body.Close()); err != nil {
		t.Fatal(err)
	}
	if _, err := to.Put(t.Context(), key, objectstore.ContentOf(raw), objectstore.PutOptions{}); err != nil {
		t.Fatal(err)
	}
}

// After a verified move, reads and uploads use the new location, even though policies have the old
// URL.
func TestMovedBucketIsReadAndWritten(t *testing.T) {
	inv.Covers(t, "INV-T2")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.policy.LocalAge = tiering.Max(time.Duration(0))
		for i := range 5 {
			w.seal(topic, 0, 1+i, brokerA)
		}
		w.startAll()
		w.await("all evicted", func() bool { return w.evicted(topic) })
		was := w.brokers[brokerA].batches(w.record(topic.UID))
		w.killAll()

		last := tiering.Name{
			Segment: w.record(topic.UID).Ranges()[0].Closed[4].ID, Base: w.record(topic.UID).Ranges()[0].Closed[4].Base,
			Attempt: 1,
		}.Key(cluster)
		old, here := w.store, copyOf(t, w.store, last)
		w.others = map[string]*memstore.Store{"mem:/": memstore.New(memstore.Config{}), "mem:/new": here}
		w.startAll()
		s, move := w.brokers[brokerB].service, Move{From: "mem:/", To: "mem:/new"}
		if _, err := s.MoveBucket(t.Context(), move); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("moved during uploads: %v", err)
		}
		w.do(func() { w.root.TieringPaused, w.root.TieringVersion = true, w.root.TieringVersion+1 })
		if got, err := s.MoveBucket(t.Context(), move); err != nil || got.Done || got.Segments != 5 ||
			got.Missing.Count != 1 || got.Missing.First[0].Key != last {
			t.Fatalf("moved without all of it: %+v, %v", got, err)
		}
		copyObject(t, old, here, last)
		if got, err := s.MoveBucket(t.Context(), move); err != nil || !got.Done {
			t.Fatalf("%+v, %v", got, err)
		}
		pass(time.Second) // a claim renewal may be in flight
		before := writes(w.others["mem:/"])
		if _, err := s.MoveBucket(t.Context(), Move{From: "mem:/unknown", To: "mem:/new"}); !errors.Is(err,
			storage.ErrInvalid) {
			t.Errorf("a bucket of which nothing is on record has moved: %v", err)
		}
		w.do(func() { w.root.TieringPaused, w.root.TieringVersion = false, w.root.TieringVersion+1 })
		for _, b := range w.brokers {
			if got := b.batches(w.record(topic.UID)); !bytes.Equal(got, was) {
				t.Errorf("%d bytes are read in the new place, %d were there", len(got), len(was))
			}
		}
		version := w.record(topic.UID).MetaVersion
		w.seal(topic, 0, 3, brokerA)
		w.await("all in the new place", w.tiered)
		pass(3 * time.Minute)
		if m, err := manifest.Newest(t.Context(), here, cluster, topic.UID); err != nil || m.MetaVersion <= version {
			t.Errorf("no manifest in the new place: %+v, %v", m, err)
		}
		if st := s.Status().Buckets; len(st) != 1 || st[0].URL != "mem:/new" {
			t.Errorf("%+v", st)
		}
		if writes(w.others["mem:/"]) != before {
			t.Error("the old place was written to")
		}
	})
}

func TestMoveRejectsBucketClaimedByClone(t *testing.T) {
	inv.Covers(t, "INV-D9")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.brokers[brokerA].start()
		w.await("all in the bucket", w.tiered)
		w.killAll()
		taken := copyOf(t, w.store)
		_, err := taken.Put(t.Context(), tiering.Claim{Epoch: 2}.Key(cluster),
			objectstore.ContentOf(tiering.Claim{Epoch: 2, Token: [16]byte{1}}.Encode()), objectstore.PutOptions{})
		if err != nil {
			t.Fatal(err)
		}
		w.others = map[string]*memstore.Store{"mem:/new": taken}
		w.root.TieringPaused = true
		w.startAll()
		if got, err := w.brokers[brokerB].service.MoveBucket(t.Context(),
			Move{From: "mem:/", To: "mem:/new"}); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("%+v, %v", got, err)
		}
	})
}
