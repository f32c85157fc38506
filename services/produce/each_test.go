package produce

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// appendEach starts AppendEach for n batches, and returns the count of finished items.
func (w *world) appendEach(ctx context.Context, n int) (items []Item, finished *atomic.Int32) {
	items, finished = make([]Item, n), new(atomic.Int32)
	for i := range items {
		items[i].Topic, items[i].Batches = "t", [][]byte{w.batch(fmt.Sprint(i), w.keyIn(i%2))}
	}
	go w.service().AppendEach(ctx, admission.Internal(), items, func(some []int) { finished.Add(int32(len(some))) })
	synctest.Wait()
	return items, finished
}

func TestItemsShareOneGoroutineUntilOneNeedsARetry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const n = 4 * maxDetached
		w, at := newWorld(t, 2), make(chan appending, n+1)
		w.roll(w.rangeAt(0))
		w.roll(w.rangeAt(1))
		w.append = func(a appending) error { at <- a; return nil }
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		before := runtime.NumGoroutine()
		items, finished := w.appendEach(ctx, n)
		if more := runtime.NumGoroutine() - before; len(at) != n || more > maxDetached/2 {
			t.Fatalf("%d batches were submitted with %d goroutines", len(at), more)
		}
		refused, lost := <-at, <-at
		w.roll(refused.seg.ID.Range)
		refused.done(storage.ErrFenced)
		for range n - 1 { // with the retry
			(<-at).done(nil)
		}
		synctest.Wait()
		if finished.Load() != n-1 {
			t.Errorf("%d of %d items have finished", finished.Load(), n)
		}
		synctest.Sleep(time.Second)
		for i, item := range items {
			if known := item.Err == nil && item.Results[0].Err == nil; known != (fmt.Sprint(i) != lost.name) {
				t.Errorf("item %d: %+v, %v", i, item.Results, item.Err)
			}
		}
	})
}

func TestBlockedItemsTakeALimitedNumberOfGoroutines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const n = 4 * maxDetached
		w, lookups := newWorld(t, 2), new(atomic.Int32)
		w.noHead = func(ctx context.Context) error {
			lookups.Add(1)
			<-ctx.Done()
			return storage.ErrUnavailable
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		items, finished := w.appendEach(ctx, n)
		if got := lookups.Load(); got != maxDetached+1 { // the last waits for a slot
			t.Errorf("%d lookups are in progress", got)
		}
		synctest.Sleep(time.Second)
		for i, item := range items {
			if item.Err == nil || finished.Load() != n {
				t.Fatalf("%d items have finished, and item %d has no error", finished.Load(), i)
			}
		}
	})
}

// closedOrder holds a batch back until its channel is closed.
type closedOrder chan struct{}

func (closedOrder) IsReady(storage.SegmentID) bool                   { return false }
func (closedOrder) Appended(storage.SegmentID)                       {}
func (o closedOrder) Await(context.Context, storage.SegmentID) error { <-o; return nil }

func TestItemThatAwaitsItsTurnDelaysNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, turn := newWorld(t, 1), make(closedOrder)
		w.roll(w.rangeAt(0))
		w.append = func(a appending) error { a.done(nil); return nil }
		s := w.service()
		s.deps.IsUncommitted = func(storage.SegmentID, []byte) bool { return false }
		items := []Item{
			{Topic: "t", Request: Request{Batches: [][]byte{w.batch("held", "k")}, Sequencer: turn}},
			{Topic: "t", Request: Request{Batches: [][]byte{w.batch("free", "k")}}},
		}
		s.AppendEach(t.Context(), admission.Internal(), items, func(some []int) {
			if some[0] == 1 {
				close(turn)
			}
		})
		if items[0].Err != nil || items[1].Err != nil {
			t.Errorf("got %+v", items)
		}
	})
}

