package tier

import (
	"errors"
	"google.golang.org/protobuf/types/known/timestamppb"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/services/tier/sweep"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/page"
)

// newFoldingWorld returns a world that evicts uploaded segments immediately, and folds runs of two
// into pages of four.
func newFoldingWorld(t testing.TB) *world {
	w := newWorld(t)
	w.root.Level = metadata.LevelFold
	w.folds = fold.Config{Segments: 2, PageEntries: 4, After: time.Second}
	w.policy.LocalAge = tiering.Max(time.Duration(0))
	return w
}

// countFolded returns the number of a topic's segments that are folded.
func (w *world) countFolded(t *metadata.Topic) (n int) {
	for _, r := range w.record(t.UID).Ranges() {
		for _, seg := range r.Closed {
			if seg.State == metadata.SegmentFolded {
				n += seg.Count()
			}
		}
	}
	return n
}

// foldedTopic creates a topic of one range with n+1 segments, a minute apart, and waits until the
// first n are folded. n must be even, and the brokers must be running.
func (w *world) foldedTopic(name string, n int) *metadata.Topic {
	w.t.Helper()
	t := w.topic(name, 1)
	for range n + 1 {
		w.seal(t, 0, 3, brokerA, brokerB)
		pass(time.Minute)
	}
	w.await("folded", func() bool { return w.countFolded(t) == n && w.tiered() })
	return w.record(t.UID)
}

func TestEvictedSegmentsAreFoldedIntoFullPages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFoldingWorld(t)
		w.startAll()
		defer w.killAll()
		topic := w.foldedTopic("orders", 10)
		if got := topic.Segments(); got != 4 {
			t.Errorf("%d entries, want two full pages, half a page and the newest segment", got)
		}
		for id, made := range w.made {
			seg, err := w.brokers[brokerC].service.Buckets.Segment(t.Context(), topic, id)
			if err != nil || seg.End != made.End || seg.Digest != made.Digest {
				t.Errorf("segment %s: %+v, %v", id, seg, err)
			}
		}
	})
}

func foldingBubble(t *testing.T, f func(t *testing.T, w *world)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFoldingWorld(t)
		defer w.killAll()
		f(t, w)
	})
}

// restart clears the caches of all brokers, and returns the coordinator.
func (w *world) restart() *broker {
	w.killAll()
	w.startAll()
	return w.brokers[brokerA]
}

func (w *world) put(key string, content []byte) {
	w.t.Helper()
	if _, err := w.store.Put(w.t.Context(), key, objectstore.ContentOf(content), objectstore.PutOptions{}); err != nil {
		w.t.Fatal(err)
	}
}

func (w *world) mustSweep() sweep.Report {
	w.t.Helper()
	swept, err := w.brokers[brokerA].service.Sweep.SweepBuckets(w.t.Context(), false)
	if err != nil {
		w.t.Fatal(err)
	}
	return swept[0].Report
}

// The default policy keeps all local copies below the feature level, and then only the newest.
func TestNothingIsFoldedOrEvictedBelowTheLevel(t *testing.T) {
	inv.Covers(t, "INV-M10")
	foldingBubble(t, func(t *testing.T, w *world) {
		w.root.Level = metadata.LevelFold - 1
		evicted := w.topic("evicted", 1)
		for range 5 {
			w.seal(evicted, 0, 1, brokerA)
		}
		w.startAll()
		w.await("uploaded", w.tiered)
		pass(3 * time.Minute)
		w.do(func() { w.policy.LocalAge = tiering.Limit[time.Duration]{} })
		kept := w.topic("kept", 1)
		for range 6 {
			w.seal(kept, 0, 1, brokerA)
		}
		pass(5 * time.Minute)
		local := func() (n int) {
			_, n = w.record(kept.UID).CountReplicasOn(brokerA)
			return n
		}
		if pages := names(t, w.store, page.Prefix(cluster)); len(pages) > 0 || local() != 6 ||
			w.view().Level() >= metadata.LevelFold {
			t.Fatalf("%d pages, %d local copies, metadata at level %d", len(pages), local(), w.view().Level())
		}
		w.do(func() { w.root.Level = metadata.LevelFold })
		w.await("folded", func() bool { return w.countFolded(evicted) == 4 && w.countFolded(kept) == 4 })
		if pass(3 * time.Minute); local() != 2 {
			t.Errorf("%d local copies, want the newest two", local())
		}
	})
}

