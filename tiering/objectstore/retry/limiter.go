package retry

import (
	"container/list"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// minDecreaseInterval makes a burst of throttling count as one event.
const minDecreaseInterval = time.Second

// maxOvertaken is how many foreground requests may go before a waiting background request, so that
// busy consumers cannot stop erasures and evictions.
const maxOvertaken = 7

// limiter lets a changing number of requests run: additive increase, multiplicative decrease.
type limiter struct {
	mu      sync.Mutex
	limit   float64 // 1..max
	max     float64
	running int
	byOp    map[string]int // running
	// The elements are of type waiter.
	foreground, background list.List
	overtaken              int // foreground turns since the last background turn
	lastDecrease           time.Time
	stats                  Stats
}

type waiter struct {
	op   string
	turn chan struct{} // closed when its turn comes
}

func newLimiter(highest int) *limiter {
	return &limiter{limit: float64(highest), max: float64(highest), byOp: map[string]int{}}
}

// hasRoom reports whether a request may start. A quarter of the slots is kept from each kind of
// request, so that one which hangs does not stop the others. Called with mu held.
func (l *limiter) hasRoom(op string) bool {
	limit := int(l.limit)
	return l.running < limit && l.byOp[op] < limit-limit/4
}

// start takes a slot. Called with mu held.
func (l *limiter) start(op string) {
	l.running++
	l.byOp[op]++
	l.stats.Requests++
}

// finish frees a slot. Called with mu held.
func (l *limiter) finish(op string) {
	l.running--
	l.byOp[op]--
	l.admitWaiters()
}

// acquire waits for a slot, or returns ctx's cause.
func (l *limiter) acquire(ctx context.Context, op string) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	lock := locks.Acquire(&l.mu)
	defer lock.Release()
	if l.hasRoom(op) { // then no such request waits
		l.start(op)
		lock.Release()
		return nil
	}
	turn, queue := make(chan struct{}), &l.foreground
	if objectstore.IsBackground(ctx) {
		queue = &l.background
	}
	e := queue.PushBack(waiter{op, turn})
	lock.Release()
	select {
	case <-turn:
		return nil
	case <-ctx.Done():
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	select {
	case <-turn: // came in the same moment: give it back
		l.finish(op)
	default:
		queue.Remove(e)
	}
	return context.Cause(ctx)
}

// release frees a slot and adjusts the limit based on err.
func (l *limiter) release(op string, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.adjustLimit(err)
	l.finish(op)
}

// recordStreamError accounts for a body that failed after its slot was released.
func (l *limiter) recordStreamError(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.adjustLimit(err)
	l.admitWaiters()
}

// adjustLimit updates the limit and statistics for one result. Called with mu held.
func (l *limiter) adjustLimit(err error) {
	if errors.Is(err, ErrStalled) {
		l.stats.Stalled++
	}
	if objectstore.Unknown(err) || errors.Is(err, objectstore.ErrThrottled) {
		l.stats.Failed++
	}
	// A bare 503 is not ErrThrottled, because the request may have taken effect, but it still
	// lowers the limit.
	if errors.Is(err, objectstore.ErrThrottled) || statusOf(err) == 503 {
		l.stats.Throttled++
		if now := time.Now(); now.Sub(l.lastDecrease) >= minDecreaseInterval {
			l.lastDecrease, l.limit = now, max(1, l.limit/2)
		}
	} else if !objectstore.Unknown(err) { // any definite response indicates a healthy store
		l.limit = min(l.max, l.limit+1/l.limit)
	}
}

// admitWaiters grants free slots in FIFO order, foreground first. Called with mu held.
func (l *limiter) admitWaiters() {
	for l.running < int(l.limit) {
		queue, next := &l.foreground, l.findFirst(&l.foreground)
		if next == nil || l.overtaken >= maxOvertaken {
			if behind := l.findFirst(&l.background); behind != nil {
				queue, next = &l.background, behind
			}
		}
		if next == nil {
			return
		}
		l.overtaken++
		if queue == &l.background {
			l.overtaken = 0
		}
		w, _ := queue.Remove(next).(waiter)
		l.start(w.op)
		close(w.turn)
	}
}

// findFirst returns the first waiter that may start, or nil. Called with mu held.
func (l *limiter) findFirst(queue *list.List) *list.Element {
	for e := queue.Front(); e != nil; e = e.Next() {
		if w, _ := e.Value.(waiter); l.hasRoom(w.op) {
			return e
		}
	}
	return nil
}

func (l *limiter) snapshot() Stats {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.stats
	s.Limit, s.Running, s.Waiting = int(l.limit), l.running, l.foreground.Len()+l.background.Len()
	return s
}
