package telemetry

import (
	"math"
	"sync"
	"time"
)

const (
	// fillRateWindow is the averaging window, long enough to include space that retention frees
	// periodically.
	fillRateWindow = time.Hour
	// minObservation is the time needed before an estimate is reported.
	minObservation = 5 * time.Minute
	// maxTimeToFull is reported for a disk that is not filling.
	maxTimeToFull = 365 * 24 * time.Hour
)

// fillEstimator estimates when a disk will be full from samples of its free space. It is safe for
// concurrent use.
type fillEstimator struct {
	mu       sync.Mutex
	at       time.Time // time of the last sample
	free     uint64    // at the last sample
	consumed float64   // bytes used during span; both decay exponentially
	span     time.Duration
	watching time.Duration
}

// timeToFull adds a sample and returns the estimated time until only the reserve is free.
func (p *fillEstimator) timeToFull(now time.Time, free, reserve uint64) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if since := now.Sub(p.at); p.at.IsZero() {
		p.at, p.free = now, free
	} else if since >= time.Second {
		kept := math.Exp(-float64(since) / float64(fillRateWindow))
		p.consumed = p.consumed*kept + float64(p.free) - float64(free)
		p.span = time.Duration(float64(p.span)*kept) + since
		p.watching = min(p.watching+since, minObservation)
		p.at, p.free = now, free
	}
	switch {
	case free <= reserve:
		return 0
	case p.watching < minObservation || p.consumed <= 0:
		return maxTimeToFull
	}
	return time.Duration(min(float64(free-reserve)/p.consumed*float64(p.span), float64(maxTimeToFull)))
}

// EstimateDiskLeft adds a sample and returns the time until only the reserve is free. It is known
// once the samples span half of the averaging window, so that a burst of writes does not decide it.
func (t *Telemetry) EstimateDiskLeft(free, reserve uint64) (left time.Duration, known bool) {
	left = t.disk.timeToFull(time.Now(), free, reserve)
	t.disk.mu.Lock()
	defer t.disk.mu.Unlock()
	return left, t.disk.span >= fillRateWindow/2
}
