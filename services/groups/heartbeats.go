package groups

import (
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
)

// heartbeatGenerationSize is the capacity of each of the cache's two generations.
const heartbeatGenerationSize = 1 << 15

// heartbeatCache remembers each member's last recorded heartbeat, so that frequent polls do not
// each write to the metadata. It is only an optimization: a miss records a heartbeat.
type heartbeatCache struct {
	mu          sync.Mutex
	recent, old map[group.MemberID]heartbeatTime
}

// heartbeatTime is a heartbeat's arrival time on both clocks, because the monotonic clock stops
// during suspend.
type heartbeatTime struct{ monotonic, wall time.Time }

// remainingSession returns the session time left at arrived, and whether a heartbeat is due.
func (b *heartbeatCache) remainingSession(m *member, arrived time.Time) (alive time.Duration, due bool) {
	session := time.Duration(m.info.SessionMS) * time.Millisecond
	b.mu.Lock()
	defer b.mu.Unlock()
	at, known := b.recent[m.id]
	if !known {
		at, known = b.old[m.id]
	}
	alive = session - max(arrived.Sub(at.monotonic), arrived.Sub(at.wall))
	return alive, !known || alive < session*5/6
}

// recordHeartbeat caches a recorded heartbeat's arrival time and returns the full session timeout.
func (b *heartbeatCache) recordHeartbeat(m *member, arrived time.Time) (alive time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.recent) >= heartbeatGenerationSize || b.recent == nil {
		b.recent, b.old = map[group.MemberID]heartbeatTime{}, b.recent
	}
	b.recent[m.id] = heartbeatTime{arrived, arrived.Round(0)}
	return time.Duration(m.info.SessionMS) * time.Millisecond
}

func (b *heartbeatCache) forget(m *member) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.recent, m.id)
	delete(b.old, m.id)
}
