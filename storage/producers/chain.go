package producers

import (
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Chain orders the requests that one producer has in flight to one broker. A request names its
// predecessor, and is appended to a segment only after this broker has seen all of the predecessor
// become durable, or get its offsets in that segment. A segment only loses a suffix, so either way
// the request cannot become durable without its predecessor. The producer omits the name only once
// it has the final results of all earlier requests.
//
// A Table therefore needs only a producer's latest batch. If the resend of a request is Stale, and
// the newer batch is durable, then all of the request is stored.
//
// The zero value knows no request. Forgetting a Chain is safe, because it only causes refusals.
type Chain struct {
	active []link // the requests between Begin and End
	stored uint64 // the highest sequence that has succeeded
	ended  uint64 // the highest sequence that has any result
}

// link is a request without a result.
type link struct {
	sequence uint64
	segment  storage.SegmentID // where all of it last got offsets, or zero
}

// Turn says what a request may do, given its predecessor.
type Turn int

const (
	// Proceed means that the request may be appended.
	Proceed Turn = iota
	// Follow means that the request may only be appended to the predecessor's segment.
	Follow
	// InProgress means that the predecessor is here, and has neither a result nor all its offsets.
	InProgress
	// Missing means that the predecessor has not arrived. It may have gone to another broker.
	Missing
	// Broken means that the predecessor has failed, so the request must be refused.
	Broken
)

// Begin records that a request has arrived.
func (c *Chain) Begin(sequence uint64) { c.active = append(c.active, link{sequence: sequence}) }

func (c *Chain) findActive(sequence uint64) int {
	return slices.IndexFunc(c.active, func(l link) bool { return l.sequence == sequence })
}

// MarkAppended records that all of a request that has begun has its offsets in a segment.
func (c *Chain) MarkAppended(sequence uint64, in storage.SegmentID) {
	c.active[c.findActive(sequence)].segment = in
}

// End records the result of a request that has begun. stored means that all of it is durable.
func (c *Chain) End(sequence uint64, stored bool) {
	i := c.findActive(sequence)
	c.active = slices.Delete(c.active, i, i+1)
	c.ended = max(c.ended, sequence)
	if stored {
		c.stored = max(c.stored, sequence)
	}
}

// TurnAfter returns the turn of a request with a predecessor, which is 0 for none. to is the
// request's segment, or zero if it is not routed yet.
func (c *Chain) TurnAfter(predecessor uint64, to storage.SegmentID) Turn {
	switch i := c.findActive(predecessor); {
	case predecessor <= c.stored:
		// This includes a predecessor of 0. A higher sequence is stored only after the lower ones.
		return Proceed
	case i < 0 && predecessor <= c.ended:
		return Broken
	case i < 0:
		return Missing
	case c.active[i].segment == storage.SegmentID{}:
		return InProgress
	case c.active[i].segment == to:
		return Proceed
	}
	return Follow
}
