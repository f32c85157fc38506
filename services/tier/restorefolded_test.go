package tier_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// compareBackupTwins requires that f reports the same on both twins.
func compareBackupTwins(t *testing.T, f func(w *BackupTwin, report func(...any))) {
	t.Helper()
	t.Parallel()
	inv.Covers(t, "INV-T19")
	var reports [2][]string
	for i := range reports {
		synctest.Test(t, func(t *testing.T) {
			w := NewBackupTwin(t, i == 1)
			defer w.KillAll()
			f(w, func(v ...any) { reports[i] = append(reports[i], fmt.Sprintln(v...)) })
		})
	}
	if len(reports[0]) != len(reports[1]) || len(reports[0]) == 0 {
		t.Fatalf("folded:\n%s\nunfolded:\n%s", reports[1], reports[0])
	}
	for i, want := range reports[0] {
		if got := reports[1][i]; got != want {
			t.Errorf("folded:\n%s\nunfolded:\n%s", got, want)
		}
	}
}

// startRestoring starts a broker of an empty cluster, which folds as w does and reaches the given
// buckets. Its own bucket has the URL mem:/own-ID.
func startRestoring(w *BackupTwin, id byte, others map[string]*memstore.Store) *Broker {
	n := NewFoldingWorld(w.T)
	n.Cluster, n.Fold, n.Others = storage.ClusterID{id}, w.Fold, others
	n.Policy.Bucket = fmt.Sprint("mem:/own-", id)
	if others["mem:/"] == nil {
		others["mem:/"] = memstore.New(memstore.Config{})
	}
	n.Brokers[BrokerA].Start()
	return n.Brokers[BrokerA]
}

// restoreOrders restores w's topic and reports the plan and the result.
func restoreOrders(
	b *Broker, w *BackupTwin, url string, from storage.ClusterID, want restore.Options, report func(...any),
) storage.TopicUID {
	b.T.Helper()
	r, err := b.Service.Restore.Topic(b.T.Context(), url, from, w.Orders.UID, want)
	if err != nil {
		b.T.Fatal(err)
	}
	report(r.Note, r.Plan.Segments, r.Plan.Offsets, r.Plan.Bytes, len(r.Plan.Holes))
	for _, h := range r.Plan.Holes {
		report("hole", h.From, h.To)
	}
	report(b.DescribeSegments(w, r.Plan.State.UID))
	return r.Plan.State.UID
}

// After the adoption, the source is deleted.
func TestFoldedTopicIsRestoredAndAdopted(t *testing.T) {
	compareBackupTwins(t, func(w *BackupTwin, report func(...any)) {
		faults := PageFaults(w.T)
		faults["none"] = func(*memstore.Store) {}
		for _, fault := range []string{"none", "missing", "all missing", "corrupt", "foreign"} {
			for _, without := range [][]string{nil, {ObjectOfSeq5}, {"-4-1.seg", "-7-1.seg"}} {
				report("page fault:", fault, "missing:", without)
				source := CopyOf(w.T.(*testing.T), w.Store, without...)
				faults[fault](source)
				b := startRestoring(w, 8, map[string]*memstore.Store{"mem:/old": source})
				before := writes(source)
				uid := restoreOrders(b, w, "mem:/old", ClusterID, manualAdoption, report)
				if n := b.CountFolded(w.Orders); fault == "none" && w.CountFolded(w.Orders) > 0 && n < 11-len(without) {
					w.T.Errorf("only %d segments stay folded without %v", n, without)
				}
				var last restore.Adopted
				err := b.Service.Restore.Adopt(w.T.Context(), "orders", func(a restore.Adopted) { last = a })
				report(last, err, writes(source)-before)
				DeleteKeysWith(w.T, source, "")
				Pass(time.Minute)
				report(b.DescribeSegments(w, uid))
				if w.CountFolded(w.Orders) > 0 && b.CountFolded(w.Orders) == 0 {
					w.T.Error("the copies are not folded again")
				}
				b.Kill()
			}
		}
	})
}

