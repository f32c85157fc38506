package tiertest

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/services/tier/sweep"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/page"
)

// NewFoldingWorld returns a world that evicts uploaded segments immediately, and folds runs of two
// into pages of four.
func NewFoldingWorld(t testing.TB) *World {
	w := NewWorld(t)
	w.Fold = fold.Config{Segments: 2, PageEntries: 4, After: time.Second}
	w.Policy.LocalAge = tiering.Max(time.Duration(0))
	return w
}

// CountFolded returns the number of a topic's segments that are folded.
func (w *World) CountFolded(t *metadata.Topic) (n int) {
	for _, r := range w.Topic(t.UID).Ranges() {
		for _, seg := range r.Sealed {
			if seg.State == metadata.SegmentFolded {
				n += seg.Count()
			}
		}
	}
	return n
}

// FoldedTopic creates a topic of one range with n+1 segments, a minute apart, and waits until the
// first n are folded. n must be even, and the brokers must be running.
func (w *World) FoldedTopic(name string, n int) *metadata.Topic {
	w.T.Helper()
	t := w.CreateTopic(name, 1)
	for range n + 1 {
		w.Seal(t, 0, 3, BrokerA, BrokerB)
		Pass(time.Minute)
	}
	w.Await("folded", func() bool { return w.CountFolded(t) == n && w.Tiered() })
	return w.Topic(t.UID)
}

// FoldingBubble is Bubble with NewFoldingWorld.
func FoldingBubble(t *testing.T, f func(t *testing.T, w *World)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := NewFoldingWorld(t)
		defer w.KillAll()
		f(t, w)
	})
}

// Restart clears the caches of all brokers, and returns the coordinator.
func (w *World) Restart() *Broker {
	w.KillAll()
	w.StartAll()
	return w.Brokers[BrokerA]
}

// MustSweep collects the garbage in the bucket.
func (w *World) MustSweep() sweep.Report {
	w.T.Helper()
	swept, err := w.Brokers[BrokerA].Service.Sweep.SweepBuckets(w.T.Context(), false)
	if err != nil {
		w.T.Fatal(err)
	}
	return swept[0].Report
}

// CompleteRoot gives the root state the default policy of a bootstrapped cluster, so that it can be
// reloaded.
func (w *World) CompleteRoot() {
	w.Root.PolicyVersion, w.Root.Policies, w.Root.BootstrapNonce = 0, nil, metadata.Nonce{1}
	st, err := w.Root.Reload()
	if err != nil {
		w.T.Fatal(err)
	}
	w.Root = *st
}

// BackupTwin is one of two clusters with the same history, of which only one folds.
type BackupTwin struct {
	*World
	Orders *metadata.Topic
	// states are the metadata after each segment was sealed, and after it was uploaded.
	States []*metadata.View
}

// NewBackupTwin writes 13 segments, of which the first has expired and the fourth is abandoned.
// With folds, the pages hold the seqs 0 to 3, 4 to 7 and 8 to 11. The cluster is then stopped.
func NewBackupTwin(t *testing.T, folds bool) *BackupTwin {
	w := &BackupTwin{World: NewFoldingWorld(t)}
	if !folds {
		w.Fold.After = 1000 * time.Hour
	}
	w.CompleteRoot()
	w.Orders = w.CreateTopic("orders", 1)
	name, uid, id := w.Orders.Name, w.Orders.UID, w.Orders.Ranges()[0].ID
	a := w.Brokers[BrokerA]
	a.Start()
	defer a.Kill()
	for seq := range uint32(13) {
		if seq == 3 {
			set, now := []storage.BrokerID{BrokerA}, a.Service.Topics.Now()
			w.MustApply(&metadata.OpenSegment{
				TopicName: name, Topic: uid, Range: id, Seq: seq, Base: w.Topic(uid).Range(id).SealedEnd.Next(),
				Nonce: w.NextNonce(), Replicas: set, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
				Header: []byte("header"), Time: now,
			})
			w.MustApply(&metadata.SealSegment{
				TopicName: name, Topic: uid, Segment: storage.SegmentID{Range: id, Seq: seq}, Nonce: w.NextNonce(),
				End: w.Topic(uid).Range(id).SealedEnd, Holders: set, Time: now, Reason: metadata.SealAge,
			})
		} else {
			w.Seal(w.Orders, 0, 1+int(seq%3), BrokerA)
		}
		w.States = append(w.States, w.View())
		Pass(time.Minute)
		w.States = append(w.States, w.View())
	}
	if folds {
		w.Await("folded", func() bool { return w.CountFolded(w.Orders) == 12 })
	}
	start := w.Made[storage.SegmentID{Range: id}].End.Next()
	if err := a.Service.Fold.SplitAt(t.Context(), w.Topic(uid), id, start); err != nil {
		t.Fatal(err)
	}
	w.MustApply(
		&metadata.AdvanceStart{TopicName: name, Topic: uid, Range: id, Start: start, Time: a.Service.Topics.Now()},
	)
	if err := a.Service.Flush(t.Context(), name, nil); err != nil {
		t.Fatal(err)
	}
	w.Orders = w.Topic(uid)
	return w
}

