// Package gather decides which commits of consumer groups share a Raft command. Every broker
// applies every command, so one command for each commit would limit the number of members.
//
// Committers says how long a commit may wait, and Batcher makes the batches. Both affect only the
// time and the cost of a commit. They store nothing, own no goroutines, and are safe for concurrent
// use.
package gather

import (
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
)

const (
	// MaxWait is the longest that a commit waits for others. A shard whose members commit once a
	// second therefore has at most 20 commands a second.
	MaxWait = 50 * time.Millisecond
	// minWait is about the cost of sending a commit to the shard's leader. A commit that may not
	// wait as long is proposed where it arrives.
	minWait = 2 * time.Millisecond
	// waitShare limits a wait to a tenth of the time since the member's last commit. A member that
	// commits after each record thus keeps its throughput.
	waitShare = 10
	// crowd is the number of members that must commit in one window before any of them waits.
	crowd  = 16
	window = time.Second
)

// Committers remembers the members whose commits a shard has applied lately. Every broker sees all
// of them, wherever they arrived. The zero value is empty.
type Committers struct {
	mu sync.Mutex
	// current has the time of each member's last commit in the window that started at began, and
	// previous has the same for the window before.
	current, previous map[group.MemberID]time.Time
	began             time.Time
}

// Record notes that commits of the members have been applied.
func (c *Committers) Record(members []group.MemberID, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.advance(now)
	for _, m := range members {
		c.current[m] = now
	}
}

// AllowWait returns how long a member's next commit may wait for others, or 0 if it must not.
func (c *Committers) AllowWait(member group.MemberID, now time.Time) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.advance(now)
	if max(len(c.current), len(c.previous)) < crowd {
		return 0
	}
	last, found := c.current[member]
	if !found {
		last, found = c.previous[member]
	}
	if !found {
		return MaxWait
	}
	wait := min(now.Sub(last)/waitShare, MaxWait)
	if wait < minWait {
		return 0
	}
	return wait
}

// advance starts a new window if the current one has ended.
func (c *Committers) advance(now time.Time) {
	age := now.Sub(c.began)
	if age < window {
		return
	}
	c.previous = c.current
	if age >= 2*window {
		c.previous = nil
	}
	c.current = map[group.MemberID]time.Time{}
	c.began = now
}
