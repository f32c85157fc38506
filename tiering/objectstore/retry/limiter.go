package retry

import (
	"container/list"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/malachilog/malachi/tiering/objectstore"
)

// minDecreaseInterval makes a burst of throttling count as one event.
const minDecreaseInterval = time.Second

// limiter lets a changing number of requests run: additive increase, multiplicative decrease.
type limiter struct {
	mu           sync.Mutex
	limit        float64 // 1..max
	max          float64
	running      int
	waiting      list.List // of chan struct{}, closed when its turn came
	lastDecrease time.Time
	stats        Stats
}

func newLimiter(highest int) *limiter {
	return &limiter{limit: float64(highest), max: float64(highest)}
}

// acquire waits for a slot, or returns ctx's cause.
func (l *limiter) acquire(ctx context.Context) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	l.mu.Lock()
	if l.running < int(l.limit) && l.waiting.Len() == 0 {
		l.running++
		l.stats.Requests++
		l.mu.Unlock()
		return nil
	}
	turn := make(chan struct{})
	e := l.waiting.PushBack(turn)
	l.mu.Unlock()
	select {
	case <-turn:
		return nil
	case <-ctx.Done():
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	select {
	case <-turn: // came in the same moment: give it back
		l.running--
		l.admitWaiters()
	default:
		l.waiting.Remove(e)
	}
	return context.Cause(ctx)
}

// release frees a slot and adjusts the limit based on err.
func (l *limiter) release(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.running--
	l.adjustLimit(err)
	l.admitWaiters()
}

// recordStreamError accounts for a body that failed after its slot was released.
func (l *limiter) recordStreamError(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.adjustLimit(err)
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

// admitWaiters grants free slots in FIFO order. Called with mu held.
func (l *limiter) admitWaiters() {
	for l.running < int(l.limit) && l.waiting.Len() > 0 {
		turn, _ := l.waiting.Remove(l.waiting.Front()).(chan struct{})
		l.running++
		l.stats.Requests++
		close(turn)
	}
}

func (l *limiter) snapshot() Stats {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.stats
	s.Limit, s.Running, s.Waiting = int(l.limit), l.running, l.waiting.Len()
	return s
}
