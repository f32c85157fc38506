package controlplane

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// routing is the recorded ring, ready to be searched. It is immutable; the replicas in it live on when it is replaced.
type routing struct {
	version uint64
	arcs    []route // by first hash; together they cover the ring
	vnodes  []*vnodeReplica
}

type route struct {
	arc   metadata.Arc
	vnode *vnodeReplica
}

// newRouting makes the routing of a state, keeping the replicas that there are.
func (c *ControlPlane) newRouting(st *root.State) *routing {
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

// VnodeFor returns the vnode that owns a topic's name by the recorded ring; false before the ring is known.
func (c *ControlPlane) VnodeFor(name string) (uint32, bool) {
	r := c.routes.Load().find(name)
	if r == nil {
		return 0, false
	}
	return r.vnode, true
}

// Vnodes are all vnodes of the recorded ring, by id.
func (c *ControlPlane) Vnodes() []uint32 {
	var out []uint32
	for _, r := range c.routes.Load().vnodes {
		out = append(out, r.vnode)
	}
	return out
}

// Leader reports whether this broker leads the vnode's group, as far as it knows: whoever acts on it must still have its commands
// answered. A change of leadership wakes every Watcher with All.
func (c *ControlPlane) Leader(vnode uint32) bool {
	r := c.routes.Load().vnode(vnode)
	return r != nil && c.own(r.leader.Load())
}

// LeaderOf is the broker that leads a vnode's group, its coordinator, as far as this one knows; false while none is known.
func (c *ControlPlane) LeaderOf(vnode uint32) (storage.BrokerID, bool) {
	r := c.routes.Load().vnode(vnode)
	if r == nil {
		return 0, false
	}
	return c.brokerOf(r.leader.Load())
}

// own reports whether a Raft id is that of a replica of this broker.
func (c *ControlPlane) own(replica uint64) bool {
	_, ok := voters.Of(c.id.Broker, replica)
	return ok
}

// brokerOf is whose replica this is, by what root has recorded.
func (c *ControlPlane) brokerOf(replica uint64) (storage.BrokerID, bool) {
	if c.own(replica) {
		return c.id.Broker, true
	}
	return ownerOf(c.root.state.Load(), replica)
}

// ownerOf is whose replica a Raft id is, by what root has recorded.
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

// VnodeOfTopic is the vnode that holds a topic, active or deleting, in what this broker has applied. False: not known here.
func (c *ControlPlane) VnodeOfTopic(uid storage.TopicUID) (uint32, bool) {
	for _, r := range c.routes.Load().vnodes {
		if r.view.Load().TopicByUID(uid) != nil {
			return r.vnode, true
		}
	}
	return 0, false
}

// CoordinatorOf is the broker that leads the vnode of a topic, as far as this one knows.
func (c *ControlPlane) CoordinatorOf(uid storage.TopicUID) (storage.BrokerID, bool) {
	vnode, ok := c.VnodeOfTopic(uid)
	if !ok {
		return 0, false
	}
	return c.LeaderOf(vnode)
}

func (c *ControlPlane) leaderChanged(shard, leader uint64) {
	if shard == raft.RootShard {
		if c.root.leader.Swap(leader) != leader {
			c.root.since.Store(time.Now().UnixNano())
		}
		c.groups.changed(shard)
		return
	}
	if r := c.routes.Load().vnode(uint32(shard - raft.VnodeShard)); r != nil {
		r.leader.Store(leader)
		c.groups.changed(shard)
		c.published()
	}
}

// owner returns the replica that serves a name. storage.ErrUnavailable before Register.
func (c *ControlPlane) owner(name string) (*vnodeReplica, error) {
	r := c.routes.Load().find(name)
	if r == nil || !r.started.Load() {
		return nil, fmt.Errorf("the vnode of this name is not running here: %w", storage.ErrUnavailable)
	}
	return r, nil
}

// readRoot is a linearizable read of root.
func (c *ControlPlane) readRoot(ctx context.Context) (*root.State, error) {
	v, err := c.read(ctx, raft.RootShard)
	if err != nil {
		return nil, err
	}
	return v.(*root.State), nil
}

// readVnode is a linearizable read of a vnode.
func (c *ControlPlane) readVnode(ctx context.Context, r *vnodeReplica) (*metadata.View, error) {
	v, err := c.read(ctx, r.shard)
	if err != nil {
		return nil, err
	}
	r.stale.Store(false)
	return v.(*metadata.View), nil
}

func (c *ControlPlane) read(ctx context.Context, shard uint64) (any, error) {
	if err := c.failed(); err != nil {
		return nil, err
	}
	v, err := c.host.Read(ctx, shard)
	if err != nil {
		if stopped := c.failed(); stopped != nil {
			return nil, stopped
		}
		return nil, err
	}
	return v, nil
}

func (c *ControlPlane) propose(ctx context.Context, shard uint64, cmd []byte) ([]byte, error) {
	if err := c.failed(); err != nil {
		return nil, err
	}
	b, err := c.host.Propose(ctx, shard, cmd)
	if _, behind := c.rejoining.Load(shard); behind && err == nil {
		if _, rerr := c.read(ctx, shard); rerr != nil { // the caller goes on with what this broker has applied: it must hold the effect
			return nil, fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, rerr)
		}
	}
	stopped := c.failed()
	switch {
	case err == nil && len(b) > 0, stopped == nil:
		return b, err
	case errors.Is(err, storage.ErrOutcomeUnknown) && !errors.Is(err, stopped):
		return nil, fmt.Errorf("%w: %w", err, stopped)
	case errors.Is(err, storage.ErrOutcomeUnknown):
		return nil, err
	}
	return nil, stopped // a stopped machine answers nothing
}

