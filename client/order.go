package client

import (
	"math/rand/v2"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// The position of keyless records is a hash of the producer ID and sequence number. KeylessInOrder
// therefore uses one lane, which skips the sequence numbers that hash outside a narrow slice. It is
// a keyed lane, so keyed and keyless records also keep their relative order.

// orderedSliceDepth is the depth of that slice. Ranges are rarely narrower, and finding a sequence
// number takes microseconds.
const orderedSliceDepth = 11

// chooseOrderedLane picks the slice and one of the 2^depth lanes at random, to spread clients over
// the ranges.
func (t *topic) chooseOrderedLane(depth int) {
	t.orderedSlice = storage.Slice{Prefix: rand.Uint32N(1 << orderedSliceDepth), Depth: orderedSliceDepth}
	t.orderedLane = t.keyed[t.orderedSlice.Prefix>>(orderedSliceDepth-depth)]
}

// nextSequence returns the sequence number of a lane's next batch.
func (t *topic) nextSequence(l *lane) uint64 {
	if z := t.zoneRoutes.Load(); z != nil && l.keyless {
		return z.chooseSequence(l.id, l.next)
	}
	s := l.next
	for t.orderedLane != nil && !l.pinned && l.slice.Covers(t.orderedSlice) &&
		!t.orderedSlice.Holds(batch.KeylessPosition(l.id, s)) {
		s++
	}
	return s
}
