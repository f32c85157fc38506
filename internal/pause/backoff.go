package pause

import (
	"math/rand/v2"
	"time"
)

// Backoff is an exponential retry schedule: the delay starts at First and doubles up to Max. Next
// and Reset are not safe for concurrent use.
type Backoff struct {
	First, Max time.Duration
	last       time.Duration
}

// After returns the delay that follows previous, without jitter. Pass 0 for the first retry. It
// does not change b, so one schedule can serve many peers.
func (b *Backoff) After(previous time.Duration) time.Duration {
	return min(max(2*previous, b.First), b.Max)
}

// Next advances the schedule and returns the next delay. Up to half of it is random, so that
// callers do not retry in lockstep.
func (b *Backoff) Next() time.Duration {
	b.last = b.After(b.last)
	return b.last/2 + rand.N(b.last/2+1)
}

// Reset restarts the schedule at First.
func (b *Backoff) Reset() { b.last = 0 }
