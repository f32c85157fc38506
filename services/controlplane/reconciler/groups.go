package reconciler

import (
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/services/controlplane/watch"
)

// groups is what the membership loop knows of the groups. Its lock is never held over I/O.
type groups struct {
	wake watch.Signal

	mu    sync.Mutex
	known map[uint64]*groupView
}

type groupView struct {
	dirty           bool // members must be asked for
	members         voters.Members
	waits           string
	since           time.Time // of the last change of members or leader
	changed         time.Time // when the present members were first seen
	read            time.Time // when the members were asked for last
	unreadableSince time.Time // since when nobody tells them; zero: they are known
	removed         bool      // this broker's replica was taken out
	hadOtherVoters  bool      // others have voted, too, since this broker's replica began to run

	// What a change waits for is looked at again after a pause that grows, or when root has changed.
	asked time.Time
	pause time.Duration
	root  *root.State
}

// markDirty notes that a group may have other members or another leader.
func (g *groups) markDirty(shard uint64) {
	g.mu.Lock()
	v := g.getOrCreate(shard)
	v.dirty, v.since = true, time.Now()
	g.mu.Unlock()
	g.wake.Fire()
}

// getOrCreate is the view of a group, made where there was none. The caller holds the lock.
func (g *groups) getOrCreate(shard uint64) *groupView {
	if g.known == nil {
		g.known = map[uint64]*groupView{}
	}
	if g.known[shard] == nil {
		g.known[shard] = &groupView{}
	}
	return g.known[shard]
}

// getView is what is known of a group; false: its members must be asked for first.
func (g *groups) getView(shard uint64) (groupView, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	v := g.known[shard]
	if v == nil {
		return groupView{}, false
	}
	return *v, !v.dirty
}

// clearDirty notes that the members are about to be asked for: a change from here on makes them dirty again.
func (g *groups) clearDirty(shard uint64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.getOrCreate(shard).dirty = false
}

func (g *groups) updateView(shard uint64, f func(*groupView)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	f(g.getOrCreate(shard))
}

// listMembers are the members of all groups, as far as they are known.
func (g *groups) listMembers() map[uint64]voters.Members {
	g.mu.Lock()
	defer g.mu.Unlock()
	out := map[uint64]voters.Members{}
	for shard, v := range g.known {
		out[shard] = v.members
	}
	return out
}
