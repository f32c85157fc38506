package router

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// remotePrimary is another broker, which is the primary of any segment.
type remotePrimary struct {
	mu      sync.Mutex
	ends    map[storage.SegmentID]wire.End // 7 by default
	err     error                          // of every call
	asked   int
	longest int // the most segments of a call
	changed chan struct{}
}

// watchPrimary returns a primary, and the tails of a broker that polls it.
func watchPrimary(t *testing.T, canShare bool) (*remotePrimary, *tails) {
	f, work := &remotePrimary{ends: map[storage.SegmentID]wire.End{}, changed: make(chan struct{})}, tasks.NewGroup()
	t.Cleanup(work.Stop)
	return f, &tails{
		poll: f.poll, canShare: func() bool { return canShare }, start: work.Start,
		bySegment: map[storage.SegmentID]*tail{}, byPrimary: map[storage.BrokerID][]*tailList{},
	}
}

func (f *remotePrimary) poll(ctx context.Context, p tailPoll) ([]wire.End, error) {
	over := time.After(p.wait)
	f.change(func() { f.asked, f.longest = f.asked+1, max(f.longest, len(p.known)) })
	for {
		f.mu.Lock()
		err, changed, differs := f.err, f.changed, false
		var ends []wire.End
		for _, known := range p.known {
			end, ok := f.ends[known.Segment]
			if !ok {
				end.Committed = 7
			}
			ends = append(ends, end)
			differs = differs || (end.Err != nil) != known.Failed || end.Committed > known.Committed
		}
		f.mu.Unlock()
		if err != nil || differs {
			return ends, err
		}
		select {
		case <-changed:
		case <-over:
			return ends, nil
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (f *remotePrimary) change(apply func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	apply()
	close(f.changed)
	f.changed = make(chan struct{})
}

// set changes the end of the segment id, and the error of every call.
func (f *remotePrimary) set(end storage.End, err error) {
	f.change(func() { f.ends[id], f.err = wire.End{Committed: end}, err })
}

// countCalls returns the calls that start during an action, and until everything waits again.
func (f *remotePrimary) countCalls(action func()) (calls int) {
	synctest.Wait()
	f.change(func() { f.asked = 0 })
	action()
	synctest.Wait()
	f.change(func() { calls = f.asked })
	return calls
}

func remoteSegment(topic int) *metadata.Segment {
	id := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{byte(topic)}}}
	return &metadata.Segment{ID: id, Replicas: []storage.BrokerID{1}}
}

// watchSegments watches the segments from 1 to n beyond their default end.
func watchSegments(s *tails, n int) (woken map[int]chan struct{}) {
	woken = map[int]chan struct{}{}
	for i := 1; i <= n; i++ {
		woken[i] = make(chan struct{}, 1)
		s.watchSegment(remoteSegment(i), 7, tasks.Signal(woken[i]))
	}
	return woken
}

func listWoken(woken map[int]chan struct{}) (segments []int) {
	for _, i := range slices.Sorted(maps.Keys(woken)) {
		if len(woken[i]) > 0 {
			<-woken[i]
			segments = append(segments, i)
		}
	}
	return segments
}

func TestReadersShareOneTailRequest(t *testing.T) {
	inv.Covers(t, "INV-O7", "INV-C10")
	synctest.Test(t, func(t *testing.T) {
		const readers = 100
		f, s := watchPrimary(t, true)
		seg := remoteSegment(1)
		look := func() (heard int) { // each reader looks, and waits for a second
			var all sync.WaitGroup
			var mu sync.Mutex
			for range readers {
				all.Go(func() {
					c := make(chan struct{}, 1)
					defer s.watchSegment(seg, 7, tasks.Signal(c))()
					select {
					case <-c:
						mu.Lock()
						heard++
						mu.Unlock()
					case <-time.After(time.Second + time.Microsecond): // never when a poll ends
					}
				})
			}
			all.Wait()
			return heard
		}
		for range 60 {
			if n := look(); n > 0 {
				t.Fatalf("%d readers were woken for nothing", n)
			}
		}
		f.mu.Lock()
		// A new request may start whenever no reader is waiting. Without sharing there would be
		// 6,000.
		if most := 2 * int(time.Minute/tailWait); f.asked > most {
			t.Errorf("the primary was asked %d times in a minute, want %d at most", f.asked, most)
		}
		f.mu.Unlock()
		if s.mayHaveOffset(id, 7) || !s.mayHaveOffset(id, 6) {
			t.Error("it is not known how far the segment is")
		}
		time.AfterFunc(time.Millisecond, func() { f.set(8, nil) })
		if n := look(); n != readers {
			t.Errorf("%d of %d readers heard of a record", n, readers)
		}
		for _, c := range []struct {
			err  error
			hear int
		}{{fmt.Errorf("it was fenced: %w", storage.ErrFenced), readers}, {storage.ErrUnavailable, readers}} {
			f.set(7, nil)
			synctest.Wait()
			look()
			time.AfterFunc(time.Millisecond, func() { f.set(7, c.err) })
			if n := look(); n != c.hear {
				t.Errorf("%v: %d readers were notified, want %d", c.err, n, c.hear)
			}
			if n := look(); errors.Is(c.err, storage.ErrUnavailable) && n > 0 {
				t.Errorf("%v: %d readers were notified again", c.err, n)
			}
			if !s.mayHaveOffset(id, 7) {
				t.Errorf("%v: the lookup reports no data", c.err)
			}
			f.set(7, errors.New("over"))
			<-time.After(time.Minute)
			s.mu.Lock()
			if len(s.bySegment) != 0 {
				t.Error("a segment was requested without a waiting caller")
			}
			s.mu.Unlock()
		}
	})
}

var id = storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{1}}}

