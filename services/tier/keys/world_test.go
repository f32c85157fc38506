package keys

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

var brokers = []storage.BrokerID{tiertest.BrokerA, tiertest.BrokerB, tiertest.BrokerC}

// world runs the key index beside the tiered storage of three brokers, for a topic of one range.
type world struct {
	*tiertest.World
	topic    *metadata.Topic
	id       storage.RangeID
	disks    map[storage.BrokerID]*memfs.FS
	stops    map[storage.BrokerID]func()
	services sync.Map
	reads    atomic.Int64 // of records, for indexing
	polls    atomic.Int64 // of the committed end
}

func inWorld(t *testing.T, test func(*testing.T, *world)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := &world{
			World: tiertest.NewFoldingWorld(t), disks: map[storage.BrokerID]*memfs.FS{},
			stops: map[storage.BrokerID]func(){},
		}
		w.RecordKey = func(o storage.Offset) []byte { return fmt.Append(nil, o*o%211) }
		w.setIndex(true)
		w.topic = w.CreateTopic("orders", 1)
		w.id = w.topic.Ranges()[0].ID
		defer w.stop(brokers...)
		test(t, w)
	})
}

func (w *world) setIndex(on bool) {
	w.Do(func() {
		w.Root.Policies = []root.NamedPolicy{{Name: root.DefaultPolicy, Policy: root.Policy{KeyIndex: on}}}
		w.Root.PolicyVersion++
	})
}

func (w *world) rng() *metadata.Range { return w.Topic(w.topic.UID).Range(w.id) }

func (w *world) service(id storage.BrokerID) *Service {
	v, _ := w.services.Load(id)
	s, _ := v.(*Service)
	return s
}

// start starts or restarts brokers.
func (w *world) start(ids ...storage.BrokerID) {
	w.stop(ids...)
	for _, id := range ids {
		b := w.Brokers[id]
		b.Start()
		if w.disks[id] == nil {
			w.disks[id] = memfs.New(memfs.Options{})
		}
		s := New(Deps{
			Topics: b.Service.Topics, Buckets: b.Service.Buckets, ControlPlane: b, FS: w.disks[id],
			Committed: func(id storage.SegmentID) (end storage.End, _ error) {
				w.polls.Add(1)
				w.Do(func() { end = w.Made[id].End })
				return end, nil
			},
			DiskFull: func() bool { return false }, Yield: func(context.Context, time.Time) {},
			Logger: slog.New(slog.DiscardHandler),
			Peer: func(id storage.BrokerID) (Peer, error) {
				if peer := w.service(id); peer != nil {
					return peer, nil
				}
				return nil, storage.ErrUnavailable
			},
			Read: func(
				ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(int) []byte,
			) ([]reader.Batch, storage.End, error) {
				w.reads.Add(1)
				if len(seg.Replicas) > 0 {
					return w.readReplica(seg, from)
				}
				got, err := b.Service.Buckets.Read(ctx, seg, from, seg.End, maxBytes, alloc)
				return got, seg.End, err
			},
		})
		ctx, cancel := context.WithCancel(context.Background())
		var running sync.WaitGroup
		running.Go(func() { s.Run(ctx) })
		w.Do(func() { b.Narrow = s.Narrow })
		w.services.Store(id, s)
		w.stops[id] = func() { cancel(); running.Wait(); b.Kill() }
	}
}

func (w *world) stop(ids ...storage.BrokerID) {
	for _, id := range ids {
		if _, running := w.services.LoadAndDelete(id); running {
			w.stops[id]()
		}
	}
}

func (w *world) readReplica(seg *metadata.Segment, from storage.Offset) ([]reader.Batch, storage.End, error) {
	var made segmenttest.Sealed
	w.Do(func() { made = w.Made[seg.ID] })
	_, at, err := segment.ParseHeader(made.File)
	for err == nil {
		var h batch.Header
		if h, err = batch.ParseHeader(made.File[at:]); err == nil && h.End().Holds(from) {
			return []reader.Batch{{Header: h, Data: made.File[at:][:h.Size()]}}, seg.End, nil
		}
		at += h.Size()
	}
	return nil, 0, err
}

func (w *world) awaitIndexed() {
	w.T.Helper()
	w.Await("indexed", func() bool {
		n, _ := w.service(brokers[0]).CountEvictedBacklog(w.Topic(w.topic.UID))
		for _, id := range brokers {
			n += w.service(id).CountLocalBacklog(w.topic.UID)
		}
		return n == 0 && planChange(w.rng(), assumeReadable).action == actionNone
	})
}

// lookUp fails the test if the index skips a record of the key or a loss. It reports whether the
// index has skipped everything before them.
func (w *world) lookUp(id storage.BrokerID, key []byte, span keyindex.Span, backward bool) (exact bool) {
	w.T.Helper()
	want := keyindex.Query{Span: span, Position: storage.PositionOfKey(key), Backward: backward}
	got, r := want, w.rng()
	for want.Len() > 0 && !slices.Equal(w.RecordKey(want.Next()), key) {
		if loss := r.SegmentAt(want.Next()).Loss(); loss != nil && want.Next() >= loss.From {
			break
		}
		want.Skip(1)
	}
	w.service(id).Narrow(w.T.Context(), w.id, &got)
	if got.Len() < want.Len() {
		w.T.Fatalf("key %s: the index narrows %v to %v, but a scan to %v", key, span, got.Span, want.Span)
	}
	return got.Span == want.Span
}

func (w *world) retained() keyindex.Span {
	return keyindex.Span{From: w.rng().Start, To: w.rng().SealedEnd.Next()}
}

// isExact looks up every key in both directions.
func (w *world) isExact() bool {
	exact := true
	for i := range 2 * 211 {
		exact = w.lookUp(brokers[i%3], fmt.Append(nil, i/2), w.retained(), i%2 == 0) && exact
	}
	return exact
}

func (w *world) listFiles(id storage.BrokerID) (names []string) {
	entries, _ := w.disks[id].List(directory)
	for _, e := range entries {
		names = append(names, directory+"/"+e.Name)
	}
	return names
}
