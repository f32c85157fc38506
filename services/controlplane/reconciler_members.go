package controlplane

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/split"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

const (
	// stepPause is how long the loop waits after a step that failed.
	stepPause = 100 * time.Millisecond
	// reconcileInterval is how often the loops run without a trigger.
	reconcileInterval = time.Second
	// maxProbeDelay is the longest backoff between probes for a blocked change.
	maxProbeDelay = 5 * time.Second
	// membersReadInterval is how often a broker makes sure that it is still a member of a group
	// that another one leads.
	membersReadInterval = 30 * time.Second
	// thirdVoterTimeout is how long two voters wait for a third before one of them is demoted.
	thirdVoterTimeout = 30 * time.Second
)

// membershipLoop reconciles all groups after every change, and periodically.
func (rc *Reconciler) membershipLoop(ctx context.Context) {
	rootChanged, done := rc.core.roots.Wait()
	defer done()
	woken, done := rc.groups.wake.Wait()
	defer done()
	t := time.NewTimer(0)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-rc.core.stopped:
			return
		case <-rootChanged:
		case <-woken:
		case <-t.C:
		}
		needsRetry := rc.reconcileGroups(ctx)
		wait := reconcileInterval
		if needsRetry {
			wait = stepPause
		}
		t.Reset(wait)
	}
}

