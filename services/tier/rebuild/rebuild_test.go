package rebuild_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/malachilog/malachi/e2e/inv"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/fold"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/page"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// unreadablePages reads a topic's pages from the bucket, and returns the entries that fail.
func unreadablePages(b *Broker, t *metadata.Topic) (out []*metadata.Segment) {
	b.T.Helper()
	for seg := range topics.SealedSegments(b.Topic(t.UID)) {
		if seg.Folded() == nil || seg.DeleteTime() != 0 {
			continue
		}
		_, err := b.Service.Buckets.CheckPage(b.T.Context(), seg)
		if _, bad := errors.AsType[*page.Error](err); bad {
			out = append(out, seg)
		} else if err != nil {
			b.T.Fatal(err)
		}
	}
	return out
}

func TestBadPageIsRebuiltFromFooters(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-T19")
	for name := range PageFaults(t) {
		synctest.Test(t, func(t *testing.T) {
			w := NewBackupTwin(t, true)
			defer w.KillAll()
			a, b := w.Brokers[BrokerA], w.Brokers[BrokerB] // the coordinator, and the broker that notices
			b.Start()
			want := b.DescribeSegments(w, w.Orders.UID)
			PageFaults(t)[name](w.Store)
			w.Do(func() { w.Root.TieringPaused = true })
			bad := len(unreadablePages(b, w.Orders))
			Pass(time.Minute)
			if bad == 0 || w.Topic(w.Orders.UID) != w.Orders {
				t.Fatalf("%s: %d bad pages, or a repair while tiering is paused", name, bad)
			}
			w.Do(func() { w.Root.TieringPaused = false })
			a.Start()
			Pass(2 * time.Minute)
			if got := b.DescribeSegments(w, w.Orders.UID); got != want {
				t.Errorf("%s: rebuilt as%s\nwas%s", name, got, want)
			}
			if left, n := b.Service.Buckets.BadPages(), w.CountFolded(w.Orders); len(left) > 0 || n < 9 {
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
		w := NewBackupTwin(t, true)
		defer w.KillAll()
		b := w.Brokers[BrokerB]
		b.Own = memstore.New(memstore.Config{}) // as with an unshared directory
		b.Start()
		unreadablePages(b, w.Orders)
		Pass(time.Minute)
		if w.Topic(w.Orders.UID) != w.Orders {
			t.Fatal("a broker that sees another bucket has changed the topic")
		}
		b.Kill()

		b.Own = nil
		b.Start()
		want, whole := b.DescribeSegments(w, w.Orders.UID), CopyOf(t, w.Store)
		DeleteKeysWith(t, w.Store, PageOfSeq5)
		DeleteKeysWith(t, w.Store, ObjectOfSeq5)
		unreadablePages(b, w.Orders)
		Pass(time.Minute)
		left := unreadablePages(b, w.Orders)
		if len(left) != 1 || left[0].ID.Seq != 5 || left[0].LastSeq() != 5 || len(b.Service.Buckets.BadPages()) != 1 {
			t.Fatalf("unreadable: %+v", left)
		}
		CopyObject(t, whole, w.Store, KeysWith(t, whole, ObjectOfSeq5)[0])
		w.Await("rebuilt", func() bool { return len(b.Service.Buckets.BadPages()) == 0 })
		if got := b.DescribeSegments(w, w.Orders.UID); got != want {
			t.Errorf("rebuilt as%s\nwas%s", got, want)
		}
	})
}

func TestRebuildIsRetriedSoonAfterAnOutage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := NewBackupTwin(t, true)
		defer w.KillAll()
		b := w.Brokers[BrokerB]
		b.Start()
		DeleteKeysWith(t, w.Store, PageOfSeq5)
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.List})
		unreadablePages(b, w.Orders)
		Pass(10 * time.Second)
		if len(unreadablePages(b, w.Orders)) != 1 {
			t.Fatal("the page was rebuilt without a listing")
		}
		w.Store.Heal()
		Pass(time.Minute)
		if len(unreadablePages(b, w.Orders)) > 0 {
			t.Error("the page is not rebuilt a minute after the outage")
		}
	})
}

// A page has more entries than a command. The repair is interrupted after its first one.
func TestRebuildOfALargePageResumes(t *testing.T) {
	const count = 2*fold.MaxUnfold + 10
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := NewFoldingWorld(t)
		defer w.KillAll()
		w.Fold = fold.Config{Segments: count, PageEntries: count, After: time.Second}
		topic := w.CreateTopic("orders", 1)
		for range count + 1 {
			w.Seal(topic, 0, 1, BrokerA)
		}
		a, b := w.Brokers[BrokerA], w.Brokers[BrokerB]
		a.Start()
		w.Await("folded", func() bool { return w.CountFolded(topic) == count })
		a.Kill()
		DeleteKeysWith(t, w.Store, AllPages)
		unfolds := 0
		w.LoseResponse = func(cmd metadata.Command) bool {
			if _, ok := cmd.(*metadata.Unfold); ok {
				unfolds++
			}
			return unfolds == 1
		}
		b.Start()
		for _, want := range []error{storage.ErrOutcomeUnknown, nil} {
			err := b.Service.Rebuild.Repair(t.Context(), w.Topic(topic.UID), unreadablePages(b, topic)[0])
			if !errors.Is(err, want) {
				t.Fatal(err)
			}
		}
		all := b.LiveSegments(w.Topic(topic.UID))
		for _, seg := range all {
			if made := w.Made[seg.ID]; seg.End != made.End || seg.Digest != made.Digest {
				t.Fatalf("rebuilt as %+v", seg)
			}
		}
		if len(all) != count+1 || unfolds != 3 {
			t.Errorf("%d segments after %d commands", len(all), unfolds)
		}
	})
}
