package pause

import (
	"cmp"
	"sync"
	"time"
)

// TellAgain is between two warnings of the same kind.
const TellAgain = time.Minute

// Breaker is a pause that doubles with each failure. Its methods are safe for concurrent use.
type Breaker struct {
	First, Last time.Duration // the shortest pause and the longest; default 1 s and 1 min

	mu    sync.Mutex
	until time.Time
	pause time.Duration
	why   error
}

// Failed begins a pause, and keeps why.
func (b *Breaker) Failed(now time.Time, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	backoff := Backoff{First: cmp.Or(b.First, time.Second), Most: cmp.Or(b.Last, time.Minute)}
	b.pause = backoff.After(b.pause)
	b.until, b.why = now.Add(b.pause), err
}

// Worked ends the pause.
func (b *Breaker) Worked() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.pause, b.until, b.why = 0, time.Time{}, nil
}

// After is Failed or Worked.
func (b *Breaker) After(now time.Time, err error) {
	if err != nil {
		b.Failed(now, err)
	} else {
		b.Worked()
	}
}

// Told keeps why something failed that is no reason to wait.
func (b *Breaker) Told(err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.why = err
}

// Waits reports whether a pause lasts. Of a nil Breaker none does.
func (b *Breaker) Waits(now time.Time) bool {
	if b == nil {
		return false
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return now.Before(b.until)
}

// Why is the last failure, or nil if something has worked since.
func (b *Breaker) Why() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.why
}
