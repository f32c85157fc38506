package member

import "github.com/malachilog/malachi/storage"

// busyHeartbeat bounds the heartbeat interval of a member without a Poll in
// flight, which has no other way to learn of a rebalance.
const busyHeartbeat = storage.Time(1e9)

// Clock is a moment on two clocks. The monotonic clock stops while the machine
// is suspended, and the wall clock can jump back, so a lease needs both.
type Clock struct{ Monotonic, Wall storage.Time }

// Assignment is what a response says about the member's ranges.
type Assignment struct {
	Version, Generation uint64
	// Revoked: another member is waiting for one of the ranges.
	Revoked bool
	// CommitWanted: another member is waiting for a commit.
	CommitWanted bool
	// Owned has the slices of the member's ranges.
	Owned []storage.Slice
	// Releasable has the revoked slices, if the broker can release each by itself.
	Releasable []storage.Slice
	// Suspects has the slices in which a record may have ended earlier owners, each with the latest
	// append time that this record can have.
	Suspects map[storage.Slice]storage.Time
}

// session is the member's standing in its group.
type session struct {
	id         string
	lost       error
	lease      Clock        // no other member owns the ranges before this
	lastSent   storage.Time // of the latest call that succeeded
	assignment Assignment
	working    bool // the application is handling a record, or flushing
	workStart  storage.Time
}

// ID is the member's id; empty before it has joined.
func (s *State) ID() string { return s.id }

// Renew records a successful call. The lease runs from when the call was sent.
// Responses may arrive in any order.
func (s *State) Renew(sent Clock, lease storage.Time, a Assignment) {
	s.lease.Monotonic = max(s.lease.Monotonic, sent.Monotonic+lease)
	s.lease.Wall = max(s.lease.Wall, sent.Wall+lease)
	s.lastSent = max(s.lastSent, sent.Monotonic)
	if a.Version >= s.assignment.Version {
		s.assignment = a
		s.search.observe(a)
		s.urgent = s.urgent || a.Revoked || (a.CommitWanted && !s.inPage)
	}
}

// HoldsLease reports whether the member's ranges are certainly still its own.
func (s *State) HoldsLease(now Clock) bool {
	return s.lost == nil && now.Monotonic < s.lease.Monotonic && now.Wall < s.lease.Wall
}

// MarkLost ends the membership. The first cause is kept.
func (s *State) MarkLost(cause error) {
	if s.lost == nil {
		s.lost = cause
	}
}

// Lost is the cause given to MarkLost, or nil.
func (s *State) Lost() error { return s.lost }

// NeedsHeartbeat reports whether a heartbeat is due.
func (s *State) NeedsHeartbeat(now Clock, pollInFlight bool) bool {
	interval := s.cfg.Session / 3
	if !pollInFlight {
		interval = min(interval, busyHeartbeat)
	}
	return s.id != "" && s.lost == nil && now.Monotonic-s.lastSent >= interval
}

// SetWorking restarts or stops the clock of WorkTimeout within a delivery that has several
// attempts.
func (s *State) SetWorking(now Clock, working bool) { s.working, s.workStart = working, now.Monotonic }

// ExpireWork ends the membership with cause if the application has exceeded
// WorkTimeout. If it reports true, the driver must send Leave.
func (s *State) ExpireWork(now Clock, cause error) bool {
	if s.lost != nil || s.cfg.WorkTimeout == 0 || !s.isWorkOverdue(now) {
		return false
	}
	s.MarkLost(cause)
	if !s.cfg.Manual && !s.cfg.CanFlush { // the application buffers nothing
		s.MarkFlushed()
	}
	return true
}
