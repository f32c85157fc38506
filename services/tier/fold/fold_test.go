package fold_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/page"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestEvictedSegmentsAreFoldedIntoFullPages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := NewFoldingWorld(t)
		w.StartAll()
		defer w.KillAll()
		topic := w.FoldedTopic("orders", 10)
		if got := topic.Segments(); got != 4 {
			t.Errorf("%d entries, want two full pages, half a page and the newest segment", got)
		}
		for id, made := range w.Made {
			seg, err := w.Brokers[BrokerC].Service.Buckets.Segment(t.Context(), topic, id)
			if err != nil || seg.End != made.End || seg.Digest != made.Digest {
				t.Errorf("segment %s: %+v, %v", id, seg, err)
			}
		}
	})
}

func put(w *World, key string, content []byte) {
	w.T.Helper()
	if _, err := w.Store.Put(w.T.Context(), key, objectstore.ContentOf(content), objectstore.PutOptions{}); err != nil {
		w.T.Fatal(err)
	}
}

func TestDefaultPolicyKeepsOnlyTheNewestSmallSegmentsLocal(t *testing.T) {
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.Policy.LocalAge = tiering.Limit[time.Duration]{}
		topic := w.CreateTopic("orders", 1)
		for range 6 {
			w.Seal(topic, 0, 1, BrokerA)
		}
		w.StartAll()
		w.Await("folded", func() bool { return w.CountFolded(topic) == 4 })
		Pass(3 * time.Minute)
		if _, n := w.Topic(topic.UID).CountReplicasOn(BrokerA); n != 2 {
			t.Errorf("%d local copies, want the newest two", n)
		}
	})
}

func TestEntriesAreFoldedOnlyOnceTheirPageIsReadable(t *testing.T) {
	inv.Covers(t, "INV-T19")
	FoldingBubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		for range 3 {
			w.Seal(topic, 0, 1, BrokerA)
		}
		w.StartAll()
		for _, f := range []memstore.Fault{{Kind: memstore.Denied403, Op: memstore.Put}, {Kind: memstore.WrongBody, Op: memstore.Get}} {
			f.Prefix = page.Prefix(ClusterID)
			w.Store.Inject(f)
			Pass(5 * time.Minute)
			if n := w.CountFolded(topic); w.Store.Heal() == 0 || n > 0 {
				t.Fatalf("%+v: %d segments are folded, or the fault was not met", f, n)
			}
		}
		w.Await("folded", func() bool { return w.CountFolded(topic) == 2 })
	})
}

// A fold may be about to record the page.
func TestSweepKeepsPagesThatNoEntryNames(t *testing.T) {
	inv.Covers(t, "INV-T19")
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.Grace = time.Minute
		w.StartAll()
		topic := w.FoldedTopic("orders", 4)
		r := topic.Ranges()[0]
		file, ref, err := (&page.Page{Range: r.ID, Entries: []page.Entry{r.Last().PageEntry()}}).Encode()
		if err != nil {
			t.Fatal(err)
		}
		put(w, ref.Key(ClusterID, r.ID), file)
		before := ListKeys(t, w.Store, page.Prefix(ClusterID))
		Pass(2 * w.Grace)
		if got := w.MustSweep(); !slices.Equal(ListKeys(t, w.Store, page.Prefix(ClusterID)), before) ||
			got.Unknown.Count > 0 {
			t.Errorf("the sweep removed %v and does not know %v", got.Removed.First, got.Unknown.First)
		}
	})
}

func TestBadPageFailsOnlyTheReadsThatNeedIt(t *testing.T) {
	inv.Covers(t, "INV-T19")
	for name, spoil := range map[string]func(w *World, key, foreign string){
		"missing": func(w *World, key, _ string) { w.Store.Delete(w.T.Context(), []string{key}) },
		"corrupt": func(w *World, key, _ string) { w.Store.Damage(key, 100) },
		"foreign": func(w *World, key, foreign string) { put(w, key, w.Object(foreign)) },
	} {
		t.Run(name, func(t *testing.T) {
			FoldingBubble(t, func(t *testing.T, w *World) {
				w.Grace = time.Minute
				w.StartAll()
				other, topic := w.FoldedTopic("other", 4), w.FoldedTopic("orders", 6)
				b := w.Restart()
				key := b.Service.Buckets.PageKey(topic.Ranges()[0].Sealed[0])
				good := w.Object(key)
				spoil(w, key, b.Service.Buckets.PageKey(other.Ranges()[0].Sealed[0]))
				expectBadPage(b, topic, key)
				put(w, key, good)
				b.Service.Audit.Scrub(t.Context())
				if st := b.Service.Status(); len(st.BadPages) > 0 || len(b.FetchAll("orders")) != 8*3+3 {
					t.Errorf("after the repair: %v", st.BadPages)
				}
			})
		})
	}
}

