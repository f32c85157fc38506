package router

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/storage"
)

const (
	// tailWait is how long a primary holds a question for the end of its segment if nothing comes. It can be long: the record of the topic tells of a primary that has died.
	tailWait = wire.MaxTailWait
	// firstTailPause is how long nobody is asked after a question that failed: a segment that was recorded a moment ago is opened in the next. It grows up to tailPause.
	firstTailPause = 5 * time.Millisecond
	tailPause      = time.Second
)

// tails knows how far the open segments of other brokers have grown, for all readers here: one question is under way for each segment that somebody waits
// for, however many do.
type tails struct {
	// poll returns the committed end: at once if it lies beyond the given one, else after the wait.
	poll  func(ctx context.Context, seg *metadata.Segment, beyond storage.End, wait time.Duration) (storage.End, error)
	start func(func(context.Context)) bool

	mu        sync.Mutex
	bySegment map[storage.SegmentID]*tail
}

type tail struct {
	waiting map[chan<- struct{}]storage.End // who wants to hear of what lies beyond an end
	end     storage.End
	known   bool // the last question was answered, with end
}

// watchSegment tells c when there is more than beyond, or when to look for oneself, until cancel is called.
func (s *tails) watchSegment(seg *metadata.Segment, beyond storage.End, c chan<- struct{}) (cancel func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.bySegment[seg.ID]
	if t == nil {
		t = &tail{waiting: map[chan<- struct{}]storage.End{}}
		if !s.start(func(ctx context.Context) { s.pollLoop(ctx, seg, t) }) {
			return func() {}
		}
		s.bySegment[seg.ID] = t
	}
	t.waiting[c] = beyond
	if t.known && t.end > beyond {
		tasks.Notify(c)
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(t.waiting, c)
	}
}

// mayHaveOffset reports whether a segment may have something at an offset: false only if its primary has just said that it has not.
func (s *tails) mayHaveOffset(id storage.SegmentID, at storage.Offset) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.bySegment[id]
	return t == nil || !t.known || t.end.Holds(at)
}

// pollLoop asks as long as somebody waits when an answer comes.
func (s *tails) pollLoop(ctx context.Context, seg *metadata.Segment, t *tail) {
	beyond, wait := storage.End(0), time.Duration(0) // the first answer is to say how far it is
	rest := pause.Backoff{First: firstTailPause, Most: tailPause}
	for {
		end, err := s.poll(ctx, seg, beyond, wait)
		if !s.publishEnd(ctx, seg.ID, t, end, err) {
			return
		}
		beyond, wait = end, tailWait
		if err == nil {
			rest.Reset()
			continue
		}
		beyond, wait = 0, 0
		_ = pause.For(ctx, rest.Next())
	}
}

// publishEnd passes an answer on, and reports whether to ask again.
func (s *tails) publishEnd(ctx context.Context, id storage.SegmentID, t *tail, end storage.End, err error) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	lost := t.known && err != nil
	t.end, t.known = end, err == nil
	for c, beyond := range t.waiting {
		// That a primary can't be reached is told once: who can't reach it either looks again by itself, and would spin.
		if t.known && end > beyond || lost || err != nil && !errors.Is(err, storage.ErrUnavailable) {
			tasks.Notify(c)
		}
	}
	if len(t.waiting) > 0 && ctx.Err() == nil {
		return true
	}
	if s.bySegment[id] == t {
		delete(s.bySegment, id)
	}
	return false
}
