package tier

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/page"
)

// backupTwin is one of two clusters with the same history, of which only one folds.
type backupTwin struct {
	*world
	orders *metadata.Topic
	// states are the metadata after each segment was sealed, and after it was uploaded.
	states []*metadata.View
}

// newBackupTwin writes 13 segments, of which the first has expired and the fourth is abandoned.
// With folds, the pages hold the seqs 0 to 3, 4 to 7 and 8 to 11. The cluster is then stopped.
func newBackupTwin(t *testing.T, folds bool) *backupTwin {
	w := &backupTwin{world: newFoldingWorld(t)}
	if !folds {
		w.folds.After = 1000 * time.Hour
	}
	w.completeRoot()
	w.orders = w.topic("orders", 1)
	name, uid, id := w.orders.Name, w.orders.UID, w.orders.Ranges()[0].ID
	a := w.brokers[brokerA]
	a.start()
	defer a.kill()
	for seq := range uint32(13) {
		if seq == 3 {
			set, now := []storage.BrokerID{brokerA}, a.service.Topics.Now()
			w.must(&metadata.OpenSegment{
				TopicName: name, Topic: uid, Range: id, Seq: seq, Base: w.record(uid).Range(id).SealedEnd.Next(),
				Nonce: w.nonce(), Replicas: set, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
				Header: []byte("header"), Time: now,
			})
			w.must(&metadata.SealSegment{
				TopicName: name, Topic: uid, Segment: storage.SegmentID{Range: id, Seq: seq}, Nonce: w.nonce(),
				End: w.record(uid).Range(id).SealedEnd, Votes: set, Time: now, Reason: metadata.SealAge,
			})
		} else {
			w.seal(w.orders, 0, 1+int(seq%3), brokerA)
		}
		w.states = append(w.states, w.view())
		pass(time.Minute)
		w.states = append(w.states, w.view())
	}
	if folds {
		w.await("folded", func() bool { return w.countFolded(w.orders) == 12 })
	}
	start := w.made[storage.SegmentID{Range: id}].End.Next()
	if err := a.service.Fold.SplitAt(t.Context(), w.record(uid), id, start); err != nil {
		t.Fatal(err)
	}
	w.must(&metadata.AdvanceStart{TopicName: name, Topic: uid, Range: id, Start: start, Time: a.service.Topics.Now()})
	if err := a.service.Flush(t.Context(), name, nil); err != nil {
		t.Fatal(err)
	}
	w.orders = w.record(uid)
	return w
}