func TestPollingEndsForAWatcherThatDoesNotReturn(t *testing.T) {
	for _, err := range []error{nil, storage.ErrStaleRoute} {
		synctest.Test(t, func(t *testing.T) {
			f, s := watchPrimary(t, true)
			s.watchSegment(remoteSegment(1), 7, tasks.Signal(make(chan struct{}, 1)))
			synctest.Wait()
			f.set(8, err)
			synctest.Sleep(time.Minute)
			if len(s.bySegment)+len(s.byPrimary[1]) > 0 {
				t.Errorf("after %v, the segment is still polled", err)
			}
		})
	}
}

func TestSegmentsOfAPrimaryShareTheirPolls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, s := watchPrimary(t, true)
		woken := watchSegments(s, 2*tailsPerPoll)
		calls := f.countCalls(func() { synctest.Sleep(tailWait) })
		if calls != 2 || f.longest != tailsPerPoll {
			t.Errorf("got %d idle calls of up to %d segments, want 2 of %d", calls, f.longest, tailsPerPoll)
		}
		calls = f.countCalls(func() {
			f.change(func() {
				f.ends[remoteSegment(2).ID] = wire.End{Committed: 8}
				f.ends[remoteSegment(3).ID] = wire.End{Committed: 9}
			})
		})
		if got := listWoken(woken); calls != 1 || !slices.Equal(got, []int{2, 3}) {
			t.Errorf("got %d calls and watchers %v, want 1 call and watchers 2 and 3", calls, got)
		}
	})
}

func TestOlderPrimaryGetsOnePollForEachSegment(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, s := watchPrimary(t, false)
		woken := watchSegments(s, 3)
		f.countCalls(func() { f.set(8, nil) })
		if got := listWoken(woken); f.longest != 1 || !slices.Equal(got, []int{1}) {
			t.Errorf("got calls of %d segments and watchers %v, want 1 segment and watcher 1", f.longest, got)
		}
	})
}

func TestNewSegmentDoesNotWaitForTheCurrentPoll(t *testing.T) {
	inv.Covers(t, "INV-C10")
	synctest.Test(t, func(t *testing.T) {
		f, s := watchPrimary(t, true)
		woken := watchSegments(s, 1)
		woken[2] = make(chan struct{}, 1)
		f.countCalls(func() { s.watchSegment(remoteSegment(2), 6, tasks.Signal(woken[2])) })
		if got := listWoken(woken); !slices.Equal(got, []int{2}) {
			t.Errorf("got watchers %v, want only that of the new segment", got)
		}
		calls := f.countCalls(func() { f.set(8, nil) })
		if got := listWoken(woken); calls != 1 || !slices.Equal(got, []int{1}) {
			t.Errorf("got %d calls and watchers %v, want 1 call and watcher 1", calls, got)
		}
	})
}

func TestFailedSegmentDelaysNoOther(t *testing.T) {
	inv.Covers(t, "INV-C10")
	synctest.Test(t, func(t *testing.T) {
		f, s := watchPrimary(t, true)
		failing := remoteSegment(2)
		f.ends[failing.ID] = wire.End{Err: storage.ErrUnavailable}
		woken := watchSegments(s, 2)
		if calls := f.countCalls(func() { synctest.Sleep(time.Minute) }); calls > 130 {
			t.Errorf("got %d calls in a minute, want about one for each pause of the failed segment", calls)
		}
		f.countCalls(func() { f.set(8, nil) })
		if got := listWoken(woken); !slices.Equal(got, []int{1}) || !s.mayHaveOffset(failing.ID, 7) {
			t.Errorf("got watchers %v, want watcher 1, and an unknown end of the failed segment", got)
		}
		f.countCalls(func() { f.change(func() { f.ends[failing.ID] = wire.End{Committed: 8} }) })
		if got := listWoken(woken); !slices.Equal(got, []int{2}) {
			t.Errorf("after the segment has recovered, got watchers %v, want watcher 2", got)
		}
	})
}

func TestUnwatchedSegmentLeavesABusyPoll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, s := watchPrimary(t, true)
		cancel := s.watchSegment(remoteSegment(2), 7, tasks.Signal(make(chan struct{}, 1)))
		synctest.Wait()
		cancel()
		for end := storage.End(7); end < 100; end++ {
			s.watchSegment(remoteSegment(1), end, tasks.Signal(make(chan struct{}, 1)))
			synctest.Sleep(time.Second)
			f.countCalls(func() { f.set(end+1, nil) })
		}
		if _, known := s.useEnd(remoteSegment(2).ID); known {
			t.Error("the segment without a watcher is still polled, want it dropped")
		}
	})
}
