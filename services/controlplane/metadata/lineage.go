package metadata

import (
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/frontier"
)

// Lineage shows a topic to the algebra of reading places.
type Lineage struct{ *Topic }

// Range is what a reader needs to know of a range. One that a restore has not brought back is there, too, and says so.
func (l Lineage) Range(id storage.RangeID) (frontier.Range, bool) {
	r := l.Topic.Range(id)
	if r == nil {
		cut := l.cut(id)
		return frontier.Range{ID: id, Closed: true, Lossy: true, Gone: true, Cut: cut, End: storage.EndAfter(storage.MaxOffset, 1)}, len(cut) > 0
	}
	out := frontier.Range{ID: r.ID, Slice: r.Slice, Closed: r.State == RangeSealed, Start: r.Start, End: r.SealedEnd, Children: r.Children}
	out.Lossy = r.Restored && out.Closed
	for _, p := range r.Parents {
		out.Parents = append(out.Parents, p.Range)
	}
	return out, true
}

// Beginning is the frontier before everything.
func (l Lineage) Beginning() frontier.Frontier {
	var roots []frontier.Range
	for _, r := range l.ranges {
		if len(r.Parents) == 0 {
			roots = append(roots, frontier.Range{ID: r.ID, Slice: r.Slice})
		}
	}
	return frontier.Begin(l.UID, roots)
}

// Successors are the ranges that go on where a restore has ended others; of several restores, those of the first. They cover the keyspace once.
func (l Lineage) Successors() (out []*Range) {
	after := map[storage.RangeID]bool{} // whether a restore was before a range: it is a successor itself, or follows one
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

// cut are the ranges that a restore has ended, of the timeline of one that the topic does not know: that one was lost with it. None: the topic never had it. A timeline that is
// not known itself was lost with the first restore.
func (l Lineage) cut(id storage.RangeID) (out []storage.RangeID) {
	if id.Topic != l.UID {
		return nil
	}
	known := false
	for _, r := range l.ranges {
		if r.ID.Timeline == id.Timeline {
			if known = true; r.Restored {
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
