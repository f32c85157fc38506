// Package sealqueue admits a bounded number of passes at a time. Ranges that somebody reads or writes come first. Those that were blocked come last, for they may be blocked
// again. A pass that only waits for a broker leaves its place.
//
// It starts no goroutine. Its lock is held for no longer than it takes to change the lines.
package sealqueue

import (
	"context"
	"slices"
	"sync"

	"github.com/malachilog/malachi/storage"
)

// Queue is where passes wait. Its methods are safe for concurrent use.
type Queue struct {
	mu      sync.Mutex
	free    int
	waiting [3][]*waiter // wanted, others, blocked before
	wanted  map[storage.RangeID]bool
}

const (
	priorityHigh = iota
	priorityNormal
	priorityRetry
)

type waiter struct {
	id       storage.RangeID
	admitted chan struct{}
}

// New returns a desk with so many places.
func New(places int) *Queue {
	return &Queue{free: places, wanted: map[storage.RangeID]bool{}}
}

// Acquire waits for a place. again: the pass was blocked.
func (d *Queue) Acquire(ctx context.Context, id storage.RangeID, again bool) error {
	d.mu.Lock()
	if d.free > 0 {
		d.free--
		d.mu.Unlock()
		return nil
	}
	line := priorityNormal
	switch {
	case again:
		line = priorityRetry
	case d.wanted[id]:
		line = priorityHigh
	}
	v := &waiter{id, make(chan struct{})}
	d.waiting[line] = append(d.waiting[line], v)
	d.mu.Unlock()
	select {
	case <-v.admitted:
		return nil
	case <-ctx.Done():
	}
	d.mu.Lock()
	there := false
	for i, l := range d.waiting {
		if at := slices.Index(l, v); at >= 0 {
			d.waiting[i], there = slices.Delete(l, at, at+1), true
		}
	}
	d.mu.Unlock()
	if !there { // it was admitted meanwhile
		d.Release()
	}
	return ctx.Err()
}

// Release gives a place back.
func (d *Queue) Release() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i, l := range d.waiting {
		if len(l) > 0 {
			close(l[0].admitted)
			d.waiting[i] = slices.Delete(l, 0, 1)
			return
		}
	}
	d.free++
}

// Prioritize has the pass over a range come before those that nobody waits for.
func (d *Queue) Prioritize(id storage.RangeID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.wanted[id] = true
	d.waiting[priorityNormal] = slices.DeleteFunc(d.waiting[priorityNormal], func(v *waiter) bool {
		if v.id == id {
			d.waiting[priorityHigh] = append(d.waiting[priorityHigh], v)
		}
		return v.id == id
	})
}

// ClearPriority forgets that a range was waited for.
func (d *Queue) ClearPriority(id storage.RangeID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.wanted, id)
}
