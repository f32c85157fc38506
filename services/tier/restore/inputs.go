package restore

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/rebuild"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// substituteInputs replaces each compacted segment whose object is missing by the objects that the
// pass has read. A copy of a bucket can receive a manifest before that object, and still has the
// inputs for the grace period. It modifies in.Manifest, and adds the inputs to places.
func substituteInputs(ctx context.Context, src Source, in Input, places map[string]string) error {
	m, copies := in.Manifest, indexObjects(in.Unlisted)
	window := &objectstore.Window{Bucket: src.Bucket}
	room := maxAdoptEntries - (&Topic{State: m}).countEntries()
	for i := range m.Ranges {
		r := &m.Ranges[i]
		// The loop runs backwards, so that a replacement moves no entry that it has yet to visit.
		for k, s := range slices.Backward(r.Segments) {
			// The inputs of a segment with a declared loss could still have the lost records.
			isCandidate := s.Compacted != nil && s.Object != nil && s.Loss == nil && s.End.Holds(r.Start)
			id := storage.SegmentID{Range: r.ID, Seq: s.Seq}
			if !isCandidate || in.Locate(r.ID, &s) != "" || matches(copies[id], &s) {
				continue
			}
			var origin *metadata.Origin
			if !s.Object.Origin.IsZero() {
				origin = new(metadata.Origin(s.Object.Origin))
			}
			found, err := rebuild.FindAttempts(ctx, window, m.Cluster, origin, restoredSegment(r, &s), s.Compacted.Pass)
			if err != nil {
				return fmt.Errorf("inputs of compacted segment %s of topic %s: %w", id, m.Name, err)
			}
			inputs := chooseInputs(m, r, &s, found)
			if len(inputs) == 0 || len(inputs) > room {
				continue
			}
			room -= len(inputs) - 1
			for _, o := range inputs {
				places[o.Name.Key(cmp.Or(s.Object.Origin.Cluster, m.Cluster))] = src.URL
			}
			r.Segments = slices.Concat(r.Segments[:k], describeInputs(r, k, inputs), r.Segments[k+1:])
			markDirty(m, r, s.Base)
		}
	}
	return nil
}

// chooseInputs returns objects that cover exactly the offsets of the compacted segment s, and that
// revive no deleted record (INV-B21). It prefers the latest attempts, and returns nil if there is
// no such cover. It does no I/O.
func chooseInputs(m *manifest.Topic, r *manifest.Range, s *manifest.Segment, found []rebuild.Object) []rebuild.Object {
	found = slices.SortedFunc(slices.Values(found), func(a, b rebuild.Object) int {
		return cmp.Or(cmp.Compare(a.Name.Base, b.Name.Base), cmp.Compare(a.Name.Attempt, b.Name.Attempt))
	})
	descendants := listDescendants(m, r)
	// covers holds, for an offset, the first object of a cover from there to the end of s.
	covers := map[storage.Offset]*rebuild.Object{}
	for _, o := range slices.Backward(found) {
		seq, next := o.Name.Segment.Seq, covers[o.End.Next()]
		reachesEnd := o.End == s.End || (next != nil && seq < next.Name.Segment.Seq)
		if !reachesEnd || seq < s.Seq || seq > s.LastSeq() || covers[o.Name.Base] != nil {
			continue
		}
		if !mayPrecedeErasure(m, s, o) && !mayPrecedePurge(r, descendants, o) {
			covers[o.Name.Base] = &o
		}
	}
	var inputs []rebuild.Object
	for o := covers[s.Base]; o != nil; o = covers[o.End.Next()] {
		inputs = append(inputs, *o)
	}
	return inputs
}

// mayPrecedeErasure reports whether an input of s may hold erased records. It cannot if it has a
// record from after the last erasure's completion. A pending erasure does not matter, because it
// resumes after the restore.
func mayPrecedeErasure(m *manifest.Topic, s *manifest.Segment, o rebuild.Object) bool {
	const skew = storage.Time(tiering.MaxSkew)
	for _, e := range slices.Backward(m.Compaction.Erasures) {
		if e.Rewritten {
			// Seal times are corrected after a clock has run ahead, but append times are not.
			hasWrongTime := o.Sealed > s.SealTime+skew
			return e.CompleteTime == 0 || hasWrongTime || o.Sealed <= e.CompleteTime+skew
		}
	}
	return false
}

// mayPrecedePurge reports whether an object of range r may hold a value whose tombstone is gone.
// That tombstone was later in r, or in a descendant. The mark of a purge names the pass that has
// removed such values, so the objects of that pass and of later passes have none.
func mayPrecedePurge(r *manifest.Range, descendants []*manifest.Range, o rebuild.Object) bool {
	if purged := r.Compaction.Purged; o.Name.Base < purged.Before && o.Name.Attempt < purged.Pass {
		return true
	}
	return slices.ContainsFunc(descendants, func(d *manifest.Range) bool {
		return o.Name.Attempt < d.Compaction.Purged.Pass
	})
}

// markDirty makes the next pass scan everything that follows an offset of r. The superseded values
// are back, so no tombstone may be purged until that pass has removed them again (INV-K3).
func markDirty(m *manifest.Topic, r *manifest.Range, from storage.Offset) {
	r.Compaction.Clean = min(r.Compaction.Clean, from)
	r.Compaction.Plain = min(r.Compaction.Plain, from)
	r.Compaction.Aging = compaction.Mark{}
	for _, d := range listDescendants(m, r) {
		d.Compaction.Clean = 0
		d.Compaction.Aging = compaction.Mark{}
	}
}

func listDescendants(m *manifest.Topic, r *manifest.Range) []*manifest.Range {
	children := map[storage.RangeID][]*manifest.Range{}
	for i, child := range m.Ranges {
		for _, p := range child.Parents {
			children[p.Range] = append(children[p.Range], &m.Ranges[i])
		}
	}
	found := []*manifest.Range{r}
	for i := 0; i < len(found); i++ {
		found = append(found, children[found[i].ID]...)
		delete(children, found[i].ID) // a merged range is reached through both parents
	}
	return found[1:]
}

// describeInputs returns the entries that replace r.Segments[k].
func describeInputs(r *manifest.Range, k int, inputs []rebuild.Object) []manifest.Segment {
	s, out := r.Segments[k], make([]manifest.Segment, len(inputs))
	// Footers have no seal time. An input was sealed before the next one was created, and not
	// before its last append.
	lastSeq, sealed := s.LastSeq(), s.SealTime
	for i, o := range slices.Backward(inputs) {
		object := *s.Object
		object.Attempt, object.Bytes = o.Name.Attempt, uint64(o.Size)
		out[i] = manifest.Segment{
			Seq: o.Name.Segment.Seq, State: manifest.SegmentSealed, Base: o.Name.Base, End: o.End, Bytes: o.Bytes,
			Digest: o.Digest, SealTime: min(max(sealed, o.Sealed), s.SealTime), Attempt: o.Name.Attempt,
			Object: &object,
		}
		if o.Name.Attempt >= compaction.FirstAttempt {
			out[i].Compacted = &compaction.Segment{Last: lastSeq, Pass: o.Name.Attempt, Records: o.Records}
		} else if r.Partition.Copied {
			out[i].Unused = uint64(o.End.Next()-o.Name.Base) - o.Records
		}
		lastSeq = o.Name.Segment.Seq - 1
		sealed = cmp.Or(o.Created, sealed)
	}
	return out
}