func TestEntriesAreFoldedOnlyOnceTheirPageIsReadable(t *testing.T) {
	inv.Covers(t, "INV-T19")
	foldingBubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		for range 3 {
			w.seal(topic, 0, 1, brokerA)
		}
		w.startAll()
		for _, f := range []memstore.Fault{{Kind: memstore.Denied403, Op: memstore.Put}, {Kind: memstore.WrongBody, Op: memstore.Get}} {
			f.Prefix = page.Prefix(cluster)
			w.store.Inject(f)
			pass(5 * time.Minute)
			if n := w.countFolded(topic); w.store.Heal() == 0 || n > 0 {
				t.Fatalf("%+v: %d segments are folded, or the fault was not met", f, n)
			}
		}
		w.await("folded", func() bool { return w.countFolded(topic) == 2 })
	})
}

// A fold may be about to record the page.
func TestSweepKeepsPagesThatNoEntryNames(t *testing.T) {
	inv.Covers(t, "INV-T19")
	foldingBubble(t, func(t *testing.T, w *world) {
		w.grace = time.Minute
		w.startAll()
		topic := w.foldedTopic("orders", 4)
		r := topic.Ranges()[0]
		file, ref, err := (&page.Page{Range: r.ID, Entries: []page.Entry{r.Last().PageEntry()}}).Encode()
		if err != nil {
			t.Fatal(err)
		}
		w.put(ref.Key(cluster, r.ID), file)
		before := names(t, w.store, page.Prefix(cluster))
		pass(2 * w.grace)
		if got := w.mustSweep(); !slices.Equal(names(t, w.store, page.Prefix(cluster)), before) ||
			got.Unknown.Count > 0 {
			t.Errorf("the sweep removed %v and does not know %v", got.Removed.First, got.Unknown.First)
		}
	})
}

func TestBadPageFailsOnlyTheReadsThatNeedIt(t *testing.T) {
	inv.Covers(t, "INV-T19")
	for name, spoil := range map[string]func(w *world, key, foreign string){
		"missing": func(w *world, key, _ string) { w.store.Delete(w.t.Context(), []string{key}) },
		"corrupt": func(w *world, key, _ string) { w.store.Damage(key, 100) },
		"foreign": func(w *world, key, foreign string) { w.put(key, w.object(foreign)) },
	} {
		t.Run(name, func(t *testing.T) {
			foldingBubble(t, func(t *testing.T, w *world) {
				w.grace = time.Minute
				w.startAll()
				other, topic := w.foldedTopic("other", 4), w.foldedTopic("orders", 6)
				b := w.restart()
				key := b.service.Buckets.PageKey(topic.Ranges()[0].Closed[0])
				good := w.object(key)
				spoil(w, key, b.service.Buckets.PageKey(other.Ranges()[0].Closed[0]))
				b.expectBadPage(topic, key)
				w.put(key, good)
				b.service.Audit.Scrub(t.Context())
				if st := b.service.Status(); len(st.BadPages) > 0 || len(b.fetchAll("orders")) != 8*3+3 {
					t.Errorf("after the repair: %v", st.BadPages)
				}
			})
		})
	}
}

// expectBadPage checks the effects of an unreadable first page of a topic.
func (b *broker) expectBadPage(topic *metadata.Topic, key string) {
	t, r := b.t, topic.Ranges()[0]
	objects := names(t, b.store, tiering.SegmentPrefix(cluster))
	// Without listings, the page is not rebuilt.
	b.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.List, Prefix: tiering.SegmentPrefix(cluster)})
	_, err := b.fetcher().Fetch(t.Context(), &v1.FetchRequest{Topic: topic.Name, Start: earliest()})
	if e, ok := errors.AsType[*rpc.Error](err); !ok || e.Reason != v1.Reason_DATA_CORRUPT ||
		!strings.Contains(e.Error(), key) {
		t.Fatalf("a read of the page's segments: %v", err)
	}
	later := timestamppb.New(time.Unix(0, int64(r.Closed[0].SealTime+1)))
	if _, err := b.fetcher().Fetch(t.Context(), &v1.FetchRequest{
		Topic: topic.Name, Start: &v1.StartPosition{At: &v1.StartPosition_Time{Time: later}},
	}); err != nil {
		t.Errorf("a read after the page's segments: %v", err)
	}
	if st := b.service.Status(); len(st.BadPages) != 1 || st.BadPages[0].Key != key || st.Missing != 1 {
		t.Errorf("status: %v, %d missing", st.BadPages, st.Missing)
	}
	// The limit falls within the page. New segments are still folded.
	b.do(func() {
		b.policy.RetentionBytes = tiering.Max(8 * r.Last().Object.Bytes)
	})
	b.seal(topic, 0, 3, brokerA)
	b.seal(topic, 0, 3, brokerA)
	b.await("folded", func() bool { return b.countFolded(topic) == 8 })
	pass(3 * b.grace)
	b.store.Heal()
	b.mustSweep()
	now := names(t, b.store, tiering.SegmentPrefix(cluster))
	if start := b.record(topic.UID).Ranges()[0].Start; start != 0 || len(now) != len(objects)+2 {
		t.Errorf("the range starts at %d, and %d of %d objects are left", start, len(now), len(objects)+2)
	}
	b.do(func() { b.policy.RetentionBytes = tiering.Limit[uint64]{} })
}

