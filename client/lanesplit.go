package client

import (
	"errors"
	"math/bits"

	"github.com/malachilog/malachi/storage"
)

// Lanes match the ranges that existed when the topic was opened. After a range split, brokers must
// divide each batch, so a lane splits into two children once a response reports that.
//
// A key must never be in flight in two lanes, or the newer record could arrive first. The children
// are therefore blocked until the parent's last batch has a result. A lane never splits after an
// attempt with an unknown outcome: that request may still arrive, and a broker recognizes it as
// stale only by newer batches of the same lane.

// errLaneSplit makes enqueueRecord look up the key's lane again.
var errLaneSplit = errors.New("another lane has the key")

// maybeSplit moves the lane's keys to two children if its batches span ranges. The lane's goroutine
// calls it with mu held.
func (l *lane) maybeSplit() {
	// A request with an unknown outcome may still arrive, after the children have stored newer
	// records of its keys.
	if !l.spansRanges || l.hadUnknownOutcome {
		return
	}
	isSplit := l.children.Load() != nil
	isAtMaxDepth := int(l.slice.Depth) >= bits.Len(maxLanes-1)
	if isSplit || isAtMaxDepth || l.topic.client.closed.Load() {
		return
	}
	if n := len(l.queue); n > 0 && !l.queue[n-1].full {
		l.sealBatch(l.queue[n-1]) // new records go to the children
	}
	low, high := l.slice.Halves()
	children := [2]*lane{newLane(l.topic, 2*l.index, false), newLane(l.topic, 2*l.index+1, false)}
	for i, s := range []storage.Slice{low, high} {
		children[i].slice, children[i].blocked = s, len(l.queue) > 0
	}
	l.children.Store(&children)
}

// unblock lets a child send, once its parent has nothing in flight.
func (l *lane) unblock() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.blocked = false
	l.startLocked()
}

// findOwner returns the lane that now owns p: l or one of its descendants.
func (l *lane) findOwner(p storage.Position) *lane {
	for {
		children := l.children.Load()
		if children == nil {
			return l
		}
		l = children[p>>(63-l.slice.Depth)&1]
	}
}

// withDescendants yields l and its descendants, parents first.
func (l *lane) withDescendants(yield func(*lane) bool) { l.walkDescendants(yield) }

func (l *lane) walkDescendants(yield func(*lane) bool) bool {
	if !yield(l) {
		return false
	}
	children := l.children.Load()
	return children == nil || (children[0].walkDescendants(yield) && children[1].walkDescendants(yield))
}
