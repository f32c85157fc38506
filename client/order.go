package client

import (
	"math/rand/v2"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Where records without a key live follows from the id of their lane and the sequence of their batch. So those that are to keep their order go through one
// lane, which leaves out the sequences that lead elsewhere. It is one of those for records with a key: then all records of its ranges keep their order.

// orderedSliceDepth make the part of the keyspace in which they live. Ranges are hardly ever narrower, and a sequence is found in microseconds.
const orderedSliceDepth = 11

// chooseOrderedLane chooses a lane and a place, at random, so that many clients use all ranges. There are 2^depth lanes.
func (t *topic) chooseOrderedLane(depth int) {
	t.orderedSlice = storage.Slice{Prefix: rand.Uint32N(1 << orderedSliceDepth), Depth: orderedSliceDepth}
	t.orderedLane = t.keyed[t.orderedSlice.Prefix>>(orderedSliceDepth-depth)]
}

// nextSequence gives the next batch of a lane its number.
func (t *topic) nextSequence(l *lane) uint64 {
	s := l.next
	for t.orderedLane != nil && l.slice.Covers(t.orderedSlice) && !t.orderedSlice.Holds(batch.KeylessPosition(l.id, s)) {
		s++
	}
	return s
}
