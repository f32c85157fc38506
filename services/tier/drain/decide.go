package drain

import "time"

// minTrial is how long a broker lets a drain run before it gives up for lack of space or by the
// wall clock. It outlasts the claim of a bucket after a restart, and a local sweep of the replicas
// that are already uploaded. A full disk is still freed within a minute of the deletion.
const minTrial = 40 * time.Second

// The reasons to give up a drain.
const (
	outOfTime  = "its time limit has passed"
	outOfSpace = "this broker is short of disk space"
	notTiered  = "its policy has tiering off, or there is no bucket"
)

// situation is what one broker knows about a draining topic.
type situation struct {
	leads bool
	// watched is how long this process has seen the drain, by the monotonic clock.
	watched, limit time.Duration
	// isPastDeadline is by the wall clock, which also counts the time before a restart.
	isPastDeadline, trustsClock bool
	isUntiered                  bool
	// needsSpace means that the broker is short of space, and has a replica without an object.
	needsSpace bool
}

// findReasonToGiveUp returns why the broker must end the drain although records or groups may be
// unsaved, or "".
func (s situation) findReasonToGiveUp() string {
	switch {
	case s.leads && s.isUntiered:
		return notTiered
	case s.leads && s.watched >= s.limit:
		return outOfTime
	case s.watched < minTrial:
		return ""
	case s.leads && s.isPastDeadline && s.trustsClock:
		return outOfTime
	case s.needsSpace:
		return outOfSpace
	}
	return ""
}
