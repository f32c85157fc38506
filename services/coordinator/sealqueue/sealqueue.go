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

// Desk is where passes wait. Its methods are safe for concurrent use.
type Desk struct {
	mu     sync.Mutex
	free   int
	lines  [3][]*visitor // wanted, others, blocked before
	wanted map[storage.RangeID]bool
}

const (
	lineWanted = iota
	lineOthers
	lineAgain
)

type visitor struct {
	id       storage.RangeID
	admitted chan struct{}
}

// New returns a desk with so many places.
func New(places int) *Desk {
	return &Desk{free: places, wanted: map[storage.RangeID]bool{}}
}

// Enter waits for a place. again: the pass was blocked.
func (d *Desk) Enter(ctx context.Context, id storage.RangeID, again bool) error {
	d.mu.Lock()
	if d.free > 0 {
		d.free--
		d.mu.Unlock()
		return nil
	}
	line := lineOthers
	switch {
	case again:
		line = lineAgain
	case d.wanted[id]:
		line = lineWanted
	}
	v := &visitor{id, make(chan struct{})}
	d.lines[line] = append(d.lines[line], v)
	d.mu.Unlock()
	select {
	case <-v.admitted:
		return nil
	case <-ctx.Done():
	}
	d.mu.Lock()
	there := false
	for i, l := range d.lines {
		if at := slices.Index(l, v); at >= 0 {
			d.lines[i], there = slices.Delete(l, at, at+1), true
		}
	}
	d.mu.Unlock()
	if !there { // it was admitted meanwhile
		d.Leave()
	}
	return ctx.Err()
}

// Leave gives a place back.
func (d *Desk) Leave() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i, l := range d.lines {
		if len(l) > 0 {
			close(l[0].admitted)
			d.lines[i] = slices.Delete(l, 0, 1)
			return
		}
	}
	d.free++
}

// Want has the pass over a range come before those that nobody waits for.
func (d *Desk) Want(id storage.RangeID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.wanted[id] = true
	d.lines[lineOthers] = slices.DeleteFunc(d.lines[lineOthers], func(v *visitor) bool {
		if v.id == id {
			d.lines[lineWanted] = append(d.lines[lineWanted], v)
		}
		return v.id == id
	})
}

// Over forgets that a range was waited for.
func (d *Desk) Over(id storage.RangeID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.wanted, id)
}
