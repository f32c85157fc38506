package partition

import (
	"maps"
	"slices"
)

// Trace is the last record of a key in a partition other than its home, which is the partition that
// the topic's partitioner chooses.
type Trace struct {
	Tombstone bool
}

// Holders is what a search has found out about a key. Partitions have no mutual order, so a value
// stays in consumers' tables unless its own partition gets a tombstone, and a tombstone in any
// other partition can remove a value that is written later (INV-F5).
type Holders struct {
	Others map[int32]Trace
	// NotAtHome means that the key has a trace elsewhere, and certainly no record at home.
	NotAtHome bool
}

// PlanTombstone returns whether a tombstone goes to the key's home, and which other partitions get
// a copy. After some of those are stored, the plan is the same or a part of it, so that a retry is
// recognized as a duplicate.
func (h Holders) PlanTombstone() (home bool, others []int32) {
	return !h.NotAtHome, h.list(func(t Trace) bool { return !t.Tombstone || h.NotAtHome })
}

// Moved returns the other partitions that have a trace.
func (h Holders) Moved() []int32 { return slices.Sorted(maps.Keys(h.Others)) }

// Unordered returns the partitions that hold a value which the home's next record would not follow.
func (h Holders) Unordered() []int32 {
	return h.list(func(t Trace) bool { return !t.Tombstone })
}

func (h Holders) list(wanted func(Trace) bool) []int32 {
	return slices.DeleteFunc(h.Moved(), func(n int32) bool { return !wanted(h.Others[n]) })
}
