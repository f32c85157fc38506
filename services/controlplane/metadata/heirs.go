package metadata

import (
	"slices"

	"github.com/malachilog/malachi/storage"
)

// A range's next segment loads its producer table from the last sealed segment with data, or else
// from the range's parents. That segment must stay readable for as long as the table is needed.

// LastWithData returns the last sealed or folded entry that has data, or nil.
func (r *Range) LastWithData() *Segment {
	for _, seg := range slices.Backward(r.Sealed) {
		if seg.CountWithData() > 0 {
			return seg
		}
	}
	return nil
}

// HasOnlyControls reports whether a sealed segment is known to hold no records.
func (s *Segment) HasOnlyControls() bool { return s.CountControls() == s.countOffsets() }

// FindProducerTableUsers returns the active ranges whose next segment would load its producer table
// from before the given entries of r.
func (t *Topic) FindProducerTableUsers(r *Range, later []*Segment) (users []*Range) {
	if r.Partition.Copied { // it has no producers, and its parents are copied too
		return nil
	}
	seen := map[storage.RangeID]bool{}
	var visit func(*Range, []*Segment)
	visit = func(r *Range, later []*Segment) {
		if seen[r.ID] || slices.ContainsFunc(later, func(s *Segment) bool { return s.CountWithData() > 0 }) {
			return
		}
		seen[r.ID] = true
		if r.State != RangeSealed {
			users = append(users, r)
		}
		for _, id := range r.Children {
			child := t.Range(id)
			visit(child, child.Sealed)
		}
	}
	visit(r, later)
	return users
}