// reconcileGroups reconciles the groups concurrently, and reports whether a quick retry is needed.
func (rc *Reconciler) reconcileGroups(ctx context.Context) (needsRetry bool) {
	if rc.core.boot.Load() == 0 || rc.core.checkRunning() != nil {
		return false
	}
	rc.syncLeaders()
	var retry sync.Map
	var g each.ErrGroup
	g.SetLimit(4)
	for _, r := range rc.core.listReplicas() {
		g.Go(func() error {
			if !rc.reconcileGroup(ctx, r) {
				retry.Store(r.Shard, true)
			}
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return true
	}
	retry.Range(func(any, any) bool { needsRetry = true; return false })
	return needsRetry
}

// syncLeaders refreshes the cached leaders from the Raft library. Its events are late, are not
// repeated, and can be reordered when a replica restarts.
func (rc *Reconciler) syncLeaders() {
	for _, r := range rc.core.listReplicas() {
		if leader, known := rc.core.host.Leader(r.Shard); known && leader != r.Leader {
			rc.core.leaderChanged(r.Shard, leader)
		}
	}
}

// reconcileGroup refreshes the view of a group and, on its leader, applies changes until none is
// left. It returns false if it must be retried.
func (rc *Reconciler) reconcileGroup(ctx context.Context, r raft.LocalReplica) bool {
	for ctx.Err() == nil {
		v, fresh := rc.groups.getView(r.Shard)
		if !fresh || (!rc.core.isLocalReplica(r.Leader) && time.Since(v.read) > membersReadInterval) {
			var ok bool
			if v, ok = rc.readMembers(ctx, r); !ok {
				return r.Leader == 0 // its next leader wakes us
			}
		}
		self, member := v.members.Find(rc.core.id.Broker)
		if !rc.core.isLocalReplica(r.Leader) || !member {
			rc.groups.updateView(r.Shard, func(v *groupView) { v.waits = "" })
			return true
		}
		if v.hadOtherVoters && len(v.members.Voters) == 1 {
			return rc.restartSoleVoter(ctx, r.Shard)
		}
		ch, waits := rc.planStepDown(r.Shard, v), ""
		if ch.Kind == voters.None {
			ch, waits = rc.planChange(ctx, r, self, v)
		}
		rc.groups.updateView(r.Shard, func(v *groupView) { v.waits = waits })
		if ch.Kind == voters.None && r.Shard == raft.RootShard {
			rc.raiseFactor(ctx, v.members)
		}
		if ch.Kind == voters.None {
			if ch = rc.planLeaderBalance(r.Shard, v, waits); ch.Kind == voters.None {
				v, _ = rc.groups.getView(r.Shard)
				return waits == "" || v.pause >= reconcileInterval
			}
		}
		// A change of members applies only to the version that it was planned for, so a stale view
		// or a deposed leader cannot break the planner's guarantees.
		if err := rc.core.host.ChangeMembers(ctx, r.Shard, v.members.Version, ch); err != nil {
			rc.core.log.DebugContext(ctx, "a change of raft members failed",
				"group", raft.GroupName(r.Shard), "change", ch.Kind.String(), "broker", ch.Broker, "err", err)
			rc.groups.updateView(r.Shard, func(v *groupView) {
				v.dirty = true
				v.waits = fmt.Sprintf("a response: %s broker %s", ch.Kind, ch.Broker)
			})
			return false
		}
		rc.core.log.InfoContext(ctx, "raft members changed",
			"group", raft.GroupName(r.Shard), "change", ch.Kind.String(), "broker", ch.Broker)
		if ch.Kind == voters.Transfer {
			return true // the new leader continues
		}
		rc.groups.updateView(r.Shard, func(v *groupView) { v.dirty = true })
	}
	return true
}

// readMembers asks a group for its members.
func (rc *Reconciler) readMembers(ctx context.Context, r raft.LocalReplica) (groupView, bool) {
	var members voters.Members
	err := storage.ErrUnavailable
	if r.Leader != 0 {
		rc.groups.clearDirty(r.Shard)
		members, err = rc.core.host.Membership(ctx, r.Shard)
	}
	var out groupView
	rc.groups.updateView(r.Shard, func(v *groupView) {
		if err != nil {
			v.dirty, v.waits = true, "a quorum of the group"
			if v.unreadableSince.IsZero() {
				v.unreadableSince = time.Now()
			}
		} else {
			if v.changed.IsZero() || members.Version != v.members.Version {
				v.changed = time.Now()
			}
			v.members = members
			v.read = time.Now()
			v.unreadableSince = time.Time{}
			v.hadOtherVoters = v.hadOtherVoters || len(v.members.Voters) > 1
		}
		out = *v
	})
	return out, err == nil
}

// planChange returns the next membership change of a group led here, or what it is waiting for.
// Gossip is only a hint, so the members are probed before a voter changes.
func (rc *Reconciler) planChange(
	ctx context.Context, r raft.LocalReplica, self voters.Replica, v groupView,
) (voters.Change, string) {
	st := rc.core.CachedState()
	s := rc.buildPlanInput(r, self, st)
	s.AwaitThird = time.Since(v.changed) < min(thirdVoterTimeout, rc.core.cfg.ReplaceAfter)
	ch, waits := voters.Plan(v.members, s)
	if ch.Kind == voters.Follow || (ch.Kind == voters.None && waits == "") {
		return ch, waits // no voter is affected
	}
	// The last probes led to no change, and neither the root state nor the leader has changed
	// since. Back off before probing again.
	if v.root == st && time.Since(v.asked) < v.pause && v.since.Before(v.asked) {
		return voters.Change{}, v.waits
	}
	running := rc.probeMembers(ctx, r.Shard, v.members, st)
	s.IsRunning = func(r voters.Replica) bool { return r == self || running[r] }
	responding := 0
	for _, r := range v.members.Voters {
		if s.IsRunning(r) {
			responding++
		}
	}
	if responding <= len(v.members.Voters)/2 { // Raft has a quorum, so the probes are at fault: replace no broker
		s.IsOverdue = func(storage.BrokerID) bool { return false }
	}
	ch, waits = voters.Plan(v.members, s)
	rc.groups.updateView(r.Shard, func(v *groupView) {
		if ch.Kind != voters.None || v.root != st {
			v.pause = 0
		} else {
			backoff := pause.Backoff{First: stepPause, Max: maxProbeDelay}
			v.pause = backoff.After(v.pause)
		}
		v.asked, v.root = time.Now(), st
	})
	return ch, waits
}

// probeMembers probes the other members concurrently, and returns those that are running.
func (rc *Reconciler) probeMembers(
	ctx context.Context, shard uint64, ms voters.Members, st *root.State,
) map[voters.Replica]bool {
	ctx, cancel := context.WithTimeout(ctx, raft.MemberAttempt)
	defer cancel()
	var mu sync.Mutex
	var group each.Group
	running := map[voters.Replica]bool{}
	for _, r := range slices.Concat(ms.Voters, ms.Followers) {
		if r.Broker == rc.core.id.Broker {
			continue
		}
		group.Go(func() {
			if !rc.probeReplica(ctx, shard, r, st) {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			running[r] = true
		})
	}
	group.Wait()
	return running
}

// probeReplica reports whether a replica is running. It must respond with the registered boot,
// because a clone would respond too.
func (rc *Reconciler) probeReplica(ctx context.Context, shard uint64, r voters.Replica, st *root.State) bool {
	b, known := st.Broker(r.Broker)
	if rc.core.deps.Probe == nil {
		return known && b.Ready() && rc.core.deps.Alive(r.Broker)
	}
	boot, err := rc.core.deps.Probe(ctx, r.Broker, shard, r.Number)
	if err != nil {
		rc.core.log.DebugContext(ctx, "Raft replica probe failed",
			"group", raft.GroupName(shard), "broker", r.Broker, "err", err)
		return false
	}
	return known && boot == b.Boot
}

// buildPlanInput returns the planner's input from cached state, before any probe.
func (rc *Reconciler) buildPlanInput(r raft.LocalReplica, self voters.Replica, st *root.State) voters.Observation {
	health := placement.ByID(rc.core.deps.Brokers())
	s := voters.Observation{
		Leader: self, Removed: st.WasRemoved,
		IsRunning: func(o voters.Replica) bool { return rc.isAlive(o.Broker) },
		IsOverdue: func(b storage.BrokerID) bool { return health[b].Absent && health[b].Overdue },
		SpreadBy:  st.Policy.SpreadBy, Key: placement.KeyOfGroup(r.Shard),
	}
	for _, b := range st.Brokers {
		leaving := b.State == root.BrokerDecommissioning
		s.Brokers = append(s.Brokers, voters.Broker{
			ID:         b.ID,
			Since:      b.AdmitTime,
			Leaving:    leaving,
			Free:       leaving && rc.canLeaveGroup(r, b.ID),
			Expected:   b.Boot == 0,
			MinNumber:  b.Generation,
			Settling:   !health[b.ID].Stable(),
			Attributes: b.Attributes,
		})
	}
	return s
}

// canLeaveGroup reports whether a decommissioning broker can leave a group. It leaves a shard once
// that lists no replica on it, and the root group last.
func (rc *Reconciler) canLeaveGroup(r raft.LocalReplica, b storage.BrokerID) bool {
	if r.Vnode >= 0 {
		// A live broker first drops the replicas of deleted topics. An offline one cannot, and the
		// removal of those topics waits until it has left the cluster.
		v := rc.core.cachedVnode(uint32(r.Vnode))
		return !split.NeedsBroker(v, b) && (!rc.isAlive(b) || !split.AwaitsDeletionOn(v, b))
	}
	all, replicas, ring := rc.groups.listMembers(), rc.core.listReplicas(), rc.core.CachedState().Ring
	if ring.Splitting() != nil || len(replicas) <= len(ring.Vnodes) {
		return false // a group may still add it
	}
	for _, r := range replicas {
		ms, known := all[r.Shard]
		if _, isMember := ms.Find(b); !known || (isMember && r.Shard != raft.RootShard) {
			return false
		}
	}
	return true
}

func (rc *Reconciler) isAlive(b storage.BrokerID) bool {
	return b == rc.core.id.Broker || rc.core.deps.Alive(b)
}

// OnReplicaRemoved must be called when a local replica applies its own removal.
func (rc *Reconciler) OnReplicaRemoved(shard, replica uint64) {
	if replica != rc.core.host.Numbers.Replica(shard).ID() {
		return // an older one
	}
	rc.groups.updateView(shard, func(v *groupView) { v.removed = true })
	rc.groups.wake.Fire()
}
