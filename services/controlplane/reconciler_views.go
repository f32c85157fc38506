package controlplane

import (
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/services/controlplane/watch"
)

// groupViews caches the membership of the Raft groups. Its lock is never held during I/O.
type groupViews struct {
	wake watch.Signal

	mu    sync.Mutex
	known map[uint64]*groupView
}

type groupView struct {
	dirty           bool // members must be reread
	members         voters.Members
	waits           string
	since           time.Time // of the last change of members or leader
	changed         time.Time // when the present members were first seen
	read            time.Time // when members was last read
	unreadableSince time.Time // zero while the membership is readable
	removed         bool      // the local replica was removed
	knowsRecoveries bool      // they were fetched and stored since this broker started
	hadOtherVoters  bool      // at some point since the local replica started
	stepDowns       uint64    // attempts by planStepDown

	// A blocked change is retried with backoff, or when the root state changes.
	asked time.Time
	pause time.Duration
	root  *root.State
}

// markDirty notes that a group may have other members or another leader.
func (g *groupViews) markDirty(shard uint64) {
	lock := locks.Acquire(&g.mu)
	defer lock.Release()
	v := g.getOrCreate(shard)
	v.dirty, v.since = true, time.Now()
	lock.Release()
	g.wake.Fire()
}

// getOrCreate returns the view of a group. The caller must hold mu.
func (g *groupViews) getOrCreate(shard uint64) *groupView {
	if g.known == nil {
		g.known = map[uint64]*groupView{}
	}
	if g.known[shard] == nil {
		g.known[shard] = &groupView{}
	}
	return g.known[shard]
}

// getView returns a copy of a group's view, and whether its members are current.
func (g *groupViews) getView(shard uint64) (groupView, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	v := g.known[shard]
	if v == nil {
		return groupView{}, false
	}
	return *v, !v.dirty
}

// clearDirty is called before reading the members, so that a concurrent change marks them dirty
// again.
func (g *groupViews) clearDirty(shard uint64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.getOrCreate(shard).dirty = false
}

func (g *groupViews) updateView(shard uint64, f func(*groupView)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	f(g.getOrCreate(shard))
}

// listMembers returns the cached members of all groups.
func (g *groupViews) listMembers() map[uint64]voters.Members {
	g.mu.Lock()
	defer g.mu.Unlock()
	out := map[uint64]voters.Members{}
	for shard, v := range g.known {
		out[shard] = v.members
	}
	return out
}
