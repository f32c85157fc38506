// Package sealqueue limits the number of concurrent seals. Ranges with waiting clients go first.
// Retries of blocked seals go last, because they may block again. A seal releases its slot while it
// waits for a broker.
//
// The package starts no goroutines and holds no lock while waiting.
package sealqueue

import (
	"context"
	"slices"
	"sync"

	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/storage"
)

// Queue is a semaphore with priorities. It is safe for concurrent use.
type Queue struct {
	mu      sync.Mutex
	free    int
	waiting [3][]*waiter // by priority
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

// New returns a queue with the given number of slots.
func New(places int) *Queue {
	return &Queue{free: places, wanted: map[storage.RangeID]bool{}}
}

// Acquire waits for a slot. isRetry marks the retry of a blocked seal.
func (d *Queue) Acquire(ctx context.Context, id storage.RangeID, isRetry bool) error {
	d.mu.Lock()
	if d.free > 0 {
		d.free--
		d.mu.Unlock()
		return nil
	}
	line := priorityNormal
	switch {
	case isRetry:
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
	lock := locks.Acquire(&d.mu)
	defer lock.Release()
	wasQueued := false
	for i, l := range d.waiting {
		if at := slices.Index(l, v); at >= 0 {
			d.waiting[i], wasQueued = slices.Delete(l, at, at+1), true
		}
	}
	lock.Release()
	if !wasQueued { // it was admitted meanwhile
		d.Release()
	}
	return ctx.Err()
}

// Release frees a slot.
func (d *Queue) Release() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i, l := range d.waiting {
		if len(l) > 0 {
			close(l[0].admitted)
			l[0], d.waiting[i] = nil, l[1:]
			return
		}
	}
	d.free++
}

// Prioritize moves the seal of a range ahead of those that no client is waiting for.
func (d *Queue) Prioritize(id storage.RangeID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.wanted[id] {
		return
	}
	d.wanted[id] = true
	d.waiting[priorityNormal] = slices.DeleteFunc(d.waiting[priorityNormal], func(v *waiter) bool {
		if v.id == id {
			d.waiting[priorityHigh] = append(d.waiting[priorityHigh], v)
		}
		return v.id == id
	})
}

// ClearPriority undoes Prioritize for later seals.
func (d *Queue) ClearPriority(id storage.RangeID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.wanted, id)
}
