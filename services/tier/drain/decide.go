package drain

import "time"

// minTrial is how long a broker lets a drain run before it gives up for lack of space or by the
// wall clock. It outlasts the claim of a bucket after a restart, and a local sweep of the replicas
// that are already uploaded. A full disk is still freed within a minute of the deletion.
const minTrial = 40 * time.Second

// minShortage outlasts several rounds of eviction, which can free space without losing records.
const minShortage = 15 * time.Second

// removalTime outlasts the removal of the files of replicas that a broker has given up.
const removalTime = 7 * time.Second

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
	// shortFor is how long the broker has been short of space without a break.
	shortFor time.Duration
	// freesSpace means that the topic's replicas without an object are worth discarding.
	freesSpace bool
}

// disk is the space of one broker.
type disk struct {
	// free counts from the disk reserve, at which writes are refused, and toFree up to the three
	// reserves that eviction restores.
	free, toFree uint64
}

// isShort reports whether less than two and a half reserves are free. Three are no shortage,
// because eviction keeps a disk there for as long as its topics' local retention would exceed it.
// Space that is promised to transactions raises toFree, and so both levels.
func (d disk) isShort() bool { return 3*d.toFree > d.free }

// backlog sums up the drains that have replicas without an object on one broker.
type backlog struct {
	bytes  uint64
	drains int
}

// isWorthDiscarding reports whether a broker gives up so many bytes of one drain. Drains that are
// larger than the average go first, until the rest hold less than an eighth of the free space.
func (d disk) isWorthDiscarding(bytes uint64, all backlog) bool {
	return all.bytes >= d.free/8 && bytes*uint64(all.drains) >= all.bytes
}

// findReasonToGiveUp returns why the broker must end the drain although records or groups may be
// unsaved, or "". For outOfSpace, it is enough to give up this broker's replicas.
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
	case s.shortFor >= minShortage && s.freesSpace:
		return outOfSpace
	}
	return ""
}
