package client

import (
	"errors"
	"math/bits"

	"github.com/malachilog/malachi/storage"
)

// Lanes are as wide as the ranges were when the topic was opened. Ranges are split later, and then brokers cut each batch into as many parts. So a lane gives its keys to two
// others, each with a half of them, once an answer tells of a cut.
//
// A key must not have records in two lanes that are on their way: the newer could arrive first. So the halves send nothing before the last batch of the old lane has its
// result. And a lane of which an attempt had no answer is never halved: the attempt may still be on its way, and a broker knows it to be late only by newer batches of the same
// lane.

// errLaneSplit refuses a record: another lane has its key now. It never leaves the topic.
var errLaneSplit = errors.New("another lane has the key")

// maybeSplit gives the keys of the lane to two others, if that is due. Called by its goroutine, with mu held.
func (l *lane) maybeSplit() {
	if !l.spansRanges || l.hadUnknownOutcome || l.children.Load() != nil || int(l.slice.Depth) >= bits.Len(maxLanes-1) || l.topic.client.closed.Load() {
		return
	}
	if n := len(l.queue); n > 0 && !l.queue[n-1].full {
		l.sealBatch(l.queue[n-1]) // nobody adds to it any more
	}
	low, high := l.slice.Halves()
	children := [2]*lane{newLane(l.topic, 2*l.index, false), newLane(l.topic, 2*l.index+1, false)}
	for i, s := range []storage.Slice{low, high} {
		children[i].slice, children[i].blocked = s, len(l.queue) > 0
	}
	l.children.Store(&children)
}

// unblock lets a half send: nothing of the lane before it is on its way.
func (l *lane) unblock() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.blocked = false
	l.startLocked()
}

// findOwner is the lane that has a key now: this one, or one of those that it has given its keys to.
func (l *lane) findOwner(p storage.Position) *lane {
	for {
		children := l.children.Load()
		if children == nil {
			return l
		}
		l = children[p>>(63-l.slice.Depth)&1]
	}
}

// withDescendants are the lane and those that it has given its keys to, each after the one that it has them of.
func (l *lane) withDescendants(yield func(*lane) bool) { l.walkDescendants(yield) }

func (l *lane) walkDescendants(yield func(*lane) bool) bool {
	if !yield(l) {
		return false
	}
	children := l.children.Load()
	return children == nil || children[0].walkDescendants(yield) && children[1].walkDescendants(yield)
}
