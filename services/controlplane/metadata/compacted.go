package metadata

import (
	"cmp"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
)

// A compacted segment is a sealed entry of Range.Sealed that never has replicas and is never
// folded. It shares its ID with the first segment that it replaced, whose files may still exist.
// Range.Segment therefore never returns it, so that no replica mistakes it for its own.

// Compacted returns the details of a compacted segment, or nil for any other entry.
func (s *Segment) Compacted() *compaction.Segment { return s.sharedDetails().Compacted }

// CompactedAt returns the compacted segment that covers a seq, or nil.
func (r *Range) CompactedAt(seq uint32) *Segment {
	i := r.closedIndex(seq)
	if i == len(r.Sealed) || r.Sealed[i].Compacted() == nil || r.Sealed[i].ID.Seq > seq {
		return nil
	}
	return r.Sealed[i]
}

// SegmentOrCompacted is like Segment, but also returns a compacted segment with this ID. It is for
// code that works with objects.
func (t *Topic) SegmentOrCompacted(id storage.SegmentID) *Segment {
	if r := t.Range(id.Range); r != nil {
		if seg := cmp.Or(r.Segment(id.Seq), r.CompactedAt(id.Seq)); seg != nil && seg.ID == id {
			return seg
		}
	}
	return nil
}

// ReplaceSegments is a CompactStep that replaces the entries with the offsets of a compacted
// segment, whose object must be stored. They must be unexpired, and only the last may have a lost
// tail.
type ReplaceSegments struct {
	Entry *Segment
	// Purged means that Entry lacks some of the range's aging tombstones.
	Purged bool
	// RemovedMarkers means that it lacks some markers of the topic's set at MarkerSet.
	RemovedMarkers bool
	MarkerSet      int
	// Erased is recorded with the replacement, so that a pass that stops loses no count.
	Erased compaction.Removals
	// Superseded stands for the erase markers that Entry lacks although they have not expired.
	Superseded compaction.Mark
}

func (c ReplaceSegments) encodeTo(p *intrav1.Compact) {
	p.Step = &intrav1.Compact_ReplaceSegments{ReplaceSegments: &intrav1.ReplaceSegments{
		Range: rangeKey(c.Entry.ID.Range), Entry: segmentToProto(c.Entry), Purged: c.Purged,
		RemovedMarkers: c.RemovedMarkers, MarkerSet: uint32(c.MarkerSet), Erased: c.Erased.ToProto(),
		Superseded: c.Superseded.ToProto(),
	}}
}

// compactedVersion is above the replica version of any other segment, so that no delayed command
// matches.
const compactedVersion = 1 << 30

func (c ReplaceSegments) applyTo(t *Topic, now storage.Time) Result {
	entry, r := *c.Entry, t.editRange(c.Entry.ID.Range)
	d := entry.Details()
	if r == nil || !entry.isPassOutput() {
		return reject(OutcomeInvalid, "not a compacted segment of this topic")
	}
	first, last := r.SegmentAt(entry.Base), r.SegmentAt(entry.End.Next()-1)
	isRetry := first != nil && first.ID == entry.ID && first.Attempt == entry.Attempt && first.Digest == entry.Digest
	switch {
	case isRetry:
		return Result{Outcome: OutcomeOK, Already: true}
	case d.Compacted.Pass != t.Compaction.Attempt:
		// The unrecorded objects of an earlier pass are obsolete, so the sweep may have deleted
		// this one (INV-T7).
		return reject(OutcomeConflict, passFenced)
	case last == r.Open || !entry.alignsWith(first, last):
		return reject(OutcomeConflict, "the segments have expired, or were folded")
	}
	from, to := r.closedIndex(first.ID.Seq), r.closedIndex(last.ID.Seq)+1
	// An entry can describe only one lost tail, at its end. Any other tail would disappear from the
	// metadata, and consumers would skip its offsets without a gap.
	if last.LostTail() != entry.LostTail() ||
		slices.ContainsFunc(r.Sealed[from:to-1], func(s *Segment) bool { return s.LostTail() > 0 }) {
		return reject(OutcomeConflict, "records were declared lost")
	}
	// Readers may still use the replaced objects. The sweep counts their grace period from now.
	for _, old := range r.Sealed[from:to] {
		retired := compaction.RetiredObjects{
			First: old.ID.Seq, Last: old.LastSeq(), MaxAttempt: compaction.FirstAttempt - 1, Time: now,
		}
		if old.Compacted() != nil {
			retired.MinAttempt, retired.MaxAttempt = old.Compacted().Pass, old.Attempt
		}
		r.Retired = r.Retired.With(retired)
		entry.SealTime = max(entry.SealTime, old.SealTime) // the times may have been corrected during the pass
	}
	d.Compacted = new(*d.Compacted)
	d.Compacted.Last = last.LastSeq()
	entry.CreateTime, entry.LocalWanted = first.CreateTime, 0
	entry.ReplicaVersion = max(first.ReplicaVersion+1, compactedVersion)
	r.Sealed = slices.Concat(r.Sealed[:from], []*Segment{entry.With(d)}, r.Sealed[to:])
	t.Compaction = t.Compaction.WithRemovals(c.Erased)
	t.segments -= to - from - 1
	if c.Purged {
		r.notePurge(r.Compaction.Aging.Before, r.Compaction.Aging.Pass)
	}
	r.notePurge(c.Superseded.Before, c.Superseded.Pass)
	if c.RemovedMarkers {
		return t.noteRemovedMarkers(r, &entry, c.MarkerSet)
	}
	return Result{Outcome: OutcomeOK}
}

