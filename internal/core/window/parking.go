package window

import (
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/storage"
)

// Selector is the key or the key prefix that a feed follows.
type Selector struct {
	Key      string
	IsPrefix bool
}

// SelectorOf returns a selector for all records that a filter can match. ok is false if the filter,
// which may be nil, allows every key.
func SelectorOf(f *filter.Filter) (_ Selector, ok bool) {
	switch {
	case f.HasKey():
		return Selector{Key: string(f.Key)}, true
	case f != nil && len(f.KeyPrefix) > 0:
		return Selector{Key: string(f.KeyPrefix), IsPrefix: true}, true
	}
	return Selector{}, false
}

// Selects reports whether a record is for a feed that has reached an offset.
func (s Selector) Selects(e Entry, from storage.Offset) bool {
	key := e.Key
	if s.IsPrefix && len(key) > len(s.Key) {
		key = key[:len(s.Key)]
	}
	return e.Offset >= from && key != nil && string(key) == s.Key
}

// Waker wakes a feed. Wake must neither block nor call the window.
type Waker interface{ Wake() }

const (
	noHit   = storage.MaxOffset + 1
	noIndex = -1
)

// Waiter is a feed that is parked at a window. From its position up to its hit or the window's end,
// whichever is first, the log has neither a record for it nor a gap.
type Waiter struct {
	selector  Selector
	waker     Waker
	from, hit storage.Offset
	index     int // among the waiters with this selector, or noIndex
}

// stopAt wakes the feed, which must read from an offset on, unless it has an earlier hit.
func (x *Waiter) stopAt(at storage.Offset) {
	if at < x.hit {
		x.hit = at
		x.waker.Wake()
	}
}

// Park wakes a feed once there is something for it at an offset or later, or the window closes. The
// feed must then call Leave, and may do so earlier. Park returns nil if the feed must read the log.
func (w *Window) Park(s Selector, at storage.Offset, waker Waker) *Waiter {
	if !w.reachesBackTo(at) {
		return nil
	}
	x := &Waiter{selector: s, waker: waker, from: at, hit: noHit, index: len(w.waiters[s])}
	w.waiters[s] = append(w.waiters[s], x)
	if s.IsPrefix {
		w.prefixes.add(s.Key)
	}
	w.parked++
	// These batches arrived after the feed's last Read, when Extend did not know of the feed.
	for _, b := range w.findBatches(at) {
		for _, e := range b.Entries {
			if s.Selects(e, at) {
				x.stopAt(e.Offset)
				return x
			}
		}
	}
	return x
}

// HasWoken reports whether the window has woken a parked feed.
func (w *Window) HasWoken(x *Waiter) bool { return x.hit != noHit || w.isClosed }

// FindPosition returns how far a parked feed has come. That is past the records of other keys, even
// if the window has dropped them or has closed.
func (w *Window) FindPosition(x *Waiter) storage.Offset { return max(x.from, min(x.hit, w.to)) }

// Leave ends a wait, and returns the result of FindPosition.
func (w *Window) Leave(x *Waiter, now time.Time) storage.Offset {
	w.parked--
	w.removeWaiter(x)
	w.noteUse(now)
	return w.FindPosition(x)
}

// removeWaiter does not search the list, because thousands of feeds can follow the same key.
func (w *Window) removeWaiter(x *Waiter) {
	if x.index == noIndex {
		return
	}
	s := x.selector
	list := w.waiters[s]
	last := len(list) - 1
	list[last].index = x.index
	list[x.index] = list[last]
	list[last], x.index = nil, noIndex
	if last > 0 {
		w.waiters[s] = list[:last]
		return
	}
	delete(w.waiters, s)
	if s.IsPrefix {
		w.prefixes.remove(s.Key)
	}
}

// wakeRecipients costs one lookup for the key, and one search of the prefixes (INV-E2).
func (w *Window) wakeRecipients(e Entry) {
	if e.Key == nil {
		return
	}
	w.stopAllAt(w.waiters[Selector{Key: string(e.Key)}], e.Offset)
	for _, prefix := range w.prefixes.findMatches(e.Key) {
		w.stopAllAt(w.waiters[Selector{Key: prefix, IsPrefix: true}], e.Offset)
	}
}

// stopAllAt also removes the waiters that it stops, because no later record or gap can precede
// their hits. A batch thus costs the sum of its records and recipients, and not their product.
func (w *Window) stopAllAt(waiters []*Waiter, at storage.Offset) {
	for _, x := range slices.Backward(waiters) { // a removal moves only the last element
		if x.from <= at { // a feed that has read the log can be ahead of the window
			x.stopAt(at)
			w.removeWaiter(x)
		}
	}
}

func (w *Window) allWaiters(yield func(*Waiter) bool) {
	for _, list := range w.waiters {
		for _, x := range list {
			if !yield(x) {
				return
			}
		}
	}
}
