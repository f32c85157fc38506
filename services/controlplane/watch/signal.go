package watch

import (
	"sync"

	"github.com/malachilog/malachi/internal/tasks"
)

// Signal broadcasts change notifications. The zero value is ready to use.
type Signal struct {
	mu      sync.Mutex
	waiters map[chan struct{}]struct{}
}

// Wait returns a channel that receives after each Fire, until done is called.
func (s *Signal) Wait() (ch chan struct{}, done func()) {
	ch = make(chan struct{}, 1)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.waiters == nil {
		s.waiters = map[chan struct{}]struct{}{}
	}
	s.waiters[ch] = struct{}{}
	return ch, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.waiters, ch)
	}
}

// Fire wakes all waiters.
func (s *Signal) Fire() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for ch := range s.waiters {
		tasks.Notify(ch)
	}
}
