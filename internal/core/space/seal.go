package space

import (
	"cmp"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// maxSealRatio is how many times smaller than the largest open segment another can be, and still be
// sealed with it. It spares the segments of quiet ranges.
const maxSealRatio = 16

// OpenSegment is the local replica of an open segment whose records may be deleted or evicted once
// it is sealed.
type OpenSegment struct {
	ID    storage.SegmentID
	Bytes int64
}

// ChooseSeals returns the segments that a short or full disk should have sealed, largest first.
// They are enough to restore the two reserves of room that eviction keeps, if that is possible.
func (r *Report) ChooseSeals(open []OpenSegment) (ids []storage.SegmentID) {
	var total int64
	for _, seg := range open {
		total += seg.Bytes
	}
	// Other data can keep a disk short indefinitely. Sealing each time would then cut the ranges
	// into tiny segments. A full disk takes no records, so it seals each range only once.
	isWorthwhile := r.IsShort() && total >= r.Reserve/4
	if !isWorthwhile && !r.Unwritable {
		return nil
	}
	open = slices.Clone(open)
	slices.SortStableFunc(open, func(a, b OpenSegment) int { return cmp.Compare(b.Bytes, a.Bytes) })
	// A disk with that much room is still full if it has refused a larger batch.
	needed := max(2*r.Reserve-r.Room(), 1)
	for _, seg := range open {
		if needed <= 0 || seg.Bytes <= open[0].Bytes/maxSealRatio {
			break
		}
		ids = append(ids, seg.ID)
		needed -= seg.Bytes
	}
	return ids
}
