package router

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// remotePrimary is the primary of a segment on another broker.
type remotePrimary struct {
	mu    sync.Mutex
	end   storage.End
	err   error
	asked int
	grown chan struct{}
}

func (f *remotePrimary) ask(
	ctx context.Context, _ *metadata.Segment, beyond storage.End, wait time.Duration,
) (storage.End, error) {
	over := time.After(wait)
	f.mu.Lock()
	f.asked++
	f.mu.Unlock()
	for {
		f.mu.Lock()
		end, err, grown := f.end, f.err, f.grown
		f.mu.Unlock()
		if err != nil || end > beyond || wait == 0 {
			return end, err
		}
		select {
		case <-grown:
		case <-over:
			return end, nil
		case <-ctx.Done():
			return 0, ctx.Err()
		}
	}
}

func (f *remotePrimary) set(end storage.End, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.end, f.err = end, err
	close(f.grown)
	f.grown = make(chan struct{})
}

func TestReadersShareOneTailRequest(t *testing.T) {
	inv.Covers(t, "INV-O7", "INV-C10")
	synctest.Test(t, func(t *testing.T) {
		const readers = 100
		f := &remotePrimary{end: 7, grown: make(chan struct{})}
		w := tasks.NewGroup()
		s := &tails{poll: f.ask, start: w.Start, bySegment: map[storage.SegmentID]*tail{}}
		seg := &metadata.Segment{ID: id}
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
		w.Stop()
	})
}

var id = storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{1}}}

func TestPollingEndsForAWatcherThatDoesNotReturn(t *testing.T) {
	for _, err := range []error{nil, storage.ErrStaleRoute} {
		synctest.Test(t, func(t *testing.T) {
			f, work := &remotePrimary{end: 7, grown: make(chan struct{})}, tasks.NewGroup()
			defer work.Stop()
			s := &tails{poll: f.ask, start: work.Start, bySegment: map[storage.SegmentID]*tail{}}
			s.watchSegment(&metadata.Segment{ID: id}, 7, tasks.Signal(make(chan struct{}, 1)))
			synctest.Wait()
			f.set(8, err)
			synctest.Sleep(time.Minute)
			if len(s.bySegment) > 0 {
				t.Errorf("after %v, the segment is still polled", err)
			}
		})
	}
}
