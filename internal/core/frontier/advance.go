package frontier

import (
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/storage"
)

// Advance moves f forward to p, in place, and reports whether f is then at p. f is unchanged if it
// is already past p or does not cover p's slice. Both must fit v.
func (f *Frontier) Advance(p Position, v View) bool {
	first, end := f.FindOverlap(p.Slice)
	// The positions that p replaces must cover its slice without a hole, and p must be ahead of
	// each of them. next is the first keyspace position that is not covered yet.
	next := p.Slice.First()
	for _, at := range f.Positions[first:end] {
		if at == p {
			return true
		}
		if at.Slice.First() > next || !isAhead(p, at, v) {
			return false
		}
		next = at.Slice.Last() + 1
	}
	isCovered := next > p.Slice.Last() || next == 0 // next wraps to 0 at the end of the keyspace
	if first == end || !isCovered {
		return false
	}
	moved := []Position{p}
	if at := f.Positions[first]; at.Slice != p.Slice && at.Slice.Covers(p.Slice) {
		// A consumer that has entered a child range has read the parent to its end.
		if r, ok := v.Range(at.Range); ok && r.Sealed && !r.Gone {
			at.Offset = r.End.Next()
		}
		moved = splitAround(at, p)
	}
	f.Positions = slices.Replace(f.Positions, first, end, moved...)
	if int(f.Rotation) >= len(f.Positions) {
		f.Rotation = 0
	}
	return true
}

// DeriveRotation sets Rotation for a consumer that resumes from offsets alone. Any progress changes
// the hash of the offsets, so a consumer that always stops early still reads every range (INV-N5).
func (f *Frontier) DeriveRotation() {
	var sum uint64
	for _, p := range f.Positions {
		sum += uint64(p.Offset)
	}
	f.Rotation = 0
	if sum > 0 { // a topic is first read in keyspace order
		f.Rotation = uint32(xxhash.Sum64(binary.LittleEndian.AppendUint64(nil, sum)) % uint64(len(f.Positions)))
	}
}

// isAhead reports whether p comes after at in consumption order.
func isAhead(p, at Position, v View) bool {
	if p.Range == at.Range {
		return p.Offset > at.Offset && p.Slice.Covers(at.Slice)
	}
	r, ok := v.Range(at.Range)
	if !ok || r.Gone {
		target, ok := v.Range(p.Range)
		return ok && !target.Gone
	}
	return descendsFrom(p.Range, at.Range, v)
}

// Within returns the positions of f whose slices satisfy holds.
func (f *Frontier) Within(holds func(storage.Slice) bool) Frontier {
	return f.Select(func(p Position) bool { return holds(p.Slice) })
}

// Select returns the positions of f that satisfy keep.
func (f *Frontier) Select(keep func(Position) bool) Frontier {
	out := Frontier{Topic: f.Topic}
	for _, p := range f.Positions {
		if keep(p) {
			out.Positions = append(out.Positions, p)
		}
	}
	return out
}
