package pause

import (
	"cmp"
	"sync"
	"time"
)

// Breaker is a circuit breaker whose open period doubles with each consecutive failure. It is safe
// for concurrent use.
type Breaker struct {
	First, Last time.Duration // shortest and longest open period; default 1 s and 1 min

	mu    sync.Mutex
	since time.Time // of the last failure
	until time.Time
	pause time.Duration
	why   error
}

// Trip opens the breaker and saves err. Failures while it is open do not lengthen the period,
// because concurrent attempts fail together.
func (b *Breaker) Trip(now time.Time, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	backoff := Backoff{First: cmp.Or(b.First, time.Second), Max: cmp.Or(b.Last, time.Minute)}
	if !now.Before(b.until) {
		b.pause = backoff.After(b.pause)
	}
	b.since, b.until, b.why = now, now.Add(b.pause), err
}

// Shorten ends the current open period at most d after the last failure. Later periods keep their
// length.
func (b *Breaker) Shorten(d time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if end := b.since.Add(d); end.Before(b.until) {
		b.until = end
	}
}

// Reset closes the breaker and clears its error.
func (b *Breaker) Reset() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.pause = 0
	b.until = time.Time{}
	b.why = nil
}

// Observe calls Trip if err is not nil, and Reset otherwise.
func (b *Breaker) Observe(now time.Time, err error) {
	if err != nil {
		b.Trip(now, err)
	} else {
		b.Reset()
	}
}

// SetError saves an error without opening the breaker.
func (b *Breaker) SetError(err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.why = err
}

// IsOpen reports whether attempts should wait. A nil Breaker is never open.
func (b *Breaker) IsOpen(now time.Time) bool {
	if b == nil {
		return false
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return now.Before(b.until)
}

// LastError returns the last failure, or nil after a Reset.
func (b *Breaker) LastError() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.why
}
