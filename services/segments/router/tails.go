package router

import (
	"context"
	"errors"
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
	// tailWait is the duration of a long poll. It can be long, because a failover shows in the
	// metadata.
	tailWait = wire.MaxTailWait
	// firstTailPause is the first retry delay, which grows to tailPause. It is short because a new
	// segment is usually opened within moments.
	firstTailPause = 5 * time.Millisecond
	tailPause      = time.Second
)

// tails tracks the committed ends of remote open segments, with one long poll per segment for all
// local consumers.
type tails struct {
	// poll returns the committed end as soon as it is past beyond, or after wait.
	poll  func(ctx context.Context, seg *metadata.Segment, beyond storage.End, wait time.Duration) (storage.End, error)
	start func(func(context.Context)) bool

	supervisor *jobs.Supervisor

	mu        sync.Mutex
	bySegment map[storage.SegmentID]*tail
}

type tail struct {
	waiting map[tasks.Waker]storage.End // the end that each watcher has seen
	end     storage.End
	known   bool // the last poll succeeded and returned end
}

// watchSegment wakes c when the segment grows past beyond or polling fails, unless cancel is
// called first.
func (s *tails) watchSegment(seg *metadata.Segment, beyond storage.End, c tasks.Waker) (cancel func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.bySegment[seg.ID]
	if t == nil {
		t = &tail{waiting: map[tasks.Waker]storage.End{}}
		if !s.start(func(ctx context.Context) { s.pollLoop(ctx, seg, t) }) {
			return func() {}
		}
		s.bySegment[seg.ID] = t
	}
	t.waiting[c] = beyond
	if t.known && t.end > beyond {
		c.Wake()
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(t.waiting, c)
	}
}

// mayHaveOffset returns false only if the last poll showed that the segment ends before the offset.
func (s *tails) mayHaveOffset(id storage.SegmentID, at storage.Offset) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.bySegment[id]
	return t == nil || !t.known || t.end.Holds(at)
}

// pollLoop polls the primary as long as the segment has watchers.
func (s *tails) pollLoop(ctx context.Context, seg *metadata.Segment, t *tail) {
	beyond, wait := storage.End(0), time.Duration(0) // the first poll returns immediately
	backoff := pause.Backoff{First: firstTailPause, Max: tailPause}
	for {
		end, err := storage.End(0), storage.ErrUnavailable // after a panic
		s.supervisor.Guard(ctx, "tail-polling", func() { end, err = s.poll(ctx, seg, beyond, wait) })
		if !s.publishEnd(ctx, seg.ID, t, end, err) {
			return
		}
		beyond, wait = end, tailWait
		if err == nil {
			backoff.Reset()
			continue
		}
		beyond, wait = 0, 0
		_ = pause.For(ctx, backoff.Next())
	}
}

// publishEnd notifies the watchers of a poll's result, and reports whether to poll again.
func (s *tails) publishEnd(ctx context.Context, id storage.SegmentID, t *tail, end storage.End, err error) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	// An unreachable primary wakes the watchers only once, when contact is lost. They retry on
	// their own, and would spin if every failed poll woke them.
	lostContact := t.known && err != nil
	failedOtherwise := err != nil && !errors.Is(err, storage.ErrUnavailable)
	watched := len(t.waiting) > 0
	t.end, t.known = end, err == nil
	for c, beyond := range t.waiting {
		hasGrown := t.known && end > beyond
		if hasGrown || lostContact || failedOtherwise {
			c.Wake()
			delete(t.waiting, c) // or the polls would continue for an idle fetch session
		}
	}
	if watched && ctx.Err() == nil {
		return true
	}
	if s.bySegment[id] == t {
		delete(s.bySegment, id)
	}
	return false
}
