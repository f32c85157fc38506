package fold

import (
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/storage"
)

const (
	// A topic with crowdedEntries folds runs of crowdedRun, because the remainders of many ranges
	// could reach metadata.MaxSegments.
	crowdedEntries = 20_000
	crowdedRun     = 4
)

// planner selects the entries to fold. It does no I/O.
type planner struct {
	cfg     Config
	now     storage.Time
	crowded bool
}

// findNextDue returns workqueue.Again if a topic has runs to fold, and otherwise the time at which
// its next entry is old enough.
func (p planner) findNextDue(t *metadata.Topic) storage.Time {
	next := storage.Never
	for _, r := range t.Ranges() {
		if len(p.planRuns(r.Sealed)) > 0 {
			return workqueue.Again
		}
		for _, seg := range r.Sealed {
			if seg.Folded() == nil && seg.Foldable() && !p.isEligible(seg) {
				next = min(next, seg.SealTime.Add(storage.Time(p.cfg.After)))
			}
		}
	}
	return next
}

// planRuns returns the runs of a range's entries that are due. Each becomes one page. The newest
// entry with data and all after it stay, because a new segment takes its producers and times from
// them.
func (p planner) planRuns(closed []*metadata.Segment) [][]*metadata.Segment {
	n := len(closed) - 1
	for n > 0 && !hasData(closed[n]) {
		n--
	}
	return p.groupRuns(closed[:max(n, 0)])
}

// groupRuns cuts entries into the longest runs that fit a page, and returns those worth folding. An
// entry that cannot be folded ends a run and blocks nothing else.
func (p planner) groupRuns(entries []*metadata.Segment) (out [][]*metadata.Segment) {
	for len(entries) > 0 {
		// The sample is the entry with which later entries must be able to share a page: the first
		// with data, or until then the last with a location.
		var sample *metadata.Segment
		n, segments, plain := 0, 0, 0 // the run's entries, the segments in them, and its unfolded entries
		for ; n < len(entries); n++ {
			seg := entries[n]
			if !p.isEligible(seg) || segments+seg.Count() > p.cfg.PageEntries || !canShare(sample, seg) {
				break
			}
			segments += seg.Count()
			if seg.State != metadata.SegmentFolded {
				plain++
			}
			if seg.Location() != nil && (sample == nil || !hasData(sample)) {
				sample = seg
			}
		}
		fillsPage := plain > 0 && segments == p.cfg.PageEntries
		relievesCrowding := p.crowded && n >= crowdedRun
		hasBucket := sample != nil // a run of abandoned segments has no bucket for its page
		if hasBucket && (plain >= p.cfg.Segments || fillsPage || relievesCrowding) {
			out = append(out, entries[:n])
		}
		entries = entries[max(n, 1):]
	}
	return out
}

func (p planner) isEligible(seg *metadata.Segment) bool {
	if f := seg.Folded(); f != nil {
		return f.Origin == nil && seg.DeleteTime() == 0
	}
	return seg.Foldable() && p.now-seg.SealTime >= storage.Time(p.cfg.After)
}

// canShare reports whether two entries can be in one page: they have the same bucket, and retention
// counts from the restore for both or neither.
func canShare(a, b *metadata.Segment) bool {
	if a == nil || b.Location() == nil {
		return true
	}
	if a.Location().Bucket != b.Location().Bucket {
		return false
	}
	isRestoredA, isRestoredB := a.CreateTime == 0, b.CreateTime == 0
	return !hasData(a) || !hasData(b) || isRestoredA == isRestoredB
}

func hasData(seg *metadata.Segment) bool { return seg.CountWithData() > 0 }

// placeOf returns the location of a planned run's objects.
func placeOf(run []*metadata.Segment) *metadata.Location {
	for _, seg := range run {
		if at := seg.Location(); at != nil {
			return at
		}
	}
	panic("fold: a run without a bucket")
}
