package pacing

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/pause"
)

const (
	// minRepairShare is the part of the rate that repairs keep under any write load.
	minRepairShare = 0.25
	// maxCredit is how far repairs may catch up after a late timer.
	maxCredit = 2 * time.Millisecond
	// speedSeconds is the time over which Speed averages.
	speedSeconds = 30
)

// Limiter gives repairs the part of a byte rate and of the disk's time that writes leave, and
// measures their speed. It is safe for concurrent use.
type Limiter struct {
	rate     atomic.Uint64
	appended func() uint64

	disk chan struct{} // held during a step of TakeTurn, and the rest after it
	owed time.Duration // the rest that is due, or below zero after a late timer; guarded by disk

	transfers chan struct{} // a slot for each running Transfer, and the withheld ones

	mu        sync.Mutex
	withheld  int
	writing   rateAlarm
	nextFree  time.Time // when earlier reservations end
	sampled   time.Time
	seen      uint64 // appended, at that time
	writeRate float64
	copied    [speedSeconds]secondCount // a ring
}

type secondCount struct {
	unix  int64
	bytes uint64
}

// NewLimiter takes a positive rate in bytes per second, and appended as NewPacer does.
func NewLimiter(rate uint64, appended func() uint64) *Limiter {
	l := &Limiter{appended: appended, disk: make(chan struct{}, 1), transfers: make(chan struct{}, maxTransfers)}
	l.rate.Store(rate)
	return l
}

// Wait returns when a repair may write n bytes, or fails when ctx ends. A nil Limiter never waits.
func (l *Limiter) Wait(ctx context.Context, n int) error {
	if l == nil {
		return nil
	}
	if wait := l.reserve(n); wait > 0 {
		return pause.For(ctx, wait)
	}
	return nil
}

// HasWrites reports whether the broker takes writes, so that repairs should use TakeTurn. It is
// false for a nil Limiter.
func (l *Limiter) HasWrites() bool {
	if l == nil {
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.writing.update(time.Now(), l.appended())
}

// TakeTurn runs one step at a time, and then rests for as long as the step took. A step must wait
// for its bytes to reach the disk. However slow that is, an append then waits for at most one step,
// and repairs take about half of the disk's time, or less as appends lengthen their steps.
func (l *Limiter) TakeTurn(ctx context.Context, step func() error) error {
	select {
	case l.disk <- struct{}{}:
		defer func() { <-l.disk }()
	case <-ctx.Done():
		return ctx.Err()
	}
	began := time.Now()
	if err := step(); err != nil {
		return err
	}
	l.owed += min(time.Since(began), maxRest)
	if l.owed <= 0 {
		return nil
	}
	until := time.Now().Add(l.owed)
	err := pause.For(ctx, l.owed)
	l.owed = max(time.Until(until), -maxCredit)
	return err
}

// SetRate changes the rate, also for running repairs, and returns the previous one.
func (l *Limiter) SetRate(rate uint64) (old uint64) { return l.rate.Swap(rate) }

// SpareRate returns the bytes per second that writes leave of the rate, and at least a quarter.
func (l *Limiter) SpareRate() float64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	if since := now.Sub(l.sampled); since >= time.Second {
		total := l.appended()
		l.writeRate = float64(total-l.seen) / since.Seconds()
		l.sampled, l.seen = now, total
	}
	rate := float64(l.rate.Load())
	return max(rate-l.writeRate, minRepairShare*rate)
}

func (l *Limiter) reserve(n int) time.Duration {
	spare := l.SpareRate()
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	count := &l.copied[now.Unix()%speedSeconds]
	if count.unix != now.Unix() {
		*count = secondCount{unix: now.Unix()}
	}
	count.bytes += uint64(n)

	start := l.nextFree
	if earliest := now.Add(-maxCredit); start.Before(earliest) {
		start = earliest
	}
	l.nextFree = start.Add(time.Duration(float64(n) / spare * float64(time.Second)))
	return start.Sub(now)
}

// Speed returns the bytes per second of recent repairs, or 0 if there were none.
func (l *Limiter) Speed() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	now, bytes, seconds := time.Now().Unix(), uint64(0), int64(1)
	for _, count := range l.copied {
		if age := now - count.unix; age > 0 && age < speedSeconds { // the current second is incomplete
			bytes += count.bytes
			seconds = max(seconds, age)
		}
	}
	return bytes / uint64(seconds)
}
