// Package refresh shares a slow read of remote state among callers, at a bounded rate. Anyone can
// cause such a read by sending a bad credential.
//
// Run owns the only goroutine. Nothing is persistent.
package refresh

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// Config bounds the reads.
type Config struct {
	Interval time.Duration // minimum time between the starts of two reads
	Timeout  time.Duration // of one read
}

// Shared runs a read on demand. It is safe for concurrent use.
type Shared struct {
	cfg  Config
	read func(context.Context) error
	wake chan struct{}

	mu   sync.Mutex
	next *round // nil if no caller waits for a read that has yet to start
}

type round struct {
	done chan struct{}
	err  error
}

// New returns a Shared that calls read from Run.
func New(cfg Config, read func(context.Context) error) *Shared {
	return &Shared{cfg: cfg, read: read, wake: make(chan struct{}, 1)}
}

// Wait returns the result of a read that starts after the call, so the state is then at least as
// new as it was at the call.
func (s *Shared) Wait(ctx context.Context) error {
	lock := locks.Acquire(&s.mu)
	defer lock.Release()
	if s.next == nil {
		s.next = &round{done: make(chan struct{})}
		s.wake <- struct{}{} // never blocks: Run takes the signal before it clears next
	}
	r := s.next
	lock.Release()
	limit := time.NewTimer(s.cfg.Interval + 2*s.cfg.Timeout) // in case Run has ended
	defer limit.Stop()
	select {
	case <-r.done:
		return r.err
	case <-limit.C:
		return fmt.Errorf("timed out: %w", storage.ErrUnavailable)
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Run performs the reads until ctx is done.
func (s *Shared) Run(ctx context.Context) {
	for {
		select {
		case <-s.wake:
		case <-ctx.Done():
			return
		}
		s.mu.Lock()
		r := s.next
		s.next = nil
		s.mu.Unlock()
		began := time.Now()
		call, cancel := context.WithTimeout(ctx, s.cfg.Timeout)
		if !jobs.Guard(ctx, func() { r.err = s.read(call) }) {
			r.err = fmt.Errorf("%w: %w", jobs.ErrPanicked, storage.ErrUnavailable)
		}
		cancel()
		close(r.done)
		if pause.For(ctx, s.cfg.Interval-time.Since(began)) != nil {
			return
		}
	}
}
