package tiering

import (
	"slices"
	"time"

	"github.com/malachilog/malachi/storage"
)

// Folded describes a planner entry that stands for several uploaded segments without replicas. The
// entry's SealTime is that of its first segment, and its sizes are their sums.
type Folded struct {
	Segments   int // with data
	NewestSeal storage.Time
}

// newest returns s with the seal time of its newest segment.
func (s *Segment) newest() *Segment {
	if s.Folded.Segments == 0 {
		return s
	}
	last := *s
	last.SealTime = s.Folded.NewestSeal
	return &last
}

func isOlder(a, b *Segment) bool {
	return a.retentionStart() < b.retentionStart() ||
		(a.retentionStart() == b.retentionStart() && a.SealTime < b.SealTime)
}

// findSizeCutoff adds up the entries from the newest until they fill the size limit, and returns
// the last entry that it added, or nil for a limit of zero. While those entries remain, size-based
// retention expires every older segment. A folded entry whose segments are all older than the
// cutoff can therefore expire without reading its page.
func (p *planner) findSizeCutoff() (oldest *Segment) {
	keptBytes := uint64(0)
	for _, l := range slices.Backward(p.live) {
		if keptBytes >= p.in.Policy.RetentionBytes.Value {
			break
		}
		oldest, keptBytes = l.s, keptBytes+l.s.Bytes
	}
	return oldest
}

// expandFront replaces the folded entry at the front of range r by its segments. If they cannot be
// read, it ends the range's expiry and reports false.
func (p *planner) expandFront(r int, front []int) bool {
	segs := p.in.Ranges[r].Segments
	var parts []Segment
	// Expiry by size needs the order across all ranges, so it cannot proceed range by range.
	postponed := p.in.MaxPages > 0 && p.pages >= p.in.MaxPages && p.isTooOld(&segs[front[r]])
	if p.in.ReadPage != nil && !postponed {
		parts = p.in.ReadPage(p.segmentID(segmentRef{r, &segs[front[r]]}))
	}
	if len(parts) == 0 {
		front[r] = len(segs)
		return false
	}
	p.in.Ranges[r].Segments, front[r] = slices.Concat(parts, segs[front[r]+1:]), 0
	p.pages++
	p.skipEmpty(r, front)
	return true
}

const (
	// SmallSegment is the size below which old segments are evicted by default, so that they can be
	// folded. Larger ones fill the disk long before they reach the segment limit.
	SmallSegment = 8 << 20
	// EvictAbove is the number of entries beyond which a topic's oldest segments are evicted
	// regardless of its policy.
	EvictAbove = 50_000
	// MaxKeptEntries is how far the entries of the backup interval can raise EvictAbove.
	MaxKeptEntries = 80_000
	// EntryLimit is the number of entries at which a topic refuses writes.
	EntryLimit = 100_000
	// outageReserve is the bucket outage for whose seals a raised EvictAbove still leaves room.
	outageReserve = 7 * 24 * time.Hour
)

// findFoldCandidates returns the uploaded segments that must give up their replicas so that they
// can be folded.
func (p *planner) findFoldCandidates() map[*Segment]bool {
	if p.in.KeepSmall == 0 {
		return nil
	}
	out, excess := map[*Segment]bool{}, -p.chooseKeptEntries()
	for _, r := range p.in.Ranges {
		excess += len(r.Segments)
		if p.in.Policy.LocalAge.On || p.in.Policy.LocalBytes.On {
			continue
		}
		p.markOldSmall(r.Segments, out)
	}
	for _, l := range p.live {
		if excess <= 0 {
			break
		}
		if l.s.Tiered && l.s.Folded.Segments == 0 { // evicted ones count, as they are about to be folded
			out[l.s] = true
			excess--
		}
	}
	return out
}

// chooseKeptEntries returns EvictAbove plus the entries that the backup interval has added, as far
// as there is room for them.
func (p *planner) chooseKeptEntries() int {
	if p.in.SegmentMaxAge <= 0 {
		return EvictAbove
	}
	added, ranges := 0, 0
	for _, r := range p.in.Ranges {
		if len(r.Segments) > 0 {
			ranges++
		}
		for i := 1; i < len(r.Segments); i++ {
			if p.isSealedEarly(&r.Segments[i-1], &r.Segments[i]) {
				added++
			}
		}
	}
	return min(EvictAbove+added, countAllowedEntries(ranges, p.in.SegmentMaxAge))
}

// countAllowedEntries returns how many entries a topic may keep for its local segments.
func countAllowedEntries(ranges int, segmentMaxAge time.Duration) int {
	reserved := ranges * int(outageReserve/segmentMaxAge) // the interval is suspended in an outage
	return max(EvictAbove, min(MaxKeptEntries, EntryLimit-reserved))
}

// isSealedEarly reports whether s and a later segment would be one without the backup interval.
func (p *planner) isSealedEarly(s, later *Segment) bool {
	period := storage.Time(p.in.SegmentMaxAge)
	return s.SealedByAge && period > 0 && s.SealTime/period == later.SealTime/period
}

// markOldSmall marks the small segments of a range that are behind KeepSmall newer ones. It counts
// and measures them as they would be without the backup interval, which would otherwise shorten the
// time for which records stay local.
func (p *planner) markOldSmall(segments []Segment, marked map[*Segment]bool) {
	var parts []*Segment // of one such segment, newest first
	newer, bytes := 0, uint64(0)
	finish := func() {
		for _, s := range parts {
			if newer >= p.in.KeepSmall && s.Local > 0 && bytes < SmallSegment {
				marked[s] = true
			}
		}
		parts, bytes = parts[:0], 0
		newer++
	}
	for i := len(segments) - 1; i >= 0; i-- {
		s := &segments[i]
		if !s.hasLiveData() {
			continue
		}
		if len(parts) > 0 && !p.isSealedEarly(s, parts[0]) {
			finish()
		}
		parts = append(parts, s)
		bytes += s.Bytes
	}
	finish()
}
