package member

import "github.com/malachilog/malachi/storage"

// retryDelay is the pause after a failed flush or commit.
const retryDelay = storage.Time(1e9)

// Step is what the driver must do next.
type Step int

const (
	// Deliver the page's next item with MarkDelivered and EndDelivery, or call FinishPage.
	Deliver Step = iota
	// DeliverBatch of the gathered items, with MarkDelivered of a zero Item and EndDelivery.
	DeliverBatch
	// Poll in the background with the request of StartPoll.
	Poll
	// Wait for that Poll, at most for WaitLimit, and call AcceptPage.
	Wait
	// Flush the application's output and call EndFlush.
	Flush
	// Commit with the request of BuildRequest and call EndCommit.
	Commit
	// Heartbeat to learn whether the membership has outlived its lease.
	Heartbeat
	// Rewind by calling State.Rewind.
	Rewind
	// Abandon is Rewind for an application that has kept other members waiting
	// for its commit for a whole session.
	Abandon
	// Rejoin with a new State, after all tasks have ended and the application knows of the loss.
	Rejoin
	// Stop the loop: everything is read and, unless Manual, committed.
	Stop
	// AwaitTasks until one ends an attempt, at most for WaitLimit.
	AwaitTasks
	// Release ranges by a Commit with the request of BuildRelease, and call EndCommit.
	Release
)

// schedule says when to commit and when to release ranges.
type schedule struct {
	lastCommit  storage.Time
	commitDelay storage.Time
	urgent      bool   // commit without waiting for commitDelay
	released    uint64 // the member holds no record of a range revoked in this generation
	blocking    bool   // other members have been waiting for a flush since blockStart
	blockStart  storage.Time
}

// Next returns the next step. It must not be called during a delivery.
func (s *State) Next(now Clock) Step {
	blocking := s.unflushed && s.assignment.CommitWanted
	if blocking && !s.blocking {
		s.blockStart = now.Monotonic
	}
	s.blocking = blocking
	if s.tasks.limit > 1 && s.lost == nil {
		s.planTasks()
	}
	step := s.chooseStep(now)
	s.working = step == Deliver || step == DeliverBatch || step == Flush
	s.workStart = now.Monotonic
	if step == Deliver || step == Wait || step == AwaitTasks { // an urgent commit would have come first
		s.urgent = false
	}
	return step
}

// chooseStep returns the next step. Its cases are in order of priority.
func (s *State) chooseStep(now Clock) Step {
	isCommitDue := s.urgent || s.atEnd || now.Monotonic-s.lastCommit >= s.commitDelay
	// With manual commits, the application is asked to flush only if the commit is urgent and it
	// supports that.
	isFlushDue := (isCommitDue && !s.cfg.Manual) || (s.urgent && s.cfg.CanFlush)
	switch {
	case s.lost != nil:
		return Rejoin
	case s.id != "" && !s.HoldsLease(now):
		// The member may have been evicted, so it delivers nothing until a broker has confirmed
		// that it still owns its ranges (INV-G1).
		return Heartbeat
	case len(s.tasks.listReleasable()) > 0:
		return Release
	case s.isBatchDue(now):
		return DeliverBatch
	case s.unflushed && isFlushDue:
		// A commit carries only the flushed position, so the flush comes first (INV-G13).
		return Flush
	case isCommitDue && s.committed < s.serial:
		return Commit
	case s.hasTasks() && (s.atEnd || s.tasks.draining):
		return AwaitTasks
	case s.atEnd:
		return Stop
	case s.resuming || s.canRelease():
		// Drop the undelivered records, so that the next poll starts at the flushed position.
		return Rewind
	case s.mustAbandon(now):
		return Abandon
	case !s.polling:
		return Poll
	case s.inPage && !s.tasks.hasRoom():
		return AwaitTasks
	case s.inPage:
		return Deliver
	}
	return Wait
}

// canRelease reports whether only undelivered records keep the member from releasing a revoked
// range.
func (s *State) canRelease() bool {
	hasUndelivered := s.inPage || s.polling
	return s.isReleasePending() && !s.unflushed && !s.hasTasks() && hasUndelivered
}

// isReleasePending reports whether a range is revoked, and the member may still hold records of it.
func (s *State) isReleasePending() bool {
	return s.assignment.Revoked && s.released != s.assignment.Generation
}

// mustAbandon reports whether the application has kept other members waiting for a whole session,
// and cannot be made to commit.
func (s *State) mustAbandon(now Clock) bool {
	isOverdue := s.blocking && now.Monotonic-s.blockStart > s.cfg.Session
	cannotForceCommit := s.cfg.Manual && !s.cfg.CanFlush
	// If no range is revoked, the other members are waiting for a merge. They need the rest of the
	// page to be processed anyway, so abandoning the page would not help them.
	wouldHelp := s.assignment.Revoked || !s.inPage
	return isOverdue && cannotForceCommit && wouldHelp
}

// WaitLimit is how long a Wait or AwaitTasks step may last.
func (s *State) WaitLimit(now Clock) storage.Time {
	limit := retryDelay
	if (s.unflushed && !s.cfg.Manual) || s.committed < s.serial {
		limit = min(limit, s.commitDelay-(now.Monotonic-s.lastCommit))
	}
	if s.batch.items > 0 {
		limit = min(limit, s.batch.due-now.Monotonic)
	}
	return limit
}

// AtEnd reports whether the last page was read. The driver must then end the
// loop with the error of a failed flush or commit.
func (s *State) AtEnd() bool { return s.atEnd }

// ConfirmEnd reports whether a Stop step stands. The last page was fetched ahead, and the member
// may have got other ranges since. It then reads on.
func (s *State) ConfirmEnd() bool {
	s.atEnd = s.assignment.Generation <= s.pageGeneration
	return s.atEnd
}

// EndFlush records the result of a flush.
func (s *State) EndFlush(now Clock, err error) {
	if err != nil {
		s.postponeCommit(now, retryDelay)
		return
	}
	s.MarkFlushed()
}

// EndCommit records the result of a Commit call.
func (s *State) EndCommit(now Clock, req Request, err error) {
	if err != nil {
		s.postponeCommit(now, retryDelay)
		return
	}
	s.committed = max(s.committed, req.serial)
	// The response may have announced a rebalance that needs a further flush.
	stillUrgent := s.urgent && (s.unflushed || s.batch.items > 0)
	s.postponeCommit(now, s.cfg.CommitEvery)
	s.urgent = stillUrgent
}

func (s *State) postponeCommit(now Clock, delay storage.Time) {
	s.lastCommit = now.Monotonic
	s.commitDelay = delay
	s.urgent = false
}