// expectBadPage checks the effects of an unreadable first page of a topic.
func expectBadPage(b *Broker, topic *metadata.Topic, key string) {
	t, r := b.T, topic.Ranges()[0]
	objects := ListKeys(t, b.Store, tiering.SegmentPrefix(ClusterID))
	// Without listings, the page is not rebuilt.
	b.Store.Inject(
		memstore.Fault{Kind: memstore.Denied403, Op: memstore.List, Prefix: tiering.SegmentPrefix(ClusterID)},
	)
	_, err := b.Fetcher().Fetch(t.Context(), &v1.FetchRequest{Topic: topic.Name, Start: Earliest()})
	if e, ok := errors.AsType[*rpc.Error](err); !ok || e.Reason != v1.Reason_DATA_CORRUPT ||
		!strings.Contains(e.Error(), key) {
		t.Fatalf("a read of the page's segments: %v", err)
	}
	later := timestamppb.New(time.Unix(0, int64(r.Sealed[0].SealTime+1)))
	if _, err := b.Fetcher().Fetch(t.Context(), &v1.FetchRequest{
		Topic: topic.Name, Start: &v1.StartPosition{At: &v1.StartPosition_Time{Time: later}},
	}); err != nil {
		t.Errorf("a read after the page's segments: %v", err)
	}
	if st := b.Service.Status(); len(st.BadPages) != 1 || st.BadPages[0].Key != key || st.Missing != 1 {
		t.Errorf("status: %v, %d missing", st.BadPages, st.Missing)
	}
	// The limit falls within the page. New segments are still folded.
	b.Do(func() {
		b.Policy.RetentionBytes = tiering.Max(8 * r.Last().Object.Bytes)
	})
	b.Seal(topic, 0, 3, BrokerA)
	b.Seal(topic, 0, 3, BrokerA)
	b.Await("folded", func() bool { return b.CountFolded(topic) == 8 })
	Pass(3 * b.Grace)
	b.Store.Heal()
	b.MustSweep()
	now := ListKeys(t, b.Store, tiering.SegmentPrefix(ClusterID))
	if start := b.Topic(topic.UID).Ranges()[0].Start; start != 0 || len(now) != len(objects)+2 {
		t.Errorf("the range starts at %d, and %d of %d objects are left", start, len(now), len(objects)+2)
	}
	b.Do(func() { b.Policy.RetentionBytes = tiering.Limit[uint64]{} })
}

func TestFlushAndAuditFindMissingFoldedData(t *testing.T) {
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.StartAll()
		topic := w.FoldedTopic("orders", 8)
		b := w.Restart()
		seg := segmentsOf(b, topic)[5]
		w.Store.Delete(t.Context(), []string{b.Service.Buckets.Key(seg)})
		if !b.Service.Audit.ScrubFolded(t.Context()) || b.Service.Status().Missing != 1 {
			t.Errorf("the audit found %d missing objects", b.Service.Status().Missing)
		}
		key := b.Service.Buckets.PageKey(topic.Ranges()[0].Sealed[0])
		w.Store.Delete(t.Context(), []string{key})
		if err := b.Service.Flush(t.Context(), "orders", nil); !errors.Is(err, storage.ErrCorrupt) ||
			!strings.Contains(err.Error(), key) {
			t.Errorf("flush: %v", err)
		}
	})
}

// A whole folded entry expires during an outage, but is removed only after the manifest.
func TestFoldedEntryOutlivesTheManifestThatNamesIt(t *testing.T) {
	inv.Covers(t, "INV-T19")
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.Grace = time.Minute
		w.StartAll()
		topic := w.FoldedTopic("orders", 4)
		r, b := topic.Ranges()[0], w.Restart()
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: manifest.Prefix(ClusterID)})
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Get, Prefix: page.Prefix(ClusterID)})
		w.Do(func() { w.Policy.RetentionBytes = tiering.Max(r.Last().Object.Bytes) })
		w.Await("expired", func() bool { return w.Topic(topic.UID).Ranges()[0].Start == r.Last().Base })
		w.Store.Heal()
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: manifest.Prefix(ClusterID)})
		Pass(3 * w.Grace)
		stale := func(string, storage.RangeID) storage.Offset { return 0 }
		if err := b.Service.Sweep.RemoveDeleted(t.Context(), w.Topic(topic.UID), stale); err != nil {
			t.Fatal(err)
		}
		w.MustSweep()
		if n := len(ListKeys(t, w.Store, tiering.SegmentPrefix(ClusterID))); n != 5 || w.CountFolded(topic) != 4 {
			t.Fatalf("before the manifest is written: %d objects, %d folded segments", n, w.CountFolded(topic))
		}
		w.Store.Heal()
		w.Await("removed", func() bool { return w.CountFolded(topic) == 0 })
		w.MustSweep()
		objects := ListKeys(t, w.Store, tiering.SegmentPrefix(ClusterID))
		if n := len(objects) + len(ListKeys(t, w.Store, page.Prefix(ClusterID))); n != 1 {
			t.Errorf("%d objects and pages are left, want the newest segment", n)
		}
	})
}
