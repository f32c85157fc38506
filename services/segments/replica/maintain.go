package replica

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// maintenanceInterval is how often the primaries with a deadline are checked.
	maintenanceInterval = 250 * time.Millisecond
	// fullMaintenanceInterval is how often all are, in case one has a deadline that was not noted.
	fullMaintenanceInterval = time.Minute
)

// primarySet holds the primaries that a periodic job has to visit. It is safe for concurrent use,
// and adding a member again takes no lock.
type primarySet struct {
	isMember func(*primary) *atomic.Bool

	mu      sync.Mutex
	members []*primary
}

func (s *primarySet) add(p *primary) {
	if in := s.isMember(p); !in.Load() && !in.Swap(true) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.members = append(s.members, p)
	}
}

// takeAll empties the set. The visits follow, so they see every change that preceded an add.
func (s *primarySet) takeAll() (out []*primary) {
	s.mu.Lock()
	defer s.mu.Unlock()
	out, s.members = s.members, nil
	for _, p := range out {
		s.isMember(p).Store(false)
	}
	return out
}

// markActive makes the periodic jobs visit a primary. The caller must hold mu.
func (p *primary) markActive() {
	p.s.maintained.add(p)
	p.s.metered.add(p)
}

func (s *Service) maintainLoop(ctx context.Context) {
	tick := time.NewTicker(maintenanceInterval)
	defer tick.Stop()
	for lastFull := time.Now(); ; {
		select {
		case <-ctx.Done():
			return
		case now := <-tick.C:
			if now.Sub(lastFull) >= fullMaintenanceInterval || s.deps.Store.Failed() != nil {
				lastFull = now
				s.history.EvictTables(s.deps.Now())
				for _, p := range s.listPrimaries() {
					s.maintained.add(p)
				}
			}
			s.runMaintenance()
		}
	}
}

// runMaintenance checks the timeouts of the primaries that are due, and adjusts the follower
// buffers to Config.MaxKept.
func (s *Service) runMaintenance() {
	s.Flush() // in case a caller of Queue waits for a slow disk
	now, failed := s.deps.Now(), s.deps.Store.Failed()
	s.trimFollowed(now)
	kept := int64(0)
	keeping := int64(0)
	for _, p := range s.maintained.takeAll() {
		p.reportAppends() // also the last ones before a seal
		if !s.hasPrimary(p) {
			continue
		}
		p.checkTimeouts(now, failed)
		if n := p.compactRecent(); n > 0 {
			kept, keeping = kept+n, keeping+1
		}
		if p.hasDeadline() {
			s.maintained.add(p)
		}
		s.deps.Written(p.id) // after that check, so that a call follows the last commit
	}
	switch {
	case kept > s.cfg.MaxKept:
		s.followerBufferBytes = min(s.cfg.MaxLag, s.cfg.MaxKept/keeping)
	case s.followerBufferBytes < s.cfg.MaxLag && kept < s.cfg.MaxKept/2:
		s.followerBufferBytes = s.cfg.MaxLag
	default:
		return
	}
	for _, p := range s.listPrimaries() {
		p.limitFollowerBuffers(s.followerBufferBytes)
	}
}

// appendCounts are the appends that Deps.Appended has not been told about.
type appendCounts struct{ records, bytes int }

func (p *primary) reportAppends() {
	var counts appendCounts
	withLock(&p.mu, func() { counts, p.unreported = p.unreported, appendCounts{} })
	if counts.records > 0 && p.s.deps.Appended != nil {
		p.s.deps.Appended(p.id.Range, counts.records, counts.bytes)
	}
}

// hasPrimary reports whether p is among listPrimaries.
func (s *Service) hasPrimary(p *primary) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.primaries[p.id] == p || s.fenced[p.id] == p
}

// hasDeadline reports whether maintenance may have work for a primary without a further append.
func (p *primary) hasDeadline() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	_, _, isSealDue := p.machine.SealDue()
	hasWaitingAppends := len(p.waiters) > 0 || p.dedup.holding
	hasBufferedBatches := len(p.recent) > 0 || len(p.tailCache.batches) > 0
	diskMayHang := !p.stalledSince.IsZero() || !p.rejectingSince.IsZero()
	return isSealDue || hasWaitingAppends || hasBufferedBatches || diskMayHang
}