// Sealed ranges are folded too, and the keys of range 10 precede those of range 2.
func TestFoldedTopicOfManyRangesIsRestoredAndRecovered(t *testing.T) {
	compareBackupTwins(t, func(w *BackupTwin, report func(...any)) {
		a := w.Brokers[BrokerA]
		a.Start()
		for range 6 {
			split(w.World, w.Orders, 0)
			for i := range 10 {
				w.Seal(w.Orders, i%2, 1+i%3, BrokerA)
			}
		}
		early := w.View()
		Pass(5 * time.Minute)
		if n := w.CountFolded(w.Orders); n > 0 && n < 12+12*4 {
			w.T.Fatalf("%d segments are folded", n)
		}
		a.Kill()
		for _, without := range [][]string{nil, {"-1-1.seg"}, {AllPages, "-2-1.seg"}} {
			b := startRestoring(w,
				8,
				map[string]*memstore.Store{"mem:/old": CopyOf(w.T.(*testing.T), w.Store, without...)},
			)
			restoreOrders(b, w, "mem:/old", ClusterID, manualAdoption, report)
			report(b.Service.Restore.Adopt(w.T.Context(), "orders", nil), b.DescribeSegments(w, w.Orders.UID))
			b.Kill()
		}
		for _, state := range []*metadata.View{w.States[3], early} {
			recoverOrders(w, state, w.Store, report)
		}
	})
}

func TestFoldedTopicIsRestoredUnderAnotherName(t *testing.T) {
	compareBackupTwins(t, func(w *BackupTwin, report func(...any)) {
		a := w.Brokers[BrokerA]
		a.Start()
		uid := restoreOrders(a, w, "mem:/", ClusterID, restore.Options{As: "copy"}, report)
		DeleteKeysWith(w.T, w.Store, w.Orders.UID.String())
		report(a.DescribeSegments(w, uid))
	})
}