func TestQueuedItemsAreFlushedBeforeAnyWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const n = 2*maxDetached + 4
		w := newWorld(t, 2)
		w.roll(w.rangeAt(0))
		w.noHead = func(ctx context.Context) error { <-ctx.Done(); return storage.ErrUnavailable }
		var queued []func(wire.Appended, error)
		var flushes, stored atomic.Int32
		s := w.service()
		s.deps.Queue = func(_ *metadata.Segment, _ []byte, done func(wire.Appended, error)) error {
			queued = append(queued, done)
			return nil
		}
		s.deps.Flush = func() {
			for _, done := range queued {
				done(wire.Appended{}, nil)
			}
			flushes.Add(min(int32(len(queued)), 1))
			stored.Add(int32(len(queued)))
			queued = nil
		}
		items := make([]Item, n)
		for i := range items {
			items[i].Topic, items[i].Batches = "t", [][]byte{w.batch(fmt.Sprint(i), w.keyIn(i%2))}
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		go s.AppendEach(ctx, admission.Internal(), items, func([]int) {})
		synctest.Wait()
		if stored.Load() != maxDetached+1 || flushes.Load() != 1 {
			t.Errorf("while an item waits for a slot, %d flushes have stored %d batches", flushes.Load(), stored.Load())
		}
		synctest.Sleep(time.Second)
	})
}

func TestPanicOfASegmentLookupReachesItsRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, began := newWorld(t, 2), time.Now()
		w.noHead = func(context.Context) error { panic("injected") }
		request := Request{Batches: [][]byte{w.batch("a", w.keyIn(0))}}
		caught := panics.Catch(func() { _, _ = w.service().Append(t.Context(), admission.Internal(), "t", request) })
		if caught == nil || caught.Value != "injected" || time.Since(began) > 0 {
			t.Errorf("got %v after %v", caught, time.Since(began))
		}
	})
}

// countFlushes makes s store its batches only when they are flushed. It returns how many batches
// each flush has stored.
func countFlushes(s *Service) *[]int {
	var mu sync.Mutex
	var queued []func(wire.Appended, error)
	sizes := new([]int)
	s.deps.Queue = func(_ *metadata.Segment, _ []byte, done func(wire.Appended, error)) error {
		mu.Lock()
		defer mu.Unlock()
		queued = append(queued, done)
		return nil
	}
	s.deps.Flush = func() {
		mu.Lock()
		defer mu.Unlock()
		for _, done := range queued {
			done(wire.Appended{}, nil)
		}
		if len(queued) > 0 {
			*sizes, queued = append(*sizes, len(queued)), nil
		}
	}
	return sizes
}

func TestBundleForAPartitionedTopicSharesOneFlush(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPlacedTopic(t, 1)
		p.w.must(&metadata.OpenSegment{
			TopicName: "p", Topic: p.uid, Range: storage.RangeID{Topic: p.uid}, Nonce: p.w.nonce(), Header: []byte("h"),
			Replicas: []storage.BrokerID{self}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Time: 2,
		})
		s := p.w.service()
		flushes := countFlushes(s)
		items := make([]Item, 5)
		for i := range items {
			items[i].Topic, items[i].Batches = "p", [][]byte{p.w.batch(fmt.Sprint(i), fmt.Sprint("k", i))}
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		s.AppendEach(ctx, admission.Internal(), items, func([]int) {})
		if !slices.Equal(*flushes, []int{len(items)}) || items[0].Err != nil {
			t.Errorf("got flushes of %v batches and the error %v, want one of all", *flushes, items[0].Err)
		}
	})
}

func TestRequestForSeveralRangesSharesOneFlush(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 2)
		w.roll(w.rangeAt(0))
		w.roll(w.rangeAt(1))
		s := w.service()
		flushes := countFlushes(s)
		request := Request{Batches: [][]byte{w.batch("both", w.keyIn(0), w.keyIn(1))}}
		_, err := s.Append(t.Context(), admission.Internal(), "t", request)
		if !slices.Equal(*flushes, []int{2}) || err != nil {
			t.Errorf("got flushes of %v batches and the error %v, want one of both", *flushes, err)
		}
	})
}
