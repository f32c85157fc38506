package demand

import (
	"maps"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/storage"
)

// quietShare is the part of both thresholds below which two siblings together are quiet. The merged
// range can thus take four times their traffic before it splits again.
const quietShare = 0.25

// observeNeed records which slices are too busy to be one range, and how many members need a range.
// It records all slices above the active ranges too, so that several levels can merge after one
// period of MergeAfter.
func (h *History) observeNeed(t *Topic, now time.Duration) {
	maps.DeleteFunc(h.busyAt, func(_ storage.Slice, at time.Duration) bool { return now-at >= t.Policy.MergeAfter })
	maps.DeleteFunc(h.membersAt, func(_ int, at time.Duration) bool { return now-at >= t.Policy.MergeAfter })
	if t.Policy.MergeAfter == 0 {
		return
	}
	rates := map[storage.Slice]traffic.Rate{}
	for _, r := range t.Ranges {
		if r.Mean == (traffic.Rate{}) {
			continue
		}
		for up := range r.Slice.Depth + 1 {
			above := storage.Slice{Prefix: r.Slice.Prefix >> up, Depth: r.Slice.Depth - up}
			rates[above] = rates[above].Plus(r.Mean)
		}
	}
	for slice, rate := range rates {
		if rate.Exceeds(t.Policy.Threshold.Times(quietShare)) {
			put(&h.busyAt, slice, now)
		}
	}
	// Workers that are scaled down at night need their ranges again in the morning.
	for _, g := range t.Groups {
		if g.Members > 1 {
			put(&h.membersAt, g.Members, now)
		}
	}
}

// countAllowedMerges returns how many merges the topic can have now.
func (h *History) countAllowedMerges(t *Topic) int {
	needed := t.MinRanges
	for members := range h.membersAt {
		needed = max(needed, members)
	}
	// Each merge creates a range. The other half of the limit is left for splits.
	return min(len(t.Ranges)-needed, t.MaxCreated/2-t.Created)
}

// listQuietPairs returns the automatically split siblings that have been quiet for MergeAfter, if a
// merge is allowed now.
func (h *History) listQuietPairs(t *Topic, now time.Duration) (pairs [][2]Range) {
	p := t.Policy
	hasWatched := p.MergeAfter > 0 && now-h.since >= p.MergeAfter
	if !hasWatched || p.MaxRanges < 2 || now < h.nextMerge || h.countAllowedMerges(t) <= 0 {
		return nil
	}
	for i := 1; i < len(t.Ranges); i++ {
		low, high := t.Ranges[i-1], t.Ranges[i]
		whole, areSiblings := low.Slice.MergeWith(high.Slice)
		if _, wasBusy := h.busyAt[whole]; areSiblings && low.IsAutomatic && high.IsAutomatic && !wasBusy {
			pairs = append(pairs, [2]Range{low, high})
		}
	}
	return pairs
}

// mergeQuiet merges the quiet pairs on which no group lags.
func (h *History) mergeQuiet(t *Topic, now time.Duration) Change {
	pairs := h.listQuietPairs(t, now)
	// A pair can have become quiet since ListGroupsToMeasure. The next call has the backlogs then.
	if len(pairs) == 0 || slices.ContainsFunc(t.Groups, func(g Group) bool { return g.Backlog == nil }) {
		return Change{}
	}
	h.nextMerge = now + t.Policy.SplitAfter
	var merges [][2]storage.RangeID
	for _, pair := range pairs {
		if !t.isLaggedOn(pair[0]) && !t.isLaggedOn(pair[1]) {
			merges = append(merges, [2]storage.RangeID{pair[0].ID, pair[1].ID})
		}
	}
	if len(merges) == 0 {
		return Change{}
	}
	return Change{
		Decision: Decision{Cause: CauseQuiet, Amount: uint64(t.Policy.MergeAfter / time.Second)},
		Merges:   merges[:min(len(merges), h.countAllowedMerges(t))],
	}
}

// isLaggedOn reports whether any group has more uncommitted records in a range than are usual
// between commits.
func (t *Topic) isLaggedOn(r Range) bool {
	usual := minBacklog * t.Policy.SplitAfter.Seconds() * r.Mean.Records
	return slices.ContainsFunc(t.Groups, func(g Group) bool { return float64(g.Backlog[r.ID]) > usual })
}
