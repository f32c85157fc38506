package router

import (
	"maps"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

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
		p, s := streamFromPrimary(t)
		readers := map[int]chan struct{}{}
		for i := range 100 {
			readers[i] = make(chan struct{}, 1)
			s.watchSegment(remoteSegment(1), 7, tasks.Signal(readers[i]))
		}
		synctest.Sleep(time.Minute)
		if got := listWoken(readers); len(got) > 0 || p.countWatchers() != 1 {
			t.Errorf("%d readers were woken, and the primary has %d watches; want 0 and 1", len(got), p.countWatchers())
		}
		if id := remoteSegment(1).ID; s.mayHaveOffset(id, 7) || !s.mayHaveOffset(id, 6) {
			t.Error("the end of the segment is unknown, want 7")
		}
		p.commit(1, wire.End{Committed: 8})
		if got := listWoken(readers); len(got) != len(readers) {
			t.Errorf("a record woke %d of %d readers", len(got), len(readers))
		}
	})
}

func TestUnreachablePrimaryWakesItsWatchersOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, s := streamFromPrimary(t)
		woken := watchSegments(s, 1)
		synctest.Wait()
		p.change(func() { p.refusal = net.ErrClosed })
		p.connections[0].Close()
		for _, want := range []int{1, 0} {
			synctest.Sleep(time.Minute)
			if got := listWoken(woken); len(got) != want {
				t.Errorf("%d watchers were woken, want %d", len(got), want)
			}
			woken = watchSegments(s, 1)
		}
	})
}

func TestWatchEndsForAWatcherThatDoesNotReturn(t *testing.T) {
	for _, err := range []error{nil, storage.ErrStaleRoute} {
		synctest.Test(t, func(t *testing.T) {
			p, s := streamFromPrimary(t)
			watchSegments(s, 1)
			synctest.Wait()
			p.commit(1, wire.End{Committed: 8, Err: err})
			synctest.Sleep(time.Minute)
			if len(s.bySegment)+len(s.streams) > 0 {
				t.Errorf("after %v, the segment is still watched", err)
			}
		})
	}
}

func TestFailedSegmentDelaysNoOther(t *testing.T) {
	inv.Covers(t, "INV-C10")
	synctest.Test(t, func(t *testing.T) {
		p, s := streamFromPrimary(t)
		p.commit(2, wire.End{Err: storage.ErrUnavailable})
		woken := watchSegments(s, 2)
		synctest.Sleep(time.Minute)
		p.commit(1, wire.End{Committed: 8})
		if got := listWoken(woken); !slices.Equal(got, []int{1}) || !s.mayHaveOffset(remoteSegment(2).ID, 7) {
			t.Errorf("got watchers %v, want watcher 1, and an unknown end of the failed segment", got)
		}
		p.commit(2, wire.End{Committed: 8})
		if got := listWoken(woken); !slices.Equal(got, []int{2}) {
			t.Errorf("after the segment has recovered, got watchers %v, want watcher 2", got)
		}
	})
}
