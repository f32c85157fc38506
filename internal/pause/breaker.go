package pause

import (
	"cmp"
	"sync"
	"time"
)

// WarnInterval is between two warnings of the same kind.
const WarnInterval = time.Minute

// Breaker is a pause that doubles with each failure. Its methods are safe for concurrent use.
type Breaker struct {
	First, Last time.Duration // the shortest pause and the longest; default 1 s and 1 min

	mu    sync.Mutex
	until time.Time
	pause time.Duration
	why   error
}

// Trip begins a pause, and keeps why.
func (b *Breaker) Trip(now time.Time, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	backoff := Backoff{First: cmp.Or(b.First, time.Second), Most: cmp.Or(b.Last, time.Minute)}
	b.pause = backoff.After(b.pause)
	b.until, b.why = now.Add(b.pause), err
}

// Reset ends the pause.
func (b *Breaker) Reset() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.pause, b.until, b.why = 0, time.Time{}, nil
}

// Observe is Failed or Worked.
func (b *Breaker) Observe(now time.Time, err error) {
	if err != nil {
		b.Trip(now, err)
	} else {
		b.Reset()
	}
}

// SetError keeps why something failed that is no reason to wait.
func (b *Breaker) SetError(err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.why = err
}

// IsOpen reports whether a pause lasts. Of a nil Breaker none does.
func (b *Breaker) IsOpen(now time.Time) bool {
	if b == nil {
		return false
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return now.Before(b.until)
}

// LastError is the last failure, or nil if something has worked since.
func (b *Breaker) LastError() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.why
}