// The manifest of a restored topic refers to pages and objects of its source.
func TestRestoredFoldedTopicIsRestoredAgain(t *testing.T) {
	compareBackupTwins(t, func(w *BackupTwin, report func(...any)) {
		old, err := bucketurl.ReadOnly("dir:/old") // the URL in a manifest must be valid
		if err != nil {
			w.T.Fatal(err)
		}
		first := startRestoring(w, 8, map[string]*memstore.Store{old: w.Store})
		defer first.Kill()
		restoreOrders(first, w, old, ClusterID, manualAdoption, report)
		if err := first.Service.Flush(w.T.Context(), "orders", nil); err != nil {
			w.T.Fatal(err)
		}
		again := func(what string, bucket, source *memstore.Store, lost int) {
			report(what)
			b := startRestoring(w, 9, map[string]*memstore.Store{"mem:/first": bucket, old: source})
			defer b.Kill()
			uid := restoreOrders(b, w, "mem:/first", first.Cluster, restore.Options{}, report)
			if got := b.DescribeSegments(w, uid); strings.Count(got, "lost") != lost {
				w.T.Errorf("%s: got %s, want %d losses", what, got, lost)
			}
		}
		t := w.T.(*testing.T)
		again("with its source", first.Store, w.Store, 0)
		again("without the source's pages", first.Store, CopyOf(t, w.Store, AllPages, ObjectOfSeq5), 1)

		away := CopyOf(t, w.Store)
		away.Inject(memstore.Fault{Kind: memstore.Denied403})
		b := startRestoring(w, 9, map[string]*memstore.Store{"mem:/first": first.Store, old: away})
		defer b.Kill()
		for _, without := range []bool{false, true} {
			r, err := b.Service.Restore.Topic(t.Context(), "mem:/first", first.Cluster, w.Orders.UID,
				restore.Options{WithoutUnreachable: without})
			report(errors.Is(err, storage.ErrUnavailable), r.Why)
			if without {
				holes := r.Plan.Holes
				report(r.Plan.Segments, holes[0].From, holes[len(holes)-1].To)
			}
		}

		stale := CopyOf(t, first.Store)
		if err := first.Service.Restore.Adopt(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		for _, key := range KeysWith(t, first.Store, "/v1/") {
			CopyObject(t, first.Store, stale, key)
		}
		again("adopted after its last manifest", stale, memstore.New(memstore.Config{}), 0)
	})
}

func TestAdoptRebuildsLostPages(t *testing.T) {
	compareBackupTwins(t, func(w *BackupTwin, report func(...any)) {
		b := startRestoring(w, 8, map[string]*memstore.Store{"mem:/old": w.Store})
		defer b.Kill()
		if _, err := b.Service.Restore.Topic(
			w.T.Context(),
			"mem:/old",
			ClusterID,
			w.Orders.UID,
			manualAdoption,
		); err != nil {
			w.T.Fatal(err)
		}
		whole := CopyOf(w.T.(*testing.T), w.Store)
		DeleteKeysWith(w.T, w.Store, AllPages)
		DeleteKeysWith(w.T, w.Store, ObjectOfSeq5)
		for range 2 {
			var last restore.Adopted
			err := b.Service.Restore.Adopt(w.T.Context(), "orders", func(a restore.Adopted) { last = a })
			report(last, errors.Is(err, storage.ErrCorrupt), err == nil)
			CopyObject(w.T.(*testing.T), whole, w.Store, KeysWith(w.T, whole, ObjectOfSeq5)[0])
		}
		DeleteKeysWith(w.T, w.Store, "")
		report(b.DescribeSegments(w, w.Orders.UID))
	})
}

func TestFoldedTopicIsMoved(t *testing.T) {
	compareBackupTwins(t, func(w *BackupTwin, report func(...any)) {
		t, a := w.T.(*testing.T), w.Brokers[BrokerA]
		w.Root.TieringPaused = true
		target := CopyOf(t, w.Store, ObjectOfSeq5)
		w.Others = map[string]*memstore.Store{"mem:/new": target}
		a.Start()
		move := func() tier.Moved {
			got, err := a.Service.MoveBucket(t.Context(), tier.Move{From: "mem:/", To: "mem:/new"})
			if err != nil {
				t.Fatal(err)
			}
			return got
		}
		report(move())
		if w.CountFolded(w.Orders) > 0 {
			for name, fault := range PageFaults(t) {
				fault(target)
				if got := move(); got.Done || got.Segments != 11 || got.Missing.Count < 2 ||
					!strings.Contains(fmt.Sprint(got.Missing), PageOfSeq5) {
					t.Errorf("page %s: %+v", name, got)
				}
				for _, key := range KeysWith(t, w.Store, AllPages) {
					CopyObject(t, w.Store, target, key)
				}
			}
		}
		CopyObject(t, w.Store, target, KeysWith(t, w.Store, ObjectOfSeq5)[0])
		report(move())
		DeleteKeysWith(t, w.Store, tiering.SegmentPrefix(ClusterID))
		DeleteKeysWith(t, w.Store, AllPages)
		report(a.DescribeSegments(w, w.Orders.UID))
	})
}

// Segments that cannot be copied are not folded again, so they must not use up the topic's entries.
func TestAdoptLeavesRoomForWrites(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := NewBackupTwin(t, true)
		m := newest(t, w.Store, w.Orders.UID)
		r := &m.Ranges[0]
		for range metadata.MaxSegments * 9 / 10 { // holes, as an earlier restore leaves them
			base := r.SealedEnd.Next()
			r.SealedEnd++
			r.Segments = append(r.Segments, manifest.Segment{
				Seq: r.NextSegment, State: manifest.SegmentSealed, Base: base, End: r.SealedEnd, SealTime: 1,
				Loss: &manifest.Loss{From: base},
			})
			r.NextSegment++
		}
		m.MetaVersion++
		if err := manifest.Write(t.Context(), w.Store, m); err != nil {
			t.Fatal(err)
		}
		b := startRestoring(w, 8, map[string]*memstore.Store{"mem:/old": w.Store})
		defer b.Kill()
		if _, err := b.Service.Restore.Topic(t.Context(), "mem:/old", ClusterID, m.UID, manualAdoption); err != nil {
			t.Fatal(err)
		}
		DeleteKeysWith(t, w.Store, ObjectOfSeq5)
		before := b.Topic(m.UID).Segments()
		var last restore.Adopted
		err := b.Service.Restore.Adopt(t.Context(), "orders", func(a restore.Adopted) { last = a })
		now := b.Topic(m.UID).Segments()
		if !errors.Is(err, storage.ErrTooLarge) || now > before || last.Segments != 1 {
			t.Errorf("%d entries became %d, and %d segments were copied: %v", before, now, last.Segments, err)
		}
	})
}
