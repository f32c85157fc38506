package groups

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
)

// The machine is suspended for 20 s of a 30 s session, which the monotonic clock misses.
func TestSuspendCountsTowardSession(t *testing.T) {
	var b heartbeatCache
	m := &member{id: group.MemberID{7}}
	m.info.SessionMS = 30_000
	recorded := time.Now()
	b.recordHeartbeat(m, recorded)
	woken := recorded.Add(time.Second)
	if alive, due := b.remainingSession(m, woken); alive != 29*time.Second || due {
		t.Errorf("after a second: alive for %v, due %v", alive, due)
	}
	at := b.recent[m.id]
	at.wall = at.wall.Add(-20 * time.Second)
	b.recent[m.id] = at
	if alive, due := b.remainingSession(m, woken); alive != 9*time.Second || !due {
		t.Errorf("after a sleep: alive for %v, due %v; want 9s, true", alive, due)
	}
}