// Parts of the keys of a backupTwin's objects.
const (
	ObjectOfSeq5 = "-5-1.seg"
	PageOfSeq5   = "/0000000004-0000000007-"
	AllPages     = "/p1/"
)

// PageFaults damage the pages of a backupTwin, and nothing in an unfolded one.
func PageFaults(t testing.TB) map[string]func(*memstore.Store) {
	return map[string]func(*memstore.Store){
		"missing":     func(s *memstore.Store) { DeleteKeysWith(t, s, PageOfSeq5) },
		"all missing": func(s *memstore.Store) { DeleteKeysWith(t, s, AllPages) },
		"corrupt": func(s *memstore.Store) {
			for _, key := range KeysWith(t, s, PageOfSeq5) {
				s.Damage(key, 60)
			}
		},
		"foreign": func(s *memstore.Store) {
			other, _, _ := (&page.Page{Entries: []page.Entry{{Seq: 4}, {Seq: 7}}}).Encode()
			for _, key := range KeysWith(t, s, PageOfSeq5) {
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

// LiveSegments returns a topic's unexpired, sealed segments, reading its pages from the bucket.
func (b *Broker) LiveSegments(t *metadata.Topic) (out []*metadata.Segment) {
	b.T.Helper()
	for seg := range topics.SealedSegments(t) {
		if seg.DeleteTime() != 0 {
			continue
		}
		if seg.Folded() == nil {
			out = append(out, seg)
			continue
		}
		p, err := b.Service.Buckets.CheckPage(b.T.Context(), seg)
		if err != nil {
			b.T.Fatal(err)
		}
		out = append(out, p.Segments()...)
	}
	return slices.DeleteFunc(out, func(seg *metadata.Segment) bool { return seg.State != metadata.SegmentSealed })
}

// DescribeSegments checks that a topic's objects hold what w wrote, and describes its segments.
func (b *Broker) DescribeSegments(w *BackupTwin, uid storage.TopicUID) (out string) {
	b.T.Helper()
	for _, seg := range b.LiveSegments(b.Topic(uid)) {
		out += fmt.Sprintf("\n%d to %d", seg.Base, seg.End)
		if !seg.HasData() {
			out += " lost"
			continue
		}
		o := seg.Object
		out += fmt.Sprintf(": seq %d, %d and %d bytes, digest %x, in %s, foreign %t, restored %t, %d replicas",
			seg.ID.Seq, seg.DataBytes, o.Bytes, seg.Digest, o.Bucket, o.Origin != nil, seg.CreateTime == 0,
			len(seg.Replicas))
		at, err := b.Service.Buckets.ForSegment(b.T.Context(), seg)
		if err != nil {
			b.T.Fatal(err)
		}
		id := seg.ID
		id.Range.Topic = w.Orders.UID
		got, made := make([]byte, o.Bytes), w.Made[id]
		_, err = buckets.NewFile(b.T.Context(), at, b.Service.Buckets.Key(seg), int64(o.Bytes)).ReadAt(got, 0)
		if header := 200; err != nil || !bytes.Equal(got[header:], made.File[header:]) { // it has the topic's UID
			b.T.Fatalf("segment %s has other records: %v", seg.ID, err)
		}
	}
	return out
}