// LevelError refuses what only a higher level of the cluster has. It is a storage.ErrConflict.
type LevelError struct {
	Needs, Cluster storage.Level
}

// Error says what to do.
func (e *LevelError) Error() string {
	return fmt.Sprintf("this needs level %d, and the cluster is at level %d: once every broker runs a version that has it, raise the level with `malachi cluster level %d`",
		e.Needs, e.Cluster, e.Needs)
}

// Unwrap gives the kind.
func (e *LevelError) Unwrap() error { return storage.ErrConflict }

// permit refuses a command of this level, as a LevelError, while the cluster is below: a replica that does not understand a log entry stops, and so would every broker of an
// older build.
func (c *ControlPlane) permit(ctx context.Context, needs storage.Level) error {
	if needs <= max(c.root.state.Load().Level, storage.FirstLevel) {
		return nil
	}
	st, err := c.readRoot(ctx) // it may have risen since
	if err == nil && needs > st.Level {
		err = &LevelError{Needs: needs, Cluster: st.Level}
	}
	return err
}

func (c *ControlPlane) proposeRoot(ctx context.Context, cmd root.Command) (root.Result, error) {
	if err := c.permit(ctx, root.LevelOf(cmd)); err != nil {
		return root.Result{}, err
	}
	b, err := root.Encode(cmd)
	if err != nil {
		return root.Result{}, err
	}
	if b, err = c.propose(ctx, raft.RootShard, b); err != nil {
		return root.Result{}, err
	}
	return root.DecodeResult(b)
}

func (c *ControlPlane) proposeVnode(ctx context.Context, r *vnodeReplica, cmd metadata.Command, rng storage.RangeID) (metadata.Result, error) {
	if err := c.permit(ctx, metadata.LevelOf(cmd)); err != nil {
		return metadata.Result{}, err
	}
	// The cluster's level is on record in root. A vnode is told of it by whoever has the next command for it.
	if l := c.root.state.Load().Level; l > r.view.Load().Level() {
		_, err := c.proposeToVnode(ctx, r, &metadata.AdoptLevel{Level: l}, rng)
		if errors.Is(err, storage.ErrOutcomeUnknown) { // not of cmd, which was never proposed
			err = fmt.Errorf("vnode %d was told of level %d and has not answered: %w", r.vnode, l, storage.ErrUnavailable)
		}
		if err != nil {
			return metadata.Result{}, err
		}
	}
	return c.proposeToVnode(ctx, r, cmd, rng)
}

func (c *ControlPlane) proposeToVnode(ctx context.Context, r *vnodeReplica, cmd metadata.Command, rng storage.RangeID) (metadata.Result, error) {
	b, err := metadata.Encode(cmd)
	if err != nil {
		return metadata.Result{}, err
	}
	if b, err = c.propose(ctx, r.shard, b); err != nil {
		return metadata.Result{}, err
	}
	return metadata.DecodeResult(b, rng)
}
