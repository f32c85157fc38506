package keys

import (
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage/keyindex"
)

// Uploaded segments get a run once there are this many of them or of their bytes, or once one has
// been evicted.
var (
	dueSegments = sizes.Get("keys.due-segments", 16)
	dueBytes    = uint64(128 << 20)
)

const (
	// maxBuildSegments bounds the work that is lost if a build fails.
	maxBuildSegments = 1024
	// mergeRatio is how much larger a run must be than its successor to stay unmerged.
	mergeRatio = 3
	// maxRunBytes and maxMergedRuns bound the time and the memory of one merge.
	maxRunBytes   = 64 << 30
	maxMergedRuns = 16
	// A run stays correct when compaction removes records. It is built again once it exceeds
	// minStaleRun by maxStaleBytes for each remaining record, several times what a record needs.
	minStaleRun   = 256 << 10
	maxStaleBytes = 48
)

type action uint8

const (
	actionNone action = iota
	actionDrop
	actionMerge
	actionBuild
)

// change replaces the runs from first to before end in the list of a range.
type change struct {
	action     action
	first, end int
	span       keyindex.Span // to build; the run may cover only a prefix
}

// planChange returns the next change to the runs of a range. It is pure. It works around the
// segment IDs and bucket URLs that are unreadable, so that they do not hold up later records.
func planChange(r *metadata.Range, unreadable func(any) bool) change {
	runs := r.Keys.Runs
	// The index is derived data, so every change is safe. Those that free space come first: drop
	// the oldest run once all of its offsets have expired, and rewrite it once more than half have.
	if len(runs) > 0 && runs[0].To <= r.Start {
		return change{action: actionDrop, end: 1}
	}
	if len(runs) > 0 && (keyindex.Span{From: runs[0].From, To: r.Start}).Len() > runs[0].Len()/2 &&
		!unreadable(runs[0].Bucket) {
		return change{action: actionMerge, end: 1} // drops the expired entries
	}
	// Rebuild a run that is far larger than the records that compaction has left in its span.
	for i, run := range runs {
		span := run.Within(keyindex.Span{From: r.Start, To: run.To})
		if span.From < r.Compaction.Clean && run.Bytes() > maxStaleBytes*countRecords(r, span)+minStaleRun &&
			!unreadable(r.SegmentAt(span.From).ID) {
			return change{action: actionBuild, first: i, end: i + 1, span: span}
		}
	}
	if c := planMerge(r, unreadable); c.action != actionNone || len(runs) == metadata.MaxKeyRuns {
		return c
	}
	// Index the first gap that is due. Gap i precedes run i, and the last gap follows all runs.
	from := r.Start
	for i := 0; ; i++ {
		gap := keyindex.Span{From: from, To: r.SealedEnd.Next()}
		if i < len(runs) {
			gap.To = runs[i].From
		}
		// Skip the unreadable segments at the start of the gap.
		for gap.Len() > 0 {
			seg := r.SegmentAt(gap.From)
			if seg == nil || (!unreadable(seg.ID) && (seg.Location() == nil || !unreadable(seg.Location().Bucket))) {
				break
			}
			gap.From = seg.End.Next()
		}
		if span := planBuild(r, gap, i < len(runs) || r.State == metadata.RangeSealed); span.Len() > 0 {
			return change{action: actionBuild, first: i, end: i, span: span}
		}
		if i == len(runs) {
			return change{}
		}
		from = runs[i].To
	}
}

// countRecords returns an upper bound on the records in a sealed span.
func countRecords(r *metadata.Range, span keyindex.Span) (n uint64) {
	for span.Len() > 0 {
		seg := r.SegmentAt(span.From)
		records := span.Within(keyindex.Span{To: seg.End.Next()}).Len()
		if c := seg.Compacted(); c != nil {
			records = min(records, c.Records)
		}
		n, span.From = n+records, seg.End.Next()
	}
	return n
}

// planMerge keeps the sizes of adjacent runs falling geometrically, so that their number grows with
// the logarithm of the history. A range that has ended gets a single run.
func planMerge(r *metadata.Range, unreadable func(any) bool) change {
	runs := r.Keys.Runs
	for end := len(runs); end > 1; end-- {
		first, bytes := end-1, runs[end-1].Bytes()
		final := r.State == metadata.RangeSealed && runs[end-1].To == r.SealedEnd.Next()
		for first > 0 && end-first < maxMergedRuns && !unreadable(runs[first].Bucket) {
			older := runs[first-1]
			isAdjacent := older.To == runs[first].From
			isTooLarge := bytes+older.Bytes() > maxRunBytes
			keepsRatio := !final && older.Bytes() > mergeRatio*bytes
			if !isAdjacent || isTooLarge || unreadable(older.Bucket) || keepsRatio {
				break
			}
			first, bytes = first-1, bytes+older.Bytes()
		}
		if end-first > 1 {
			return change{action: actionMerge, first: first, end: end}
		}
	}
	return change{}
}

// planBuild returns the uploaded prefix of a gap between runs, if that is due. A final gap does not
// grow.
func planBuild(r *metadata.Range, gap keyindex.Span, final bool) keyindex.Span {
	span, due := keyindex.Span{From: gap.From, To: gap.From}, final
	for segments, bytes := 0, uint64(0); span.To < gap.To && segments < maxBuildSegments; {
		seg := r.SegmentAt(span.To)
		if seg == nil || (seg.Object == nil && seg.HasData()) {
			break
		}
		span.To, segments, bytes = min(gap.To, seg.End.Next()), segments+seg.Count(), bytes+seg.DataBytes
		due = due || len(seg.Replicas) == 0 || segments >= dueSegments || bytes >= dueBytes
	}
	if !due {
		return keyindex.Span{}
	}
	return span
}
