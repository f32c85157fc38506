package member

import (
	"maps"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// A record that ends the process never gets to report its failure. A member therefore searches for
// it in the ranges whose owners have crashed repeatedly. It announces each of the first records of
// such a range, so that the group can count a crash against exactly that record. After those, it
// commits at intervals that grow with the distance covered. Each further crash thus leaves the
// committed position narrowing times closer to the record.
//
// The search of a range ends when it has passed the records that can have been in flight: at a
// record that is newer than the crash, or after both a window of records and the work of several
// commit intervals. If that is too early, the next crash starts it again, closer to the record.

const (
	// narrowing is the number of announced records, and the ratio of distance to interval.
	narrowing = 32
	// searchedIntervals is the least duration of a search, in commit intervals.
	searchedIntervals = 10
)

type search struct {
	generation uint64 // of the latest assignment
	suspects   map[storage.Slice]storage.Time
	ranges     map[storage.Slice]*progress
	commits    int  // the precautions so far
	announced  bool // the previous record was
}

type progress struct {
	began     storage.Time
	sharers   int // the ranges that divide the announcements and the window between them
	seen, due int
	commits   int // of the search, when due was set
}

// observe adds the suspects of an assignment. The group forgets them with the first commit, so the
// member keeps them until it loses their ranges.
func (s *search) observe(a Assignment) {
	if s.suspects == nil {
		s.suspects, s.ranges = map[storage.Slice]storage.Time{}, map[storage.Slice]*progress{}
	}
	if s.generation != a.Generation {
		s.generation = a.Generation
		isLost := func(r storage.Slice) bool { return !slices.ContainsFunc(a.Owned, r.Overlaps) }
		maps.DeleteFunc(s.suspects, func(r storage.Slice, _ storage.Time) bool { return isLost(r) })
		maps.DeleteFunc(s.ranges, func(r storage.Slice, _ *progress) bool { return isLost(r) })
	}
	maps.Copy(s.suspects, a.Suspects)
}

// isSuspect reports whether a record can have caused a crash. Its range can descend from a suspect.
func (s *search) isSuspect(r storage.Slice, appended storage.Time) bool {
	for suspect, crashed := range s.suspects {
		if appended <= crashed && suspect.Overlaps(r) {
			return true
		}
	}
	return false
}

// findProgress returns nil if the delivered record is not searched.
func (s *State) findProgress(appended storage.Time, now Clock) *progress {
	r := s.delivered.Slice
	if s.search.isSuspect(r, appended) {
		p := s.search.ranges[r]
		if p == nil {
			p = &progress{began: now.Monotonic, sharers: 1}
			if s.tasks.limit > 1 { // it takes records from its ranges in turn
				p.sharers = len(s.search.suspects)
			}
			s.search.ranges[r] = p
		}
		if p.seen*p.sharers < maxWindow || (now.Monotonic-p.began)/searchedIntervals < s.cfg.CommitEvery {
			return p
		}
	}
	delete(s.search.suspects, r)
	return nil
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

// NextPrecaution returns the precaution for the delivered record, given its append time. A member
// that has a dead-letter topic calls it once for each. It takes a precaution when it is not busy.
func (s *State) NextPrecaution(appended storage.Time, now Clock) Precaution {
	p, next := s.findProgress(appended, now), Proceed
	switch {
	case p != nil && p.seen*p.sharers < narrowing:
		next = Announce
	case p != nil && p.seen >= p.due && p.commits == s.search.commits:
		next = Checkpoint
	case s.search.announced: // or a crash would be counted against the previous record
		next = Checkpoint
	}
	s.search.announced = next == Announce
	if next != Proceed {
		s.search.commits++
	}
	if p != nil {
		if p.commits != s.search.commits { // a commit covers all ranges
			p.commits, p.due = s.search.commits, p.seen+1+p.seen/narrowing
		}
		p.seen++
	}
	return next
}

// CanRunAlone reports whether the delivered record may be announced, and handled without a task.
// Otherwise a Checkpoint replaces its announcement, which would commit unfinished records.
func (s *State) CanRunAlone() bool {
	r := s.delivered.Slice
	return !s.hasTasks() && !s.tasks.isHeld(r) && !s.tasks.isGone(r, s.pageGeneration)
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
