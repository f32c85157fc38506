package autosplit

import (
	"time"

	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/tiering"
)

// Rates are the per-second thresholds above which a range is split.
type Rates struct {
	Bytes, Records tiering.Limit[uint64]
}

const (
	// windows is the number of windows per observation period. A range must be busy in all of them,
	// so that a burst causes no split.
	windows = 6
	// maxSkewRatio requires the colder half to get at least 1/maxSkewRatio of the traffic. A range
	// with one hot key would otherwise be split repeatedly without effect.
	maxSkewRatio = 5
)

// history is the traffic of a range since it became busy.
type history struct {
	completed, last sample // the completed windows, and the current one
	busy            int    // number of completed windows, all above a threshold
}

// sample is the traffic over a duration.
type sample struct {
	traffic.Volume
	elapsed time.Duration
}

func (p sample) plus(t traffic.Volume, elapsed time.Duration) sample {
	return sample{p.Plus(t), p.elapsed + elapsed}
}

// addSample adds traffic to the history. ended means that the observation has ended. split means
// that the range was busy throughout and its halves would share the load.
func (h *history) addSample(t traffic.Volume, elapsed, after time.Duration, r Rates) (split, ended bool) {
	h.last = h.last.plus(t, elapsed)
	if h.last.elapsed < after/windows {
		return false, false
	}
	if !r.exceededBy(h.last.Volume, h.last.elapsed) {
		return false, true
	}
	h.completed, h.last = h.completed.plus(h.last.Volume, h.last.elapsed), sample{}
	if h.busy++; h.busy < windows {
		return false, false
	}
	w := h.completed
	return (exceedsRate(r.Bytes, w.Bytes, w.elapsed) && isBalanced(w.Bytes)) ||
		(exceedsRate(r.Records, w.Records, w.elapsed) && isBalanced(w.Records)), true
}

// exceededBy reports whether the traffic is above either threshold.
func (r Rates) exceededBy(t traffic.Volume, elapsed time.Duration) bool {
	return exceedsRate(r.Bytes, t.Bytes, elapsed) || exceedsRate(r.Records, t.Records, elapsed)
}

func exceedsRate(rate tiering.Limit[uint64], n [2]uint64, elapsed time.Duration) bool {
	return rate.On && float64(n[0]+n[1]) > float64(rate.Value)*elapsed.Seconds()
}

func isBalanced(n [2]uint64) bool { return min(n[0], n[1])*maxSkewRatio >= n[0]+n[1] }