// compareBackupTwins requires that f reports the same on both twins.
func compareBackupTwins(t *testing.T, f func(w *backupTwin, report func(...any))) {
	t.Helper()
	t.Parallel()
	inv.Covers(t, "INV-T19")
	var reports [2][]string
	for i := range reports {
		synctest.Test(t, func(t *testing.T) {
			w := newBackupTwin(t, i == 1)
			defer w.killAll()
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

// Parts of the keys of a backupTwin's objects.
const (
	objectOfSeq5 = "-5-1.seg"
	pageOfSeq5   = "/0000000004-0000000007-"
	allPages     = "/p1/"
)

// keysWith returns the keys that hold a string.
func keysWith(t testing.TB, s *memstore.Store, part string) (keys []string) {
	t.Helper()
	err := objectstore.Each(t.Context(), s, "", func(o objectstore.Info) error {
		if strings.Contains(o.Key, part) {
			keys = append(keys, o.Key)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return keys
}

func deleteKeysWith(t testing.TB, s *memstore.Store, part string) {
	t.Helper()
	if err := errors.Join(s.Delete(t.Context(), keysWith(t, s, part))...); err != nil {
		t.Fatal(err)
	}
}

// pageFaults damage the pages of a backupTwin, and nothing in an unfolded one.
func pageFaults(t testing.TB) map[string]func(*memstore.Store) {
	return map[string]func(*memstore.Store){
		"missing":     func(s *memstore.Store) { deleteKeysWith(t, s, pageOfSeq5) },
		"all missing": func(s *memstore.Store) { deleteKeysWith(t, s, allPages) },
		"corrupt": func(s *memstore.Store) {
			for _, key := range keysWith(t, s, pageOfSeq5) {
				s.Damage(key, 60)
			}
		},
		"foreign": func(s *memstore.Store) {
			other, _, _ := (&page.Page{Entries: []page.Entry{{Seq: 4}, {Seq: 7}}}).Encode()
			for _, key := range keysWith(t, s, pageOfSeq5) {
				if _, err := s.Put(
					t.Context(),
					key,
					objectstore.ContentOf(other),
					objectstore.PutOptions{},
				); err != nil {
					t.Fatal(err)
				}
			}
		},
	}
}

// liveSegments returns a topic's unexpired, sealed segments, reading its pages from the bucket.
func (b *broker) liveSegments(t *metadata.Topic) (out []*metadata.Segment) {
	b.t.Helper()
	for seg := range topics.SealedSegments(t) {
		if seg.DeleteTime() != 0 {
			continue
		}
		if seg.Folded() == nil {
			out = append(out, seg)
			continue
		}
		p, err := b.service.Buckets.CheckPage(b.t.Context(), seg)
		if err != nil {
			b.t.Fatal(err)
		}
		out = append(out, p.Segments()...)
	}
	return slices.DeleteFunc(out, func(seg *metadata.Segment) bool { return seg.State != metadata.SegmentSealed })
}

// describeSegments checks that a topic's objects hold what w wrote, and describes its segments.
func (b *broker) describeSegments(w *backupTwin, uid storage.TopicUID) (out string) {
	b.t.Helper()
	for _, seg := range b.liveSegments(b.record(uid)) {
		out += fmt.Sprintf("\n%d to %d", seg.Base, seg.End)
		if !seg.HasData() {
			out += " lost"
			continue
		}
		o := seg.Object
		out += fmt.Sprintf(": seq %d, %d and %d bytes, digest %x, in %s, foreign %t, restored %t, %d replicas",
			seg.ID.Seq, seg.DataBytes, o.Bytes, seg.Digest, o.Bucket, o.Origin != nil, seg.CreateTime == 0,
			len(seg.Replicas))
		at, err := b.service.Buckets.ForSegment(b.t.Context(), seg)
		if err != nil {
			b.t.Fatal(err)
		}
		id := seg.ID
		id.Range.Topic = w.orders.UID
		got, made := make([]byte, o.Bytes), w.made[id]
		_, err = buckets.NewFile(b.t.Context(), at, b.service.Buckets.Key(seg), int64(o.Bytes)).ReadAt(got, 0)
		if header := 200; err != nil || !bytes.Equal(got[header:], made.File[header:]) { // it has the topic's UID
			b.t.Fatalf("segment %s has other records: %v", seg.ID, err)
		}
	}
	return out
}

// startRestoring starts a broker of an empty cluster, which folds as w does and reaches the given
// buckets. Its own bucket has the URL mem:/own-ID.
func (w *backupTwin) startRestoring(id byte, others map[string]*memstore.Store) *broker {
	n := newFoldingWorld(w.t)
	n.cluster, n.folds, n.others = storage.ClusterID{id}, w.folds, others
	n.policy.Bucket = fmt.Sprint("mem:/own-", id)
	if others["mem:/"] == nil {
		others["mem:/"] = memstore.New(memstore.Config{})
	}
	n.brokers[brokerA].start()
	return n.brokers[brokerA]
}

// restoreOrders restores w's topic and reports the plan and the result.
func (b *broker) restoreOrders(
	w *backupTwin, url string, from storage.ClusterID, want restore.Options, report func(...any),
) storage.TopicUID {
	b.t.Helper()
	r, err := b.service.Restore.Topic(b.t.Context(), url, from, w.orders.UID, want)
	if err != nil {
		b.t.Fatal(err)
	}
	report(r.Note, r.Plan.Segments, r.Plan.Offsets, r.Plan.Bytes, len(r.Plan.Holes))
	for _, h := range r.Plan.Holes {
		report("hole", h.From, h.To)
	}
	report(b.describeSegments(w, r.Plan.State.UID))
	return r.Plan.State.UID
}

// After the adoption, the source is deleted.
func TestFoldedTopicIsRestoredAndAdopted(t *testing.T) {
	compareBackupTwins(t, func(w *backupTwin, report func(...any)) {
		faults := pageFaults(w.t)
		faults["none"] = func(*memstore.Store) {}
		for _, fault := range []string{"none", "missing", "all missing", "corrupt", "foreign"} {
			for _, without := range [][]string{nil, {objectOfSeq5}, {"-4-1.seg", "-7-1.seg"}} {
				report("page fault:", fault, "missing:", without)
				source := copyOf(w.t.(*testing.T), w.store, without...)
				faults[fault](source)
				b := w.startRestoring(8, map[string]*memstore.Store{"mem:/old": source})
				before := writes(source)
				uid := b.restoreOrders(w, "mem:/old", cluster, restore.Options{}, report)
				if n := b.countFolded(w.orders); fault == "none" && w.countFolded(w.orders) > 0 && n < 11-len(without) {
					w.t.Errorf("only %d segments stay folded without %v", n, without)
				}
				var last restore.Adopted
				err := b.service.Restore.Adopt(w.t.Context(), "orders", func(a restore.Adopted) { last = a })
				report(last, err, writes(source)-before)
				deleteKeysWith(w.t, source, "")
				pass(time.Minute)
				report(b.describeSegments(w, uid))
				if w.countFolded(w.orders) > 0 && b.countFolded(w.orders) == 0 {
					w.t.Error("the copies are not folded again")
				}
				b.kill()
			}
		}
	})
}

// Sealed ranges are folded too, and the keys of range 10 precede those of range 2.
func TestFoldedTopicOfManyRangesIsRestoredAndRecovered(t *testing.T) {
	compareBackupTwins(t, func(w *backupTwin, report func(...any)) {
		a := w.brokers[brokerA]
		a.start()
		for range 6 {
			w.split(w.orders, 0)
			for i := range 10 {
				w.seal(w.orders, i%2, 1+i%3, brokerA)
			}
		}
		early := w.view()
		pass(5 * time.Minute)
		if n := w.countFolded(w.orders); n > 0 && n < 12+12*4 {
			w.t.Fatalf("%d segments are folded", n)
		}
		a.kill()
		for _, without := range [][]string{nil, {"-1-1.seg"}, {allPages, "-2-1.seg"}} {
			b := w.startRestoring(
				8,
				map[string]*memstore.Store{"mem:/old": copyOf(w.t.(*testing.T), w.store, without...)},
			)
			b.restoreOrders(w, "mem:/old", cluster, restore.Options{}, report)
			report(b.service.Restore.Adopt(w.t.Context(), "orders", nil), b.describeSegments(w, w.orders.UID))
			b.kill()
		}
		for _, state := range []*metadata.View{w.states[3], early} {
			w.recoverOrders(state, w.store, report)
		}
	})
}

func TestFoldedTopicIsRestoredUnderAnotherName(t *testing.T) {
	compareBackupTwins(t, func(w *backupTwin, report func(...any)) {
		a := w.brokers[brokerA]
		a.start()
		uid := a.restoreOrders(w, "mem:/", cluster, restore.Options{As: "copy"}, report)
		deleteKeysWith(w.t, w.store, w.orders.UID.String())
		report(a.describeSegments(w, uid))
	})
}

// The manifest of a restored topic refers to pages and objects of its source.
func TestRestoredFoldedTopicIsRestoredAgain(t *testing.T) {
	compareBackupTwins(t, func(w *backupTwin, report func(...any)) {
		old, err := bucketurl.ReadOnly("dir:/old") // the URL in a manifest must be valid
		if err != nil {
			w.t.Fatal(err)
		}
		first := w.startRestoring(8, map[string]*memstore.Store{old: w.store})
		defer first.kill()
		first.restoreOrders(w, old, cluster, restore.Options{}, report)
		if err := first.service.Flush(w.t.Context(), "orders", nil); err != nil {
			w.t.Fatal(err)
		}
		again := func(what string, bucket, source *memstore.Store, lost int) {
			report(what)
			b := w.startRestoring(9, map[string]*memstore.Store{"mem:/first": bucket, old: source})
			defer b.kill()
			uid := b.restoreOrders(w, "mem:/first", first.cluster, restore.Options{}, report)
			if got := b.describeSegments(w, uid); strings.Count(got, "lost") != lost {
				w.t.Errorf("%s:%s", what, got)
			}
		}
		t := w.t.(*testing.T)
		again("with its source", first.store, w.store, 0)
		again("without the source's pages", first.store, copyOf(t, w.store, allPages, objectOfSeq5), 1)

		away := copyOf(t, w.store)
		away.Inject(memstore.Fault{Kind: memstore.Denied403})
		b := w.startRestoring(9, map[string]*memstore.Store{"mem:/first": first.store, old: away})
		defer b.kill()
		for _, without := range []bool{false, true} {
			r, err := b.service.Restore.Topic(t.Context(), "mem:/first", first.cluster, w.orders.UID,
				restore.Options{WithoutUnreachable: without})
			if report(errors.Is(err, storage.ErrUnavailable), r.Why); without {
				holes := r.Plan.Holes
				report(r.Plan.Segments, holes[0].From, holes[len(holes)-1].To)
			}
		}

		stale := copyOf(t, first.store)
		if err := first.service.Restore.Adopt(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		for _, key := range keysWith(t, first.store, "/v1/") {
			copyObject(t, first.store, stale, key)
		}
		again("adopted after its last manifest", stale, memstore.New(memstore.Config{}), 0)
	})
}

func TestAdoptRebuildsLostPages(t *testing.T) {
	compareBackupTwins(t, func(w *backupTwin, report func(...any)) {
		b := w.startRestoring(8, map[string]*memstore.Store{"mem:/old": w.store})
		defer b.kill()
		if _, err := b.service.Restore.Topic(
			w.t.Context(),
			"mem:/old",
			cluster,
			w.orders.UID,
			restore.Options{},
		); err != nil {
			w.t.Fatal(err)
		}
		whole := copyOf(w.t.(*testing.T), w.store)
		deleteKeysWith(w.t, w.store, allPages)
		deleteKeysWith(w.t, w.store, objectOfSeq5)
		for range 2 {
			var last restore.Adopted
			err := b.service.Restore.Adopt(w.t.Context(), "orders", func(a restore.Adopted) { last = a })
			report(last, errors.Is(err, storage.ErrCorrupt), err == nil)
			copyObject(w.t.(*testing.T), whole, w.store, keysWith(w.t, whole, objectOfSeq5)[0])
		}
		deleteKeysWith(w.t, w.store, "")
		report(b.describeSegments(w, w.orders.UID))
	})
}

func TestFoldedTopicNeedsItsFeatureLevel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newBackupTwin(t, true)
		n := w.withSource()
		n.brokers[brokerA].start()
		defer n.killAll()
		_, err := n.brokers[brokerA].service.Restore.Topic(
			t.Context(),
			"mem:/old",
			cluster,
			w.orders.UID,
			restore.Options{},
		)
		if err == nil || !strings.Contains(err.Error(), "malachi cluster level 5") || n.record(w.orders.UID) != nil {
			t.Error(err)
		}
	})
}

func TestFoldedTopicIsMoved(t *testing.T) {
	compareBackupTwins(t, func(w *backupTwin, report func(...any)) {
		t, a := w.t.(*testing.T), w.brokers[brokerA]
		w.root.TieringPaused = true
		target := copyOf(t, w.store, objectOfSeq5)
		w.others = map[string]*memstore.Store{"mem:/new": target}
		a.start()
		move := func() Moved {
			got, err := a.service.MoveBucket(t.Context(), Move{From: "mem:/", To: "mem:/new"})
			if err != nil {
				t.Fatal(err)
			}
			return got
		}
		report(move())
		if w.countFolded(w.orders) > 0 {
			for name, fault := range pageFaults(t) {
				fault(target)
				if got := move(); got.Done || got.Segments != 11 || got.Missing.Count < 2 ||
					!strings.Contains(fmt.Sprint(got.Missing), pageOfSeq5) {
					t.Errorf("page %s: %+v", name, got)
				}
				for _, key := range keysWith(t, w.store, allPages) {
					copyObject(t, w.store, target, key)
				}
			}
		}
		copyObject(t, w.store, target, keysWith(t, w.store, objectOfSeq5)[0])
		report(move())
		deleteKeysWith(t, w.store, tiering.SegmentPrefix(cluster))
		deleteKeysWith(t, w.store, allPages)
		report(a.describeSegments(w, w.orders.UID))
	})
}

// Segments that cannot be copied are not folded again, so they must not use up the topic's entries.
func TestAdoptLeavesRoomForWrites(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newBackupTwin(t, true)
		m := newest(t, w.store, w.orders.UID)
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
		if err := manifest.Write(t.Context(), w.store, m); err != nil {
			t.Fatal(err)
		}
		b := w.startRestoring(8, map[string]*memstore.Store{"mem:/old": w.store})
		defer b.kill()
		if _, err := b.service.Restore.Topic(t.Context(), "mem:/old", cluster, m.UID, restore.Options{}); err != nil {
			t.Fatal(err)
		}
		deleteKeysWith(t, w.store, objectOfSeq5)
		before := b.record(m.UID).Segments()
		var last restore.Adopted
		err := b.service.Restore.Adopt(t.Context(), "orders", func(a restore.Adopted) { last = a })
		now := b.record(m.UID).Segments()
		if !errors.Is(err, storage.ErrTooLarge) || now > before || last.Segments != 1 {
			t.Errorf("%d entries became %d, and %d segments were copied: %v", before, now, last.Segments, err)
		}
	})
}
