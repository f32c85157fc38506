// Package yield slows repairs down while a broker takes writes, with which they compete for the
// CPU, the disk and the network.
//
// A repair rests in proportion to the time that it has worked, and each rest is bounded, so it
// finishes under any load. Write latency is no input: on a slow disk, it would starve repairs.
//
// The package has no goroutines, and stores nothing.
package yield

import (
	"context"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
)

const (
	// restFactor is the length of a rest as a multiple of the work before it.
	restFactor = 3
	// maxRest keeps a step that has mostly waited, as on a slow link, from resting for long.
	maxRest = 100 * time.Millisecond
	// idleAfter is how long after the last write repairs return to full speed.
	idleAfter = time.Second
)

// Pacer tells repairs when to yield. It is safe for concurrent use. A nil Pacer never yields.
type Pacer struct {
	appended func() uint64

	mu        sync.Mutex
	seen      uint64
	busyUntil time.Time
}

// NewPacer returns a pacer. appended counts the bytes that this broker has appended to open
// segments, as a primary or a follower, and must not block.
func NewPacer(appended func() uint64) *Pacer { return &Pacer{appended: appended} }

// Busy reports whether the broker is taking writes. Repairs should then run one at a time.
func (p *Pacer) Busy() bool {
	if p == nil {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	if total := p.appended(); total != p.seen {
		p.seen, p.busyUntil = total, now.Add(idleAfter)
	}
	return now.Before(p.busyUntil)
}

// Rest follows a step of a repair that started at began. It returns at once if the broker is idle,
// and early if ctx ends.
func (p *Pacer) Rest(ctx context.Context, began time.Time) {
	if p.Busy() {
		_ = pause.For(ctx, min(restFactor*time.Since(began), maxRest)) // the next step fails if ctx is done
	}
}
