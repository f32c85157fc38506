package groups

import (
	"sync"
	"time"

	"github.com/malachilog/malachi/storage/group"
)

// maxBeats is the capacity of each of the cache's two generations.
const maxBeats = 1 << 15

// beats remembers each member's last recorded heartbeat, so that frequent polls do not each write to the metadata. It is only an optimization: a miss records a heartbeat.
type beats struct {
	mu         sync.Mutex
	young, old map[group.MemberID]moments
}

// moments is a heartbeat's arrival time on both clocks, because the monotonic clock stops during suspend.
type moments struct{ steady, wall time.Time }

// last returns the session time left at arrived, and whether a heartbeat is due.
func (b *beats) last(m *member, arrived time.Time) (alive time.Duration, due bool) {
	session := time.Duration(m.info.SessionMS) * time.Millisecond
	b.mu.Lock()
	defer b.mu.Unlock()
	at, known := b.young[m.id]
	if !known {
		at, known = b.old[m.id]
	}
	alive = session - max(arrived.Sub(at.steady), arrived.Sub(at.wall))
	return alive, !known || alive < session*5/6
}

// note caches a recorded heartbeat's arrival time and returns the full session timeout.
func (b *beats) note(m *member, arrived time.Time) (alive time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.young) >= maxBeats || b.young == nil {
		b.young, b.old = map[group.MemberID]moments{}, b.young
	}
	b.young[m.id] = moments{arrived, arrived.Round(0)}
	return time.Duration(m.info.SessionMS) * time.Millisecond
}

func (b *beats) forget(m *member) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.young, m.id)
	delete(b.old, m.id)
}
