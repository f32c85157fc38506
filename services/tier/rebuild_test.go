package tier

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/page"
)

// unreadablePages reads a topic's pages from the bucket, and returns the entries that fail.
func (b *broker) unreadablePages(t *metadata.Topic) (out []*metadata.Segment) {
	b.t.Helper()
	for seg := range topics.SealedSegments(b.record(t.UID)) {
		if seg.Folded() == nil || seg.DeleteTime() != 0 {
			continue
		}
		_, err := b.service.Buckets.CheckPage(b.t.Context(), seg)
		if _, bad := errors.AsType[*page.Error](err); bad {
			out = append(out, seg)
		} else if err != nil {
			b.t.Fatal(err)
		}
	}
	return out
}

func TestBadPageIsRebuiltFromFooters(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-T19")
	for name := range pageFaults(t) {
		synctest.Test(t, func(t *testing.T) {
			w := newBackupTwin(t, true)
			defer w.killAll()
			a, b := w.brokers[brokerA], w.brokers[brokerB] // the coordinator, and the broker that notices
			b.start()
			want := b.describeSegments(w, w.orders.UID)
			pageFaults(t)[name](w.store)
			w.do(func() { w.root.TieringPaused = true })
			bad := len(b.unreadablePages(w.orders))
			if pass(time.Minute); bad == 0 || w.record(w.orders.UID) != w.orders {
				t.Fatalf("%s: %d bad pages, or a repair while tiering is paused", name, bad)
			}
			w.do(func() { w.root.TieringPaused = false })
			a.start()
			pass(2 * time.Minute)
			if got := b.describeSegments(w, w.orders.UID); got != want {
				t.Errorf("%s: rebuilt as%s\nwas%s", name, got, want)
			}
			if left, n := b.service.Buckets.BadPages(), w.countFolded(w.orders); len(left) > 0 || n < 9 {
				t.Errorf("%s: %d segments are folded, and bad pages remain: %v", name, n, left)
			}
		})
	}
}

// Absence is no reason to record a loss, so the segments return with their objects.
func TestRebuildKeepsSegmentsWithoutObjects(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-T19")
	synctest.Test(t, func(t *testing.T) {
		w := newBackupTwin(t, true)
		defer w.killAll()
		b := w.brokers[brokerB]
		b.own = memstore.New(memstore.Config{}) // as with an unshared directory
		b.start()
		b.unreadablePages(w.orders)
		if pass(time.Minute); w.record(w.orders.UID) != w.orders {
			t.Fatal("a broker that sees another bucket has changed the topic")
		}
		b.kill()

		b.own = nil
		b.start()
		want, whole := b.describeSegments(w, w.orders.UID), copyOf(t, w.store)
		deleteKeysWith(t, w.store, pageOfSeq5)
		deleteKeysWith(t, w.store, objectOfSeq5)
		b.unreadablePages(w.orders)
		pass(time.Minute)
		left := b.unreadablePages(w.orders)
		if len(left) != 1 || left[0].ID.Seq != 5 || left[0].LastSeq() != 5 || len(b.service.Buckets.BadPages()) != 1 {
			t.Fatalf("unreadable: %+v", left)
		}
		copyObject(t, whole, w.store, keysWith(t, whole, objectOfSeq5)[0])
		w.await("rebuilt", func() bool { return len(b.service.Buckets.BadPages()) == 0 })
		if got := b.describeSegments(w, w.orders.UID); got != want {
			t.Errorf("rebuilt as%s\nwas%s", got, want)
		}
	})
}

func TestRebuildIsRetriedSoonAfterAnOutage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newBackupTwin(t, true)
		defer w.killAll()
		b := w.brokers[brokerB]
		b.start()
		deleteKeysWith(t, w.store, pageOfSeq5)
		w.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.List})
		b.unreadablePages(w.orders)
		if pass(10 * time.Second); len(b.unreadablePages(w.orders)) != 1 {
			t.Fatal("the page was rebuilt without a listing")
		}
		w.store.Heal()
		if pass(time.Minute); len(b.unreadablePages(w.orders)) > 0 {
			t.Error("the page is not rebuilt a minute after the outage")
		}
	})
}

// A page has more entries than a command. The repair is interrupted after its first one.
func TestRebuildOfALargePageResumes(t *testing.T) {
	const count = 2*fold.MaxUnfold + 10
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFoldingWorld(t)
		defer w.killAll()
		w.folds = fold.Config{Segments: count, PageEntries: count, After: time.Second}
		topic := w.topic("orders", 1)
		for range count + 1 {
			w.seal(topic, 0, 1, brokerA)
		}
		a, b := w.brokers[brokerA], w.brokers[brokerB]
		a.start()
		w.await("folded", func() bool { return w.countFolded(topic) == count })
		a.kill()
		deleteKeysWith(t, w.store, allPages)
		unfolds := 0
		w.lose = func(cmd metadata.Command) bool {
			if _, ok := cmd.(*metadata.Unfold); ok {
				unfolds++
			}
			return unfolds == 1
		}
		b.start()
		for _, want := range []error{storage.ErrOutcomeUnknown, nil} {
			err := b.service.Rebuild.Repair(t.Context(), w.record(topic.UID), b.unreadablePages(topic)[0])
			if !errors.Is(err, want) {
				t.Fatal(err)
			}
		}
		all := b.liveSegments(w.record(topic.UID))
		for _, seg := range all {
			if made := w.made[seg.ID]; seg.End != made.End || seg.Digest != made.Digest {
				t.Fatalf("rebuilt as %+v", seg)
			}
		}
		if len(all) != count+1 || unfolds != 3 {
			t.Errorf("%d segments after %d commands", len(all), unfolds)
		}
	})
}
