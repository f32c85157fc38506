package telemetry

import (
	"math"
	"sync"
	"time"
)

const (
	// paceOver is the averaging window, long enough to include space that retention frees periodically.
	paceOver = time.Hour
	// paceFirst is the time needed before an estimate is reported.
	paceFirst = 5 * time.Minute
	// leftMost is reported for a disk that is not filling.
	leftMost = 365 * 24 * time.Hour
)

// pace estimates when a disk will be full from samples of its free space. It is safe for concurrent use.
type pace struct {
	mu       sync.Mutex
	at       time.Time // time of the last sample
	free     uint64    // at the last sample
	lost     float64   // bytes used during span; both decay exponentially
	span     time.Duration
	watching time.Duration
}

// left adds a sample and returns the estimated time until only the reserve is free.
func (p *pace) left(now time.Time, free, reserve uint64) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if since := now.Sub(p.at); p.at.IsZero() {
		p.at, p.free = now, free
	} else if since >= time.Second {
		kept := math.Exp(-float64(since) / float64(paceOver))
		p.lost = p.lost*kept + float64(p.free) - float64(free)
		p.span = time.Duration(float64(p.span)*kept) + since
		p.watching = min(p.watching+since, paceFirst)
		p.at, p.free = now, free
	}
	switch {
	case free <= reserve:
		return 0
	case p.watching < paceFirst || p.lost <= 0:
		return leftMost
	}
	return time.Duration(min(float64(free-reserve)/p.lost*float64(p.span), float64(leftMost)))
}