// isPassOutput reports whether s is a compacted segment as a pass proposes it: without replicas,
// and with data in an object that this pass has written.
func (s *Segment) isPassOutput() bool {
	compacted := s.Compacted()
	if compacted == nil || !s.hasCurrentObject() {
		return false
	}
	return s.HasData() && len(s.Replicas) == 0 && s.Object.Attempt == compacted.Pass
}

// alignsWith reports whether s can replace the entries from first to last, which may be nil. It
// must cover exactly their offsets, and take the seq of a segment in first.
func (s *Segment) alignsWith(first, last *Segment) bool {
	if first == nil || last == nil {
		return false
	}
	hasSameOffsets := first.Base == s.Base && last.End == s.End
	hasSeqOfFirst := s.ID.Seq >= first.ID.Seq && s.ID.Seq <= first.LastSeq()
	return hasSameOffsets && hasSeqOfFirst
}

// noteRemovedMarkers is notePurge for the markers that an entry lacks. Only FinishPass changes the
// sets, so the index still names the one that the pass has planned with.
func (t *Topic) noteRemovedMarkers(r *Range, entry *Segment, set int) Result {
	if sets := t.Compaction.Markers; set < len(sets) {
		if removed := sets[set].Between(r.ID, entry.Base, entry.End.Next()); len(removed) > 0 {
			r.notePurge(slices.Max(removed)+1, sets[set].Pass)
			return Result{Outcome: OutcomeOK}
		}
	}
	return reject(OutcomeInvalid, noMarkers)
}

// notePurge gives a gap to the cursors that began before a pass and have not reached an offset.
// Tombstones and markers expire independently, so neither may lower the other's mark.
func (r *Range) notePurge(before storage.Offset, pass uint32) {
	purged := &r.Compaction.Purged
	purged.Before, purged.Pass = max(purged.Before, before), max(purged.Pass, pass)
}

// LostTail returns the number of offsets at the end of a closed entry that were declared lost.
func (s *Segment) LostTail() uint64 {
	end, _, _ := s.Remaining()
	return uint64(s.End - end)
}

// findReplaced is ObsoleteReason for the names that compaction has written or replaced. It reports
// false for all others, and for the current object of a compacted segment.
func (t *Topic) findReplaced(r *Range, n Name) (why string, since storage.Time, ok bool) {
	seg := r.CompactedAt(n.Segment.Seq)
	switch {
	// No pass has written the name, and no compacted segment covers it.
	case n.Attempt < compaction.FirstAttempt && seg == nil:
		return "", 0, false
	// The page's last segment was compacted, but an earlier folded entry still refers to the page.
	case n.OfPage && slices.ContainsFunc(r.Sealed[:r.closedIndex(n.Segment.Seq)], func(s *Segment) bool {
		return s.Folded() != nil && s.Folded().Page.Last == n.Segment.Seq
	}):
		return "", 0, true
	case seg != nil && seg.ID == n.Segment && seg.usesAttempt(n.Attempt):
		return "", 0, false
	case n.Attempt >= t.Compaction.Attempt:
		return "", 0, true // its pass may still record it
	}
	return "it was replaced by compaction", r.Retired.Since(n.Segment.Seq, n.Attempt), true
}

// usesAttempt reports whether an attempt is the segment's running upload or its own object.
func (s *Segment) usesAttempt(attempt uint32) bool {
	return (s.Uploading && s.Attempt == attempt) || s.ownsObject(attempt)
}

// correctCompactionTimes applies a clock correction to an unpublished range.
func (r *Range) correctCompactionTimes(correct func(storage.Time) storage.Time) {
	r.Compaction.Aging.Time = correct(r.Compaction.Aging.Time)
	r.Retired = slices.Clone(r.Retired)
	for i := range r.Retired {
		r.Retired[i].Time = correct(r.Retired[i].Time)
	}
}
