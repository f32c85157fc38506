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
	// colder is which part of the traffic the colder half must have at least: one in so many. A split of a range whose traffic is for one key would leave that one as busy as before,
	// and again, and again.
	colder = 5
)

// history is what came into a range since it has been busy.
type history struct {
	whole, last part // the windows that are over, and the one that has begun
	busy        int  // windows that are over, each above a rate
}

// part is the traffic of a while.
type part struct {
	replica.Traffic
	took time.Duration
}

func (p part) plus(t replica.Traffic, took time.Duration) part { return part{p.Plus(t), p.took + took} }

// add takes in the traffic of a while. over: the range has not been busy for long enough, or has been. Then it is to be split if its halves can share the traffic. In
// either case the time begins anew.
func (h *history) add(t replica.Traffic, took, after time.Duration, r Rates) (split, over bool) {
	h.last = h.last.plus(t, took)
	if h.last.took < after/windows {
		return false, false
	}
	if !r.passed(h.last.Traffic, h.last.took) {
		return false, true
	}
	h.whole, h.last = h.whole.plus(h.last.Traffic, h.last.took), part{}
	if h.busy++; h.busy < windows {
		return false, false
	}
	w := h.whole
	return above(r.Bytes, w.Bytes, w.took) && shared(w.Bytes) || above(r.Records, w.Records, w.took) && shared(w.Records), true
}

// passed reports whether traffic was above a rate.
func (r Rates) passed(t replica.Traffic, took time.Duration) bool {
	return above(r.Bytes, t.Bytes, took) || above(r.Records, t.Records, took)
}

func above(rate tiering.Limit[uint64], n [2]uint64, took time.Duration) bool {
	return rate.On && float64(n[0]+n[1]) > float64(rate.Value)*took.Seconds()
}

func shared(n [2]uint64) bool { return min(n[0], n[1])*colder >= n[0]+n[1] }
