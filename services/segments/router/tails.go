package router

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

const (
	// firstTailPause is the first retry delay, which grows to tailPause. It is short because a new
	// segment is usually opened within moments.
	firstTailPause = 5 * time.Millisecond
	tailPause      = time.Second
)

// tails tracks the committed ends of remote open segments for all local consumers. The segments of
// one primary share a stream: see endstream.go.
type tails struct {
	// connect opens a stream to a primary.
	connect func(context.Context, storage.BrokerID) (net.Conn, error)
	// reportFailure receives the failures of streams.
	reportFailure func(storage.SegmentID, error)
	start         func(func(context.Context)) bool

	supervisor *jobs.Supervisor
	log        *slog.Logger

	mu        sync.Mutex
	bySegment map[storage.SegmentID]*tail
	streams   map[storage.BrokerID]*endStream
}

// tail is the state of one segment.
type tail struct {
	id      storage.SegmentID
	waiting map[tasks.Waker]storage.End // the end that each watcher has seen
	end     storage.End
	known   bool // the last result was end
	isUsed  bool // it has been watched or read from since its last result
	// due is when a refused tail is requested again.
	due     time.Time
	backoff pause.Backoff
	stream  *endStream
	number  uint32 // in the stream
}

// watchSegment wakes c when the segment grows past beyond or its stream fails, unless cancel is
// called first.
func (s *tails) watchSegment(seg *metadata.Segment, beyond storage.End, c tasks.Waker) (cancel func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.bySegment[seg.ID]
	if t == nil {
		t = s.addTail(seg)
	}
	t.waiting[c], t.isUsed = beyond, true
	if t.known && t.end > beyond {
		c.Wake()
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(t.waiting, c)
	}
}

// addTail starts to track a segment. The caller must hold mu.
func (s *tails) addTail(seg *metadata.Segment) *tail {
	t := &tail{
		id: seg.ID, waiting: map[tasks.Waker]storage.End{},
		backoff: pause.Backoff{First: firstTailPause, Max: tailPause},
	}
	s.bySegment[t.id] = t
	s.addToStream(seg.Primary(), t)
	return t
}

// useEnd returns the committed end that a segment's primary has last reported, if any. The segment
// then stays tracked.
func (s *tails) useEnd(id storage.SegmentID) (_ storage.End, known bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.bySegment[id]
	if t == nil || !t.known {
		return 0, false
	}
	t.isUsed = true
	return t.end, true
}

// mayHaveOffset returns false only if the last result showed that the segment ends before it.
func (s *tails) mayHaveOffset(id storage.SegmentID, at storage.Offset) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.bySegment[id]
	return t == nil || !t.known || t.end.Holds(at)
}

// acceptResult records a result, and wakes the watchers that it concerns.
func (t *tail) acceptResult(end wire.End, now time.Time) {
	// An unreachable primary wakes the watchers only once, when contact is lost. They retry on
	// their own, and would spin if every failed connection woke them.
	lostContact := t.known && end.Err != nil
	failedOtherwise := end.Err != nil && !errors.Is(end.Err, storage.ErrUnavailable)
	t.end, t.known = end.Committed, end.Err == nil
	if t.known {
		t.backoff.Reset()
	} else {
		t.due = now.Add(t.backoff.Next())
	}
	for c, beyond := range t.waiting {
		hasGrown := t.known && t.end > beyond
		if hasGrown || lostContact || failedOtherwise {
			c.Wake()
			delete(t.waiting, c) // or the stream would continue for an idle fetch session
		}
	}
}
