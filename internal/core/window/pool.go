package window

import (
	"cmp"
	"slices"
	"time"
)

// Pool is the memory budget of all windows of a broker.
type Pool struct {
	maxBytes, bytes int
	windows         []*Window
}

// NewPool returns a pool whose windows together keep at most maxBytes.
func NewPool(maxBytes int) *Pool { return &Pool{maxBytes: maxBytes} }

// Open returns an empty window at offset 0. Skip moves it to where the reading begins.
func (p *Pool) Open(now time.Time) *Window {
	w := &Window{pool: p, usedAt: now, waiters: map[Selector][]*Waiter{}}
	p.windows = append(p.windows, w)
	return w
}

// Bytes returns the memory of the batches in all windows.
func (p *Pool) Bytes() int { return p.bytes }

// evictExcess takes from the largest windows, so that a busy range does not empty the quiet ranges'
// windows. It never waits for a feed: a slow feed finds its records in the log.
func (p *Pool) evictExcess() {
	for p.bytes > p.maxBytes {
		slices.MaxFunc(p.windows, func(a, b *Window) int { return cmp.Compare(a.bytes, b.bytes) }).dropOldest()
	}
}

func (p *Pool) remove(w *Window) {
	p.windows = slices.DeleteFunc(p.windows, func(other *Window) bool { return other == w })
}
