package replica

import (
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/storage"
)

// Watch signals c when a segment commits or writes more data or changes state. The segment need not
// be open yet.
func (s *Service) Watch(id storage.SegmentID, c tasks.Waker) (cancel func()) {
	stop := s.deps.Store.Watch(id, c)
	p := s.findPrimary(id)
	if p == nil {
		p = s.watchForOpen(id, c)
	}
	if p == nil {
		return func() {
			stop()
			s.mu.Lock()
			defer s.mu.Unlock()
			delete(s.expected[id], c)
			if len(s.expected[id]) == 0 {
				delete(s.expected, id)
			}
		}
	}
	withLock(&p.mu, func() {
		if p.watchers == nil {
			p.watchers = map[tasks.Waker]struct{}{}
		}
		p.watchers[c] = struct{}{}
	})
	return func() {
		stop()
		withLock(&p.mu, func() { delete(p.watchers, c) })
	}
}

// watchForOpen registers c for the opening of a segment. If it is already open, it returns the
// primary instead.
func (s *Service) watchForOpen(id storage.SegmentID, c tasks.Waker) *primary {
	s.mu.Lock()
	defer s.mu.Unlock()
	if p := s.primaries[id]; p != nil {
		return p
	}
	if s.expected[id] == nil {
		s.expected[id] = map[tasks.Waker]struct{}{}
	}
	s.expected[id][c] = struct{}{}
	return nil
}

// notifyOpened wakes the watchers of a newly opened segment. The caller must hold mu.
func (s *Service) notifyOpened(id storage.SegmentID) {
	for c := range s.expected[id] {
		c.Wake()
	}
	delete(s.expected, id)
}
