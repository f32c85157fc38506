// Package demand decides when the ranges of a topic split and merge automatically. It is pure.
//
// History.Decide is the only decision. It applies three rules, in this order:
//
//   - traffic.go splits ranges that exceed their policy's rates.
//   - consumers.go splits ranges for a group that falls behind while members are idle.
//   - merge.go merges automatically split ranges that have been quiet for long.
//
// A wrong decision costs ranges or parallelism, but no records, because every split and merge keeps
// cursors and the order of each key.
package demand

import (
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/storage"
)

// Policy holds the settings of a topic.
type Policy struct {
	// Threshold is the rate above which a range splits. A part that is off is infinite.
	Threshold traffic.Rate
	// SplitAfter is how long the cause of a split must last.
	SplitAfter time.Duration
	// MaxRanges stops splits. Below 2, it also stops merges.
	MaxRanges         int
	SplitForConsumers bool
	// MergeAfter is how long ranges must be quiet before they merge, or 0 if they never do.
	MergeAfter time.Duration
}

// Topic is the present state of an elastic topic.
type Topic struct {
	Policy Policy
	// Ranges lists the active ranges in keyspace order.
	Ranges []Range
	// MinRanges is the number of ranges at which merges stop.
	MinRanges int
	// Created counts all ranges that the topic has had, and MaxCreated is their limit.
	Created, MaxCreated int
	// Groups lists the native consumer groups.
	Groups []Group
}

// Range is an active range.
type Range struct {
	ID    storage.RangeID
	Slice storage.Slice
	// IsAutomatic means that a merge with its sibling would undo an automatic split.
	IsAutomatic bool
	// Reading is zero for an idle range.
	traffic.Reading
}

// Group is a consumer group.
type Group struct {
	Name string
	// Positions is the number of members that can work now.
	Members, Positions int
	// Committed is the sum of the offsets of its positions.
	Committed uint64
	// Backlog counts the uncommitted records by range, including replaced ranges. It is nil if it
	// is unknown. See History.ListGroupsToMeasure.
	Backlog map[storage.RangeID]uint64
}

// Cause says which rule has made a decision. The values are stored, and must not change.
type Cause uint8

// The causes, with the meaning of Decision.Amount.
const (
	CauseBytes     Cause = 1 // bytes per second of the busiest range
	CauseRecords   Cause = 2 // records per second of the busiest range
	CauseConsumers Cause = 3 // members of the group
	CauseQuiet     Cause = 4 // seconds for which the ranges were quiet, at least
)

// Decision describes a change for the topic's users. The zero value means that there is none.
type Decision struct {
	Time   storage.Time // set by the caller
	Cause  Cause
	Amount uint64
	Group  string // with CauseConsumers
	// RangesAfter is set by the metadata, because a change can stop halfway.
	RangesBefore, RangesAfter int
}

// Change has either splits or merges, or is zero.
type Change struct {
	Decision
	// Splits lists the slices to split. Each is an active range, or a half of an earlier entry.
	Splits []storage.Slice
	// Merges lists pairs of siblings, with the lower half first.
	Merges [][2]storage.RangeID
}

// maxGap is the longest time between decisions that continues a history. After a longer one, as
// when the process was paused, nobody has watched the topic.
const maxGap = time.Minute

// History is what a coordinator has seen of a topic. The zero value has seen nothing, so a restart
// or another coordinator delays a change, and never hastens one.
//
// Times are those of any monotonic clock. A History is not safe for concurrent use.
type History struct {
	policy      Policy
	since, last time.Duration

	streaks map[storage.RangeID]*streak     // of the ranges above their threshold
	lags    map[string][]lagSample          // of the groups that are behind, oldest first
	keys    map[storage.RangeID]*keyWeights // of the ranges that a rule may soon split

	busyAt    map[storage.Slice]time.Duration // when a slice was last too busy for a merge
	membersAt map[int]time.Duration           // when a group last had this many members
	nextMerge time.Duration
}

// Decide adds the topic's present state to the history, and returns the change that is due. Call it
// for each traffic.Snapshot.
func (h *History) Decide(t *Topic, now time.Duration) Change {
	if !h.continues(t, now) {
		*h = History{policy: t.Policy, since: now, last: now}
	}
	step := now - h.last
	h.last = now
	if t.Policy.MaxRanges < 2 {
		return Change{}
	}
	h.observeTraffic(t, step)
	h.observeGroups(t, now)
	h.observeKeys(t, step)
	h.observeNeed(t, now)

	change := h.splitForTraffic(t)
	if change.Cause == 0 {
		change = h.splitForConsumers(t, now)
	}
	if change.Cause == 0 {
		change = h.mergeQuiet(t, now)
	}
	if change.Cause != 0 {
		change.RangesBefore = len(t.Ranges)
	}
	// The parts of a range are not watched separately, so they have not been quiet for any time.
	for _, slice := range change.Splits {
		put(&h.busyAt, slice, now)
	}
	return change
}

// continues reports whether what has been seen so far still applies.
func (h *History) continues(t *Topic, now time.Duration) bool {
	return h.policy == t.Policy && now-h.last <= maxGap
}

// ListGroupsToMeasure returns the indexes of the groups whose Backlog the next call of Decide
// needs. Measuring a backlog takes calls to other brokers, and most decisions need none.
func (h *History) ListGroupsToMeasure(t *Topic, now time.Duration) (indexes []int) {
	if !h.continues(t, now) || len(t.Groups) == 0 {
		return nil
	}
	mayMerge := len(h.listQuietPairs(t, now)) > 0
	for i, g := range t.Groups {
		if mayMerge || t.isCrowded(g) {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// ListRangesToSample returns the ranges for which later calls of Decide need Reading.Keys.
func (h *History) ListRangesToSample() (ids []storage.RangeID) {
	for id := range h.keys {
		ids = append(ids, id)
	}
	return ids
}

// AwaitsSplit reports whether a split may follow from what Decide has seen. If not, a topic that
// cannot merge needs no decision until its next write, and its history can be dropped.
func (h *History) AwaitsSplit(t *Topic) bool {
	return len(h.streaks) > 0 || slices.ContainsFunc(t.Groups, t.isCrowded)
}

// room returns how many more splits the topic can have.
func (t *Topic) room() int {
	return min(t.Policy.MaxRanges-len(t.Ranges), (t.MaxCreated-t.Created)/2)
}
