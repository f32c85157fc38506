package controlplane

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/split"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// routing is an immutable index of the hash ring. Its replicas outlive it.
type routing struct {
	split.Router
	ring   root.Ring
	vnodes []*vnodeReplica // parallel to ring.Vnodes
}

func (c *Core) newRouting(st *root.State) *routing {
	rt := &routing{ring: st.Ring}
	rt.Router = split.NewRouter(st.Ring, func(vnode uint32) func() *metadata.View {
		return c.replicaOf(vnode).view.Load
	})
	for _, v := range st.Ring.Vnodes {
		rt.vnodes = append(rt.vnodes, c.replicaOf(v.ID))
	}
	return rt
}

// replicaOf returns the local replica of a vnode that is or was in the ring. It may not be started.
func (c *Core) replicaOf(vnode uint32) *vnodeReplica {
	known, ok := c.replicas.Load(vnode)
	if !ok {
		r := &vnodeReplica{c: c, vnode: vnode, shard: raft.VnodeShard + uint64(vnode)}
		r.view.Store(metadata.New(c.deps.Level).View())
		known, _ = c.replicas.LoadOrStore(vnode, r)
	}
	return known.(*vnodeReplica)
}

// find returns the vnode for a name's commands, or nil before the ring is known.
func (rt *routing) find(name string) *vnodeReplica {
	if vnode, ok := rt.Route(name); ok {
		return rt.vnode(vnode)
	}
	return nil
}

func (rt *routing) vnode(id uint32) *vnodeReplica {
	i, ok := slices.BinarySearchFunc(rt.vnodes, id, func(r *vnodeReplica, id uint32) int {
		return cmp.Compare(r.vnode, id)
	})
	if !ok {
		return nil
	}
	return rt.vnodes[i]
}

// Vnodes returns the ids of all metadata shards in order, without one that a split is preparing.
func (c *Core) Vnodes() []uint32 {
	var out []uint32
	for _, v := range c.routes.Load().ring.Vnodes {
		if !v.IsPreparing() {
			out = append(out, v.ID)
		}
	}
	return out
}

// Leader reports whether this broker believes that it leads a shard. That may be stale; only a
// committed command is authoritative. A leader change wakes every Watcher with All.
func (c *Core) Leader(vnode uint32) bool {
	b, ok := c.LeaderOf(vnode)
	return ok && b == c.id.Broker
}

// LeaderOf returns the last known leader of a shard, which coordinates its topics. The target of a
// split has none until it has loaded its arc.
func (c *Core) LeaderOf(vnode uint32) (storage.BrokerID, bool) {
	rt := c.routes.Load()
	r := rt.vnode(vnode)
	if r == nil || (!r.view.Load().Initialized() && rt.ring.Vnode(vnode).Split != nil) {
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
	t, view, _ := c.routes.Load().CachedByUID(uid)
	if t == nil {
		return 0, false
	}
	return view.Vnode(), true
}

// CoordinatorOf is the broker that leads the vnode of a topic, as far as this one knows. A topic
// has no coordinator while a split moves it.
func (c *Core) CoordinatorOf(uid storage.TopicUID) (storage.BrokerID, bool) {
	t, view, frozen := c.routes.Load().CachedByUID(uid)
	if t == nil || frozen {
		return 0, false
	}
	return c.LeaderOf(view.Vnode())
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
		c.notifyLeaderChanged()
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

// awaitRoute repeats try while it reports that a split is moving what it needs. It returns
// storage.ErrStaleRoute if that lasts for the command timeout.
func (c *Core) awaitRoute(ctx context.Context, try func() (moving bool, err error)) error {
	if moving, err := try(); !moving {
		return err
	}
	ctx, cancel := c.host.WithCommandTimeout(ctx)
	defer cancel()
	rerouted, done := c.rerouted.Wait()
	defer done()
	for {
		if moving, err := try(); !moving {
			return err
		}
		select {
		case <-rerouted:
		case <-c.stopped:
			return c.stopErr
		case <-c.closed:
			return storage.ErrClosed
		case <-ctx.Done():
			return fmt.Errorf(
				"a vnode split is moving the metadata; see `malachi vnode list`: %w",
				storage.ErrStaleRoute,
			)
		}
	}
}

// atOwner calls f with the vnode that owns a name, and again with the next owner if f reports a
// stale route.
func (c *Core) atOwner(ctx context.Context, name string, f func(*vnodeReplica) (stale bool, err error)) error {
	return c.awaitRoute(ctx, func() (bool, error) {
		if vnode, ok := c.routes.Load().Route(name); ok && c.registered.Load() {
			// Do not fill the log of a source with commands that it will reject.
			r := c.replicaOf(vnode)
			if view := r.view.Load(); !r.started.Load() || (view.Initialized() && !view.Owns(name)) {
				return true, nil
			}
		}
		r, err := c.findShard(name)
		if err != nil {
			return false, err
		}
		return f(r)
	})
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

func (c *Core) cachedVnode(vnode uint32) *metadata.View { return c.replicaOf(vnode).view.Load() }

// machineOf returns the state machine factory of a group.
func (c *Core) machineOf(shard uint64) raft.MachineFactory {
	if shard == raft.RootShard {
		return c.root.create
	}
	return c.replicaOf(uint32(shard - raft.VnodeShard)).create
}
