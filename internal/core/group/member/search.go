package member

import (
	"maps"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// A record that ends the process never gets to report its failure. A member that inherits a range
// from a crashed one therefore searches for it. It announces each of the first records of a range,
// so that the group can count a crash against exactly that record. After those, it commits at
// intervals that grow with the distance covered. Each further crash thus leaves the committed
// position narrowing times closer to the record, and a crash with another cause costs a few hundred
// commits per range.

// narrowing is the number of announced records per range, and the ratio of distance to interval.
const narrowing = 32

type search struct {
	generation uint64                     // of the latest assignment
	ranges     map[storage.Slice]progress // nil unless the member is searching
	announced  bool                       // the previous record was
}

type progress struct{ seen, due int }

// observe starts the search if the member may have inherited a range. A rebalance resets it only
// for the ranges that the member has lost, because another owner may crash before they return.
func (s *search) observe(a Assignment) {
	if a.Interrupted && s.ranges == nil {
		s.ranges = map[storage.Slice]progress{}
	}
	if s.generation != a.Generation {
		s.generation = a.Generation
		maps.DeleteFunc(s.ranges, func(r storage.Slice, _ progress) bool { return !slices.Contains(a.Owned, r) })
	}
}

// Precaution is what must happen before a record is handled, so that a crash is traced to it.
type Precaution int

const (
	// Proceed without one.
	Proceed Precaution = iota
	// Checkpoint by flushing and committing with BuildRequest.
	Checkpoint
	// Announce by flushing and committing with BuildAttempt.
	Announce
)

// NextPrecaution returns the precaution for the delivered record. A member that has a dead-letter
// topic calls it once for each.
func (s *State) NextPrecaution() Precaution {
	if s.search.ranges == nil {
		return Proceed
	}
	p, next := s.search.ranges[s.delivered.Slice], Proceed
	switch {
	case p.seen < narrowing:
		next = Announce
	case p.seen >= p.due:
		next, p.due = Checkpoint, p.seen+1+p.seen/narrowing
	case s.search.announced: // or a crash would be counted against the previous record
		next = Checkpoint
	}
	p.seen++
	s.search.ranges[s.delivered.Slice], s.search.announced = p, next == Announce
	return next
}

// BuildAttempt returns the request that announces the delivered record. It commits all earlier
// records of that range, so the application's output must have been flushed.
func (s *State) BuildAttempt() Request {
	req := s.BuildRequest()
	if !s.unflushed {
		req.Attempt = s.delivered
	}
	return req
}
