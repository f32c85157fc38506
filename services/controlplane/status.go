package controlplane

import (
	"slices"

	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// Status is a picture of the control plane for people and readiness.
type Status struct {
	Cluster     storage.ClusterID
	Level       storage.Level // of the cluster
	RingVersion uint64
	RaftAddress string
	Boot        storage.Boot // registered; 0 before
	Vnodes      []VnodeStatus
	// Leaderless counts the vnodes that have no leader that this broker reaches, or have never had a state.
	Leaderless int
	// Ready: registered, nothing has stopped, and some vnode serves.
	Ready bool
	// Full: the disk of the Raft log has no space but what is kept for it, or not even that.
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

// Status reads memory only.
func (c *Core) Status() Status {
	st := c.root.state.Load()
	s := Status{Cluster: st.Cluster, Level: st.Level, RingVersion: st.Ring.Version, RaftAddress: c.host.Address,
		Boot: storage.Boot(c.boot.Load()), Err: c.checkRunning(), Full: c.host.Room.Short()}
	for _, r := range c.routes.Load().vnodes {
		leader := r.leader.Load()
		v := VnodeStatus{Vnode: r.vnode, Local: r.started.Load(), Leader: c.isLocalReplica(leader), HasLeader: leader != 0 && !r.stale.Load(),
			Applied: r.Applied.Load()}
		view := r.view.Load()
		v.Topics, v.Deleting = view.Len()
		s.Vnodes = append(s.Vnodes, v)
		if !v.HasLeader || !view.Initialized() {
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
	// Waits is what the next change of its members waits for, where this broker leads it and one is due.
	Waits string
}

// RaftGroups are root's group and then those of the vnodes, from memory.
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
