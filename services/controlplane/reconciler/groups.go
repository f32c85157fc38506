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
	dirty   bool // members must be asked for
	members voters.Members
	waits   string
	since   time.Time // of the last change of members or leader
	changed time.Time // when the present members were first seen
	read    time.Time // when the members were asked for last
	silent  time.Time // since when nobody tells them; zero: they are known
	out     bool      // this broker's replica was taken out
	shared  bool      // others have voted, too, since this broker's replica began to run

	// What a change waits for is looked at again after a pause that grows, or when root has changed.
	asked time.Time
	pause time.Duration
	root  *root.State
}

// changed notes that a group may have other members or another leader.
func (g *groups) changed(shard uint64) {
	g.mu.Lock()
	v := g.at(shard)
	v.dirty, v.since = true, time.Now()
	g.mu.Unlock()
	g.wake.Fire()
}

// at is the view of a group, made where there was none. The caller holds the lock.
func (g *groups) at(shard uint64) *groupView {
	if g.known == nil {
		g.known = map[uint64]*groupView{}
	}
	if g.known[shard] == nil {
		g.known[shard] = &groupView{}
	}
	return g.known[shard]
}

// view is what is known of a group; false: its members must be asked for first.
func (g *groups) view(shard uint64) (groupView, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	v := g.known[shard]
	if v == nil {
		return groupView{}, false
	}
	return *v, !v.dirty
}

// asking notes that the members are about to be asked for: a change from here on makes them dirty again.
func (g *groups) asking(shard uint64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.at(shard).dirty = false
}

func (g *groups) update(shard uint64, f func(*groupView)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	f(g.at(shard))
}

// all are the members of all groups, as far as they are known.
func (g *groups) all() map[uint64]voters.Members {
	g.mu.Lock()
	defer g.mu.Unlock()
	out := map[uint64]voters.Members{}
	for shard, v := range g.known {
		out[shard] = v.members
	}
	return out
}
