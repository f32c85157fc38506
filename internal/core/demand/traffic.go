package demand

import (
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/storage"
)

// windows is the number of windows in SplitAfter. A range must be above its threshold in each, so
// that a short burst causes no split.
const windows = 6

// streak is the traffic of a range since it exceeded its threshold.
type streak struct {
	completed int          // windows, all above the threshold
	rate      traffic.Rate // in the last of them
	// The current window.
	amount  traffic.Rate
	elapsed time.Duration
}

// add adds a step to the streak, and reports whether the streak continues.
func (s *streak) add(rate traffic.Rate, step time.Duration, p Policy) bool {
	s.amount, s.elapsed = s.amount.Plus(rate.Times(step.Seconds())), s.elapsed+step
	// Steps vary in length, so a window ends with the step that brings it nearest to its length.
	if s.elapsed+step/2 < p.SplitAfter/windows {
		return true
	}
	*s = streak{completed: s.completed + 1, rate: s.amount.Times(1 / s.elapsed.Seconds())}
	return s.rate.Exceeds(p.Threshold)
}

// observeTraffic starts, continues and ends the streaks of the active ranges.
func (h *History) observeTraffic(t *Topic, step time.Duration) {
	earlier := h.streaks
	h.streaks = nil
	if t.room() <= 0 {
		return
	}
	for _, r := range t.Ranges {
		s := earlier[r.ID]
		if s == nil && r.Latest.Exceeds(t.Policy.Threshold) {
			s = &streak{}
		}
		if s != nil && s.add(r.Latest, step, t.Policy) {
			put(&h.streaks, r.ID, s)
		}
	}
}

// splitForTraffic splits the ranges that have been above their threshold for SplitAfter, by as many
// levels as bring their parts below it.
func (h *History) splitForTraffic(t *Topic) Change {
	limit := t.Policy.Threshold
	var due []Range
	var pieces []piece
	for _, r := range t.Ranges {
		// The last window can still be above the threshold when a burst has ended in it.
		if s := h.streaks[r.ID]; s != nil && s.completed >= windows && r.Latest.Exceeds(limit) {
			due, pieces = append(due, r), append(pieces, newPiece(r.Slice, s.rate, h.keys[r.ID]))
		}
	}
	splits := planSplits(pieces, t.room(), func(low, high traffic.Rate) float64 {
		whole := low.Plus(high)
		dividesBytes := whole.Bytes > limit.Bytes && isEven(low.Bytes, high.Bytes)
		dividesRecords := whole.Records > limit.Records && isEven(low.Records, high.Records)
		if !dividesBytes && !dividesRecords {
			return 0
		}
		return whole.Bytes
	})
	if len(splits) == 0 {
		return Change{}
	}
	change := Change{Decision: explainTraffic(h.findHighestRate(due, splits), limit), Splits: splits}
	for _, r := range due {
		if slices.Contains(splits, r.Slice) {
			delete(h.streaks, r.ID) // if the split is refused, it is repeated after SplitAfter
		}
	}
	return change
}

// findHighestRate returns the highest rates of the ranges that are split.
func (h *History) findHighestRate(due []Range, splits []storage.Slice) (highest traffic.Rate) {
	for _, r := range due {
		if rate := h.streaks[r.ID].rate; slices.Contains(splits, r.Slice) {
			highest = traffic.Rate{Bytes: max(highest.Bytes, rate.Bytes), Records: max(highest.Records, rate.Records)}
		}
	}
	return highest
}

func explainTraffic(rate, limit traffic.Rate) Decision {
	if rate.Bytes > limit.Bytes {
		return Decision{Cause: CauseBytes, Amount: uint64(rate.Bytes)}
	}
	return Decision{Cause: CauseRecords, Amount: uint64(rate.Records)}
}
