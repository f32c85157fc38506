package metadata

import (
	"math"
	"math/bits"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// MaxControls is the highest recorded number of control batches in a segment: enough for 63 GiB.
const MaxControls = math.MaxUint8

// CountControls returns how many offsets of a sealed or folded entry are control batches. It is 0
// for segments that were restored, or sealed below feature level 10, and an estimate
// after an Unfold. The removed records of a compacted segment, and the unused offsets of a mirror,
// count as well. Use it only for statistics.
func (s *Segment) CountControls() uint64 {
	if unused := s.sharedDetails().Unused; unused > 0 { // a copied range has no control batches
		return unused
	}
	if f := s.Folded(); f != nil {
		return uint64(f.controls)
	}
	if c := s.Compacted(); c != nil {
		return s.countOffsets() - min(c.Records, s.countOffsets())
	}
	return uint64(s.controls)
}

func (s *Segment) countOffsets() uint64 { return uint64(s.End.Next() - s.Base) }

// IsSparse reports whether an entry is known to have sparse batches with unused offsets.
func (s *Segment) IsSparse() bool { return s.Compacted() != nil || s.sharedDetails().Unused > 0 }

// shareUnused returns copies of parts that have the unused offsets of the entries they replace.
// Pages do not store the counts, so the records are shared in proportion to the bytes.
func shareUnused(replaced []*Segment, parts []*Segment) []*Segment {
	var records, bytes uint64
	for _, s := range replaced {
		records += s.countOffsets() - s.CountControls()
	}
	for _, s := range parts {
		bytes += s.DataBytes
	}
	out := make([]*Segment, len(parts))
	for i, s := range parts {
		// The quotient is at most records, so it cannot overflow.
		high, low := bits.Mul64(records, s.DataBytes)
		share, _ := bits.Div64(high, low, max(bytes, 1))
		// Each segment keeps a record, so that an estimate never hides its records from a trim.
		share = min(max(share, uint64(s.CountWithData())), s.countOffsets())
		records -= min(records, share)
		bytes -= s.DataBytes
		d := s.Details()
		d.Unused = s.countOffsets() - share
		out[i] = s.With(d)
	}
	return out
}

// shareControls returns copies of parts that have the control batches of the entries they replace.
// Pages do not store the counts, so each segment gets an equal share. Later ones get the remainder,
// because a range usually has one in each segment but its first. The result is part of the Raft
// log's meaning and must not change.
func shareControls(replaced []*Segment, parts ...*Segment) []*Segment {
	if slices.ContainsFunc(replaced, func(s *Segment) bool { return s.sharedDetails().Unused > 0 }) {
		return shareUnused(replaced, parts)
	}
	var controls, segments uint64
	for _, s := range replaced {
		controls += s.CountControls()
	}
	if controls == 0 {
		return parts
	}
	for _, s := range parts {
		segments += uint64(s.CountWithData())
	}
	out := make([]*Segment, len(parts))
	for i, s := range parts {
		n, offsets := uint64(s.CountWithData()), s.countOffsets()
		// Each segment keeps a record, so that an estimate never turns a group's lag into 0.
		share := min(controls*n/max(segments, 1), offsets-min(n, offsets), n*MaxControls)
		controls, segments = controls-share, segments-n
		part, d := *s, s.Details()
		if d.Folded == nil {
			part.controls = uint8(share)
		} else {
			d.Folded = new(*d.Folded)
			d.Folded.controls = uint32(share)
		}
		out[i] = part.With(d)
	}
	return out
}

// CountBytes estimates the size of a range's sealed data between two offsets.
func (r *Range) CountBytes(from, to storage.Offset) (n uint64) {
	for _, seg := range r.Sealed {
		end, bytes, _ := seg.Remaining()
		if low, high := max(from, seg.Base), min(to, end.Next()); low < high {
			n += uint64(float64(bytes) * float64(high-low) / float64(end.Next()-seg.Base))
		}
	}
	return n
}
