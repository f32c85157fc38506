package metadata

import (
	"slices"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// Lineage exposes a topic's range ancestry for computing read positions.
type Lineage struct{ *Topic }

// Range describes a range to a reader. Ranges lost in a restore are reported as such.
func (l Lineage) Range(id storage.RangeID) (frontier.Range, bool) {
	r := l.Topic.Range(id)
	if r == nil {
		cut := l.sealedByRestore(id)
		return frontier.Range{
			ID: id, Sealed: true, Lossy: true, Gone: true, Cut: cut, End: storage.EndAfter(storage.MaxOffset, 1),
		}, len(cut) > 0
	}
	out := frontier.Range{
		ID:       r.ID,
		Slice:    r.Slice,
		Sealed:   r.State == RangeSealed,
		Start:    r.FirstVisible(),
		End:      r.SealedEnd,
		Pinned:   r.Partition.Pinned,
		Children: r.Children,
	}
	out.Lossy = r.Restored && out.Sealed
	for _, p := range r.Parents {
		out.Parents = append(out.Parents, p.Range)
	}
	return out, true
}

// Beginning returns the frontier at the start of the topic.
func (l Lineage) Beginning() frontier.Frontier {
	roots := make([]frontier.Range, 0, len(l.owners))
	for _, r := range l.ranges {
		if len(r.Parents) == 0 {
			roots = append(roots, frontier.Range{ID: r.ID, Slice: r.Slice})
		}
	}
	return frontier.Begin(l.UID, roots)
}

// MayMissDelete reports whether a consumer at f may hold a value whose tombstone is gone.
func (l Lineage) MayMissDelete(f *frontier.Frontier) bool {
	return slices.ContainsFunc(l.ranges, func(r *Range) bool {
		return r.Compaction.Purged.Before > 0 &&
			r.Compaction.MayMissDelete(f.Bound(frontier.Position{Range: r.ID, Slice: r.Slice}, l), f.Since)
	})
}

// Successors returns the ranges created by the first restore. They partition the keyspace.
func (l Lineage) Successors() (out []*Range) {
	after := map[storage.RangeID]bool{} // whether a range is a successor or descends from one
	var restored func(id storage.RangeID) bool
	restored = func(id storage.RangeID) bool {
		known, seen := after[id]
		if seen {
			return known
		}
		r := l.Topic.Range(id)
		known = r != nil && slices.ContainsFunc(r.Parents, func(p Parent) bool {
			from := l.Topic.Range(p.Range)
			return from != nil && (from.Restored || restored(p.Range))
		})
		after[id] = known
		return known
	}
	for _, r := range l.ranges {
		if restored(r.ID) && !slices.ContainsFunc(r.Parents, func(p Parent) bool { return restored(p.Range) }) {
			out = append(out, r)
		}
	}
	return out
}

// sealedByRestore returns the ranges that a restore sealed in the timeline of an unknown range. An
// empty result means that the range never existed. An unknown timeline is attributed to the first
// restore.
func (l Lineage) sealedByRestore(id storage.RangeID) (out []storage.RangeID) {
	if id.Topic != l.UID {
		return nil
	}
	known := false
	for _, r := range l.ranges {
		if r.ID.Timeline == id.Timeline {
			known = true
			if r.Restored {
				out = append(out, r.ID)
			}
		}
	}
	if known {
		return out
	}
	for _, r := range l.Successors() {
		for _, p := range r.Parents {
			out = append(out, p.Range)
		}
	}
	return out
}
