package controlplane

import (
	"slices"

	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// Status is a snapshot of the control plane for status output and readiness.
type Status struct {
	Cluster     storage.ClusterID
	Level       storage.Level // of the cluster
	RingVersion uint64
	RaftAddress string
	Boot        storage.Boot // registered; 0 before
	Vnodes      []VnodeStatus
	// Leaderless counts the shards that are uninitialized or have no reachable leader.
	Leaderless int
	// Ready means that the broker is registered and running, and at least one shard is available.
	Ready bool
	// HasLostHistory means that a shard has lost committed entries that this broker has.
	HasLostHistory bool
	// Full means that the Raft log's disk is down to its reserve, or below.
	Full bool
	// Err is why the control plane has stopped, or nil.
	Err error
}

// VnodeStatus is one vnode as this broker sees it.
type VnodeStatus struct {
	Vnode     uint32
	Local     bool // this broker has a replica
	Leader    bool // this broker leads it
	HasLeader bool
	Applied   uint64 // index of the last applied entry
	Topics    int
	Deleting  int
}

// Status returns the current status without any I/O.
func (c *Core) Status() Status {
	st := c.root.state.Load()
	s := Status{Cluster: st.Cluster, Level: st.Level, RingVersion: st.Ring.Version, RaftAddress: c.host.Address,
		Boot: storage.Boot(c.boot.Load()), Err: c.checkRunning(), Full: c.host.Reserve.IsLow()}
	rt := c.routes.Load()
	for i, r := range rt.vnodes {
		view := r.view.Load()
		if rec := rt.ring.Vnodes[i]; rec.IsSplitTarget() && !view.Initialized() &&
			c.replicaOf(rec.Split.Source).view.Load().OwnsArc(rec.Split.Arc) {
			continue // no topic depends on it yet
		}
		leader := r.leader.Load()
		v := VnodeStatus{
			Vnode:     r.vnode,
			Local:     r.started.Load(),
			Leader:    c.isLocalReplica(leader),
			HasLeader: leader != 0 && !r.stale.Load(),
			Applied:   r.Applied.Load(),
		}
		v.Topics, v.Deleting = view.Len()
		s.Vnodes = append(s.Vnodes, v)
		s.HasLostHistory = s.HasLostHistory || c.host.HasLostHistory(r.shard)
		if !v.HasLeader || (!view.Initialized() && !rt.ring.Vnodes[i].IsSplitTarget()) {
			s.Leaderless++
		}
	}
	s.Ready = s.Boot != 0 && s.Err == nil && s.Leaderless < len(s.Vnodes)
	return s
}

// RaftGroupStatus is one Raft group as this broker sees it.
type RaftGroupStatus struct {
	Group     uint64
	Vnode     int              // -1: root
	Leader    storage.BrokerID // 0: none is known
	Voters    []storage.BrokerID
	NonVoting []storage.BrokerID
	Applied   uint64 // index of the last entry that is applied here
	// Waits is what a pending membership change is waiting for. Only the leader knows it.
	Waits string
}

// RaftGroups returns the cached status of the root group and then of each shard.
func (c *Core) RaftGroups() []RaftGroupStatus {
	var out []RaftGroupStatus
	for _, r := range c.listReplicas() {
		members, waits := c.Reconciler.CachedMembers(r.Shard)
		g := RaftGroupStatus{Group: r.Shard, Vnode: r.Vnode, Applied: r.Applied, Waits: waits}
		g.Leader, _ = c.brokerOf(r.Leader)
		g.Voters, g.NonVoting = brokersOf(members.Voters), brokersOf(members.Followers)
		out = append(out, g)
	}
	return out
}

func brokersOf(replicas []voters.Replica) (out []storage.BrokerID) {
	for _, r := range replicas {
		out = append(out, r.Broker)
	}
	slices.Sort(out)
	return out
}