func TestFlushAndAuditFindMissingFoldedData(t *testing.T) {
	foldingBubble(t, func(t *testing.T, w *world) {
		w.startAll()
		topic := w.foldedTopic("orders", 8)
		b := w.restart()
		seg := b.segmentsOf(topic)[5]
		w.store.Delete(t.Context(), []string{b.service.Buckets.Key(seg)})
		if !b.service.Audit.ScrubFolded(t.Context()) || b.service.Status().Missing != 1 {
			t.Errorf("the audit found %d missing objects", b.service.Status().Missing)
		}
		key := b.service.Buckets.PageKey(topic.Ranges()[0].Closed[0])
		w.store.Delete(t.Context(), []string{key})
		if err := b.service.Flush(t.Context(), "orders", nil); !errors.Is(err, storage.ErrCorrupt) ||
			!strings.Contains(err.Error(), key) {
			t.Errorf("flush: %v", err)
		}
	})
}

// A whole folded entry expires during an outage, but is removed only after the manifest.
func TestFoldedEntryOutlivesTheManifestThatNamesIt(t *testing.T) {
	inv.Covers(t, "INV-T19")
	foldingBubble(t, func(t *testing.T, w *world) {
		w.grace = time.Minute
		w.startAll()
		topic := w.foldedTopic("orders", 4)
		r, b := topic.Ranges()[0], w.restart()
		w.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: manifest.Prefix(cluster)})
		w.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Get, Prefix: page.Prefix(cluster)})
		w.do(func() { w.policy.RetentionBytes = tiering.Max(r.Last().Object.Bytes) })
		w.await("expired", func() bool { return w.record(topic.UID).Ranges()[0].Start == r.Last().Base })
		w.store.Heal()
		w.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: manifest.Prefix(cluster)})
		pass(3 * w.grace)
		stale := func(string, storage.RangeID) storage.Offset { return 0 }
		if err := b.service.Sweep.RemoveDeleted(t.Context(), w.record(topic.UID), stale); err != nil {
			t.Fatal(err)
		}
		w.mustSweep()
		if n := len(names(t, w.store, tiering.SegmentPrefix(cluster))); n != 5 || w.countFolded(topic) != 4 {
			t.Fatalf("before the manifest is written: %d objects, %d folded segments", n, w.countFolded(topic))
		}
		w.store.Heal()
		w.await("removed", func() bool { return w.countFolded(topic) == 0 })
		w.mustSweep()
		if n := len(
			names(t, w.store, tiering.SegmentPrefix(cluster)),
		) + len(
			names(t, w.store, page.Prefix(cluster)),
		); n != 1 {
			t.Errorf("%d objects and pages are left, want the newest segment", n)
		}
	})
}

func TestSweepKeepsFoldedDataThatARestoredTopicReads(t *testing.T) {
	inv.Covers(t, "INV-T19")
	foldingBubble(t, func(t *testing.T, w *world) {
		w.grace = time.Minute
		w.startAll()
		topic := w.foldedTopic("orders", 4)
		folded := *topic.Ranges()[0].Closed[0]
		// The state of a restore under a new name, before it has copied anything.
		restored := &metadata.Topic{
			UID: storage.TopicUID{9}, Name: "copy", Nonce: w.nonce(), InitialRanges: 1, RestoreTime: folded.SealTime,
		}
		folded.ID.Range.Topic, folded.CreateTime = restored.UID, 0
		from := &metadata.Place{Bucket: "mem:/", Origin: &metadata.Origin{Cluster: cluster, Topic: topic.UID}}
		old := &metadata.Range{
			ID: folded.ID.Range, State: metadata.RangeSealed, SealedEnd: folded.End, NextSegment: 4, Restored: true,
			Closed: []*metadata.Segment{
				folded.With(metadata.Details{Folded: &metadata.Folded{Span: folded.Folded().Span, Place: from}}),
			},
		}
		next := &metadata.Range{
			ID: storage.RangeID{Topic: restored.UID, Timeline: 1}, State: metadata.RangeActive,
			Parents: []metadata.Parent{{Range: old.ID, End: old.SealedEnd}},
		}
		if _, err := w.ImportTopic(t.Context(), restored, []*metadata.Range{old, next}, nil, nil); err != nil {
			t.Fatal(err)
		}
		w.must(&metadata.DeleteTopic{Name: "orders", Nonce: w.nonce(), Time: 1})
		pass(3 * w.grace)
		w.mustSweep()
		if n := len(w.restart().fetchAll("copy")); n != 4*3 {
			t.Errorf("the restored topic has %d batches", n)
		}
	})
}
