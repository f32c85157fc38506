package router

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/sizes"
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

// tailsPerPoll limits the segments of one long poll, because each response lists all of them.
var tailsPerPoll = sizes.Get("router.tails-per-poll", 32)

// tails tracks the committed ends of remote open segments for all local consumers. The segments of
// one primary share a stream (endstream.go), or else long polls.
type tails struct {
	// connect opens a stream to a primary. If it is nil, all primaries are polled.
	connect func(context.Context, storage.BrokerID) (net.Conn, error)
	// reportFailure receives the failures of streams.
	reportFailure func(storage.SegmentID, error)
	// poll makes one call. It returns an end for each segment, or the error of the whole call.
	poll func(context.Context, tailPoll) ([]wire.End, error)
	// canShare reports whether every primary accepts a poll of several segments.
	canShare func() bool
	start    func(func(context.Context)) bool

	supervisor *jobs.Supervisor

	mu          sync.Mutex
	bySegment   map[storage.SegmentID]*tail
	byPrimary   map[storage.BrokerID][]*tailList
	streams     map[storage.BrokerID]*endStream
	polledUntil map[storage.BrokerID]time.Time // the primaries that have refused a stream
}

// tail is the state of one segment.
type tail struct {
	id      storage.SegmentID
	waiting map[tasks.Waker]storage.End // the end that each watcher has seen
	end     storage.End
	known   bool // the last result was end
	failed  bool // the last result was an error
	isUsed  bool // it has been watched or read from since its last result
	// due is when the tail needs a result even without a change. A new tail needs one at once.
	due     time.Time
	backoff pause.Backoff
	stream  *endStream // nil if it is polled
	number  uint32     // in the stream
}

// tailList holds the tails of one long poll.
type tailList struct {
	primary  storage.BrokerID
	id       uint64
	isShared bool
	tails    []*tail
	// loop numbers the goroutine that polls. An earlier one discards its result and exits.
	loop int
	// isPrompt means that this goroutine is not in a long wait, and so finds new tails by itself.
	isPrompt bool
}

// tailPoll is one call. It returns as soon as a segment differs from what is known, or after wait.
type tailPoll struct {
	primary  storage.BrokerID
	list     uint64
	isShared bool // otherwise it has one segment
	known    []wire.KnownEnd
	wait     time.Duration
}

// watchSegment wakes c when the segment grows past beyond or polling fails, unless cancel is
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
	if primary := seg.Primary(); s.connect != nil && !time.Now().Before(s.polledUntil[primary]) {
		s.addToStream(primary, t)
	} else {
		s.addToList(primary, t)
	}
	return t
}

// addToList starts to poll for a tail. The caller must hold mu.
func (s *tails) addToList(primary storage.BrokerID, t *tail) {
	list := s.chooseList(primary)
	list.tails = append(list.tails, t)
	// A goroutine that waits is replaced. Its successor starts with a call that does not wait, and
	// is not replaced during that call, so new tails cannot keep the others from their results.
	if !list.isPrompt {
		list.loop, list.isPrompt = list.loop+1, true
		loop := list.loop
		s.start(func(ctx context.Context) { s.pollLoop(ctx, list, loop) }) // fails only at shutdown
	}
}

// chooseList returns a list of a primary that has room for a tail. The caller must hold mu.
func (s *tails) chooseList(primary storage.BrokerID) *tailList {
	isShared := s.canShare()
	if isShared {
		for _, list := range s.byPrimary[primary] {
			if list.isShared && len(list.tails) < tailsPerPoll {
				return list
			}
		}
	}
	list := &tailList{primary: primary, id: rand.Uint64(), isShared: isShared}
	s.byPrimary[primary] = append(s.byPrimary[primary], list)
	return list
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

// pollLoop polls the primary as long as the list has tails, or until another loop replaces it.
func (s *tails) pollLoop(ctx context.Context, list *tailList, loop int) {
	var err error
	for ctx.Err() == nil {
		p, ok := s.planPoll(list, loop)
		if !ok {
			return
		}
		if err != nil && p.wait > 0 { // the call would fail at once, instead of waiting
			_ = pause.For(ctx, p.wait)
			continue
		}
		var ends []wire.End
		err = storage.ErrUnavailable // after a panic
		s.supervisor.Guard(ctx, "tail-polling", func() { ends, err = s.poll(ctx, p) })
		if err != nil {
			ends = slices.Repeat([]wire.End{{Err: err}}, len(p.known))
		}
		s.publishEnds(list, loop, ends)
	}
}

// planPoll returns the loop's next call, or false if the loop must end.
func (s *tails) planPoll(list *tailList, loop int) (_ tailPoll, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if list.loop != loop || len(list.tails) == 0 {
		return tailPoll{}, false
	}
	p := tailPoll{primary: list.primary, list: list.id, isShared: list.isShared, wait: tailWait}
	now := time.Now()
	for _, t := range list.tails {
		p.known = append(p.known, wire.KnownEnd{Segment: t.id, Committed: t.end, Failed: t.failed})
		p.wait = min(p.wait, max(t.due.Sub(now), 0))
	}
	// A call names its wait in milliseconds, and must not return before the tail is due.
	p.wait = (p.wait + time.Millisecond - 1).Truncate(time.Millisecond)
	list.isPrompt = p.wait == 0
	return p, true
}

// publishEnds notifies the watchers of a poll's results, and drops the tails that nobody uses.
// The results belong to the first tails, because others only append to a list.
func (s *tails) publishEnds(list *tailList, loop int, ends []wire.End) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if list.loop != loop {
		return
	}
	list.isPrompt = true
	now := time.Now()
	for i, end := range ends {
		t := list.tails[i]
		if !t.needsResult(end, now) {
			continue
		}
		// A consumer does not watch while it processes a page, but usually returns.
		if len(t.waiting) == 0 && !t.isUsed {
			delete(s.bySegment, t.id)
		}
		t.isUsed = false
		t.acceptResult(end, now)
	}
	list.tails = slices.DeleteFunc(list.tails, func(t *tail) bool { return s.bySegment[t.id] != t })
	if len(list.tails) == 0 {
		isThis := func(other *tailList) bool { return other == list }
		s.byPrimary[list.primary] = slices.DeleteFunc(s.byPrimary[list.primary], isThis)
	}
}

// needsResult reports whether a result concerns this tail, and is not only part of a response about
// another. A watched tail takes every success, so that idle tails become due together.
func (t *tail) needsResult(end wire.End, now time.Time) bool {
	switch {
	case !now.Before(t.due):
		return true
	case end.Err != nil:
		return !t.failed
	}
	return !t.known || end.Committed > t.end || len(t.waiting) > 0
}

// acceptResult records a result, and wakes the watchers that it concerns.
func (t *tail) acceptResult(end wire.End, now time.Time) {
	// An unreachable primary wakes the watchers only once, when contact is lost. They retry on
	// their own, and would spin if every failed poll woke them.
	lostContact := t.known && end.Err != nil
	failedOtherwise := end.Err != nil && !errors.Is(end.Err, storage.ErrUnavailable)
	t.end, t.known, t.failed = end.Committed, end.Err == nil, end.Err != nil
	if t.failed {
		t.due = now.Add(t.backoff.Next())
	} else {
		t.due = now.Add(tailWait)
		t.backoff.Reset()
	}
	for c, beyond := range t.waiting {
		hasGrown := t.known && t.end > beyond
		if hasGrown || lostContact || failedOtherwise {
			c.Wake()
			delete(t.waiting, c) // or the polls would continue for an idle fetch session
		}
	}
}
