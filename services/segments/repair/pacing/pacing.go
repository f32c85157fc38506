// Package pacing slows repairs down while a broker takes writes, with which they compete for the
// CPU, the disk and the network.
//
// A Limiter bounds the bytes, the disk time and the reads in flight of repairs. With a Pacer, work
// whose cost is not its bytes rests in proportion to the time that it has taken. Both let it finish
// under any load. Write latency is no input: on a slow disk, it would starve repairs.
//
// The package has no goroutines, and stores nothing.
package pacing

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
	// trickleBytes is the most that a broker appends in idleAfter without being busy.
	trickleBytes = 64 << 10
)

// Pacer tells repairs when to yield. It is safe for concurrent use. A nil Pacer never yields.
type Pacer struct {
	appended func() uint64

	mu            sync.Mutex
	writing, busy rateAlarm
}

// NewPacer returns a pacer. appended counts the bytes that this broker has appended to open
// segments, as a primary or a follower, and must not block.
func NewPacer(appended func() uint64) *Pacer {
	return &Pacer{appended: appended, busy: rateAlarm{limit: trickleBytes, since: time.Now()}}
}

// Busy reports whether the broker takes more than a trickle of writes. Repairs should then run one
// at a time.
func (p *Pacer) Busy() bool {
	_, busy := p.measureWrites()
	return busy
}

// Yield follows a step of a repair that started at began. It returns at once if the broker takes no
// writes, and early if ctx ends.
func (p *Pacer) Yield(ctx context.Context, began time.Time) {
	if writing, _ := p.measureWrites(); writing {
		_ = pause.For(ctx, min(restFactor*time.Since(began), maxRest)) // the next step fails if ctx is done
	}
}

func (p *Pacer) measureWrites() (writing, busy bool) {
	if p == nil {
		return false, false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	now, total := time.Now(), p.appended()
	return p.writing.update(now, total), p.busy.update(now, total)
}

// rateAlarm is on for idleAfter once a counter has grown by more than limit per idleAfter.
type rateAlarm struct {
	limit        float64
	base         uint64 // the counter at since
	since, until time.Time
}

func (a *rateAlarm) update(now time.Time, total uint64) (on bool) {
	periods := float64(now.Sub(a.since)) / float64(idleAfter)
	exceeded := float64(total-a.base) > a.limit*max(periods, 1)
	if exceeded {
		a.until = now.Add(idleAfter)
	}
	if exceeded || periods >= 1 {
		a.base, a.since = total, now
	}
	return now.Before(a.until)
}
