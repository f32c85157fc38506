package autosplit

import (
	"time"

	"github.com/malachilog/malachi/services/replica"
	"github.com/malachilog/malachi/tiering"
)

// Rates are what a range may get each second before it is split.
type Rates struct {
	Bytes, Records tiering.Limit[uint64]
}

const (
	// windows is into how many parts the time is cut for which a range must be busy. It must be so in each: a burst of less than that is none of a range that is too small.
	windows = 6
	// maxSkewRatio is which part of the traffic the colder half must have at least: one in so many. A split of a range whose traffic is for one key would leave that one as busy as before,
	// and again, and again.
	maxSkewRatio = 5
)

// history is what came into a range since it has been busy.
type history struct {
	whole, last sample // the windows that are over, and the one that has begun
	busy        int    // windows that are over, each above a rate
}

// sample is the traffic of a while.
type sample struct {
	replica.Traffic
	took time.Duration
}

func (p sample) plus(t replica.Traffic, took time.Duration) sample {
	return sample{p.Plus(t), p.took + took}
}

// addSample takes in the traffic of a while. over: the range has not been busy for long enough, or has been. Then it is to be split if its halves can share the traffic. In
// either case the time begins anew.
func (h *history) addSample(t replica.Traffic, took, after time.Duration, r Rates) (split, over bool) {
	h.last = h.last.plus(t, took)
	if h.last.took < after/windows {
		return false, false
	}
	if !r.exceededBy(h.last.Traffic, h.last.took) {
		return false, true
	}
	h.whole, h.last = h.whole.plus(h.last.Traffic, h.last.took), sample{}
	if h.busy++; h.busy < windows {
		return false, false
	}
	w := h.whole
	return exceedsRate(r.Bytes, w.Bytes, w.took) && isBalanced(w.Bytes) || exceedsRate(r.Records, w.Records, w.took) && isBalanced(w.Records), true
}

// exceededBy reports whether traffic was above a rate.
func (r Rates) exceededBy(t replica.Traffic, took time.Duration) bool {
	return exceedsRate(r.Bytes, t.Bytes, took) || exceedsRate(r.Records, t.Records, took)
}

func exceedsRate(rate tiering.Limit[uint64], n [2]uint64, took time.Duration) bool {
	return rate.On && float64(n[0]+n[1]) > float64(rate.Value)*took.Seconds()
}

func isBalanced(n [2]uint64) bool { return min(n[0], n[1])*maxSkewRatio >= n[0]+n[1] }
