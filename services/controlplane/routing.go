package controlplane

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// routing is an immutable index of the hash ring. Its replicas outlive it.
type routing struct {
	version uint64
	arcs    []route // by first hash; together they cover the ring
	vnodes  []*vnodeReplica
}

type route struct {
	arc   metadata.Arc
	vnode *vnodeReplica
}

// newRouting builds the routing for a state, reusing the existing replicas.
func (c *Core) newRouting(st *root.State) *routing {
	old := c.routes.Load()
	rt := &routing{version: st.Ring.Version}
	for _, v := range st.Ring.Vnodes {
		var r *vnodeReplica
		if old != nil {
			if j := slices.IndexFunc(old.vnodes, func(o *vnodeReplica) bool { return o.vnode == v.ID }); j >= 0 {
				r = old.vnodes[j]
			}
		}
		if r == nil {
			r = &vnodeReplica{c: c, vnode: v.ID, shard: raft.VnodeShard + uint64(v.ID)}
			r.view.Store(metadata.New(c.deps.Level).View())
		}
		rt.vnodes = append(rt.vnodes, r)
		for _, a := range v.Arcs {
			rt.arcs = append(rt.arcs, route{a, r})
		}
	}
	slices.SortFunc(rt.arcs, func(a, b route) int {
		if a.arc.First < b.arc.First {
			return -1
		}
		return 1
	})
	return rt
}

// find returns the vnode that owns a name, or nil before the ring is known. It does not allocate.
func (rt *routing) find(name string) *vnodeReplica {
	h := metadata.HashName(name)
	lo, hi := 0, len(rt.arcs)
	for lo < hi {
		mid := int(uint(lo+hi) >> 1)
		if rt.arcs[mid].arc.Last < h {
			lo = mid + 1
		} else {
			hi = mid
		}
	}
	if lo == len(rt.arcs) || !rt.arcs[lo].arc.Holds(h) {
		return nil
	}
	return rt.arcs[lo].vnode
}

func (rt *routing) vnode(v uint32) *vnodeReplica {
	for _, r := range rt.vnodes {
		if r.vnode == v {
			return r
		}
	}
	return nil
}

// Vnodes returns the ids of all metadata shards in order.
func (c *Core) Vnodes() []uint32 {
	var out []uint32
	for _, r := range c.routes.Load().vnodes {
		out = append(out, r.vnode)
	}
	return out
}

// Leader reports whether this broker believes that it leads a shard. That may be stale; only a
// committed command is authoritative. A leader change wakes every Watcher with All.
func (c *Core) Leader(vnode uint32) bool {
	r := c.routes.Load().vnode(vnode)
	return r != nil && c.isLocalReplica(r.leader.Load())
}

// LeaderOf returns the last known leader of a shard, which coordinates its topics.
func (c *Core) LeaderOf(vnode uint32) (storage.BrokerID, bool) {
	r := c.routes.Load().vnode(vnode)
	if r == nil {
		return 0, false
	}
	return c.brokerOf(r.leader.Load())
}

// isLocalReplica reports whether a Raft id is that of a replica of this broker.
func (c *Core) isLocalReplica(replica uint64) bool {
	_, ok := voters.Of(c.id.Broker, replica)
	return ok
}

// brokerOf returns the broker of a Raft replica id, from the cached state.
func (c *Core) brokerOf(replica uint64) (storage.BrokerID, bool) {
	if c.isLocalReplica(replica) {
		return c.id.Broker, true
	}
	return ownerOf(c.root.state.Load(), replica)
}

// ownerOf returns the current or removed broker that a Raft replica id belongs to.
func ownerOf(st *root.State, id uint64) (storage.BrokerID, bool) {
	at := func(i int, found bool, n int, broker func(int) storage.BrokerID) (storage.BrokerID, bool) {
		if !found {
			i-- // the highest id below
		}
		if i < 0 || i >= n {
			return 0, false
		}
		_, ok := voters.Of(broker(i), id)
		return broker(i), ok
	}
	i, found := slices.BinarySearchFunc(st.Brokers, storage.BrokerID(id), func(b root.Broker, id storage.BrokerID) int {
		return cmp.Compare(b.ID, id)
	})
	if b, ok := at(i, found, len(st.Brokers), func(i int) storage.BrokerID { return st.Brokers[i].ID }); ok {
		return b, true
	}
	i, found = slices.BinarySearch(st.Removed, storage.BrokerID(id))
	return at(i, found, len(st.Removed), func(i int) storage.BrokerID { return st.Removed[i] })
}

// VnodeOfTopic is the vnode that holds a topic, active or deleting, in what this broker has
// applied. False: not known here.
func (c *Core) VnodeOfTopic(uid storage.TopicUID) (uint32, bool) {
	for _, r := range c.routes.Load().vnodes {
		if r.view.Load().TopicByUID(uid) != nil {
			return r.vnode, true
		}
	}
	return 0, false
}

// CoordinatorOf is the broker that leads the vnode of a topic, as far as this one knows.
func (c *Core) CoordinatorOf(uid storage.TopicUID) (storage.BrokerID, bool) {
	vnode, ok := c.VnodeOfTopic(uid)
	if !ok {
		return 0, false
	}
	return c.LeaderOf(vnode)
}

func (c *Core) leaderChanged(shard, leader uint64) {
	if shard == raft.RootShard {
		if c.root.leader.Swap(leader) != leader {
			c.root.since.Store(time.Now().UnixNano())
		}
		c.Reconciler.Invalidate(shard)
		return
	}
	if r := c.routes.Load().vnode(uint32(shard - raft.VnodeShard)); r != nil {
		r.leader.Store(leader)
		c.Reconciler.Invalidate(shard)
		c.notifyAllWatchers()
	}
}

// findShard returns the replica that serves a name. storage.ErrUnavailable before Register.
func (c *Core) findShard(name string) (*vnodeReplica, error) {
	r := c.routes.Load().find(name)
	if r == nil || !r.started.Load() {
		return nil, fmt.Errorf("the topic's metadata shard is not running here: %w", storage.ErrUnavailable)
	}
	return r, nil
}

// listReplicas returns the running local replicas, root first.
func (c *Core) listReplicas() []raft.LocalReplica {
	var out []raft.LocalReplica
	if c.root.started.Load() {
		out = append(out, raft.LocalReplica{
			Shard: raft.RootShard, Vnode: -1, Leader: c.root.leader.Load(), Applied: c.root.Applied.Load(),
		})
	}
	for _, r := range c.routes.Load().vnodes {
		if r.started.Load() {
			out = append(out, raft.LocalReplica{
				Shard: r.shard, Vnode: int(r.vnode), Leader: r.leader.Load(), Applied: r.Applied.Load(),
			})
		}
	}
	return out
}

// registeredAddress is where a broker listened for Raft when it registered or was admitted.
func (c *Core) registeredAddress(b storage.BrokerID) (string, bool) {
	rec, ok := c.root.state.Load().Broker(b)
	if !ok || rec.Addresses["raft"] == "" {
		return "", false
	}
	return rec.Addresses["raft"], true
}
