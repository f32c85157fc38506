package controlplane

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Recovery says where a cluster recovery cut the log of a group.
type Recovery = raft.Recovery

// Omitted is the state of a local replica with committed entries that its group lacks, after a
// cluster recovery or because a broker went back in time.
type Omitted struct {
	// Name is unique to the group and the end of its log, and can be part of a file name.
	Name string
	// Exactly one of these is set.
	Root  *root.State
	Vnode *metadata.View
	// Suspects are the voters of the group if one of them went back in time, and otherwise nil.
	Suspects []storage.BrokerID
}

// keepOmitted saves the state of a local replica if its group lacks some of its committed entries.
// The replica may be replaced only if it returns nil (INV-F4, INV-N1).
func (rc *Reconciler) keepOmitted(shard uint64, recoveries []raft.Recovery) error {
	c := rc.core
	omitted, err := rc.checkOmitted(shard, recoveries...)
	isLost := c.host.HasLostHistory(shard)
	if (!omitted && !isLost) || c.deps.KeepOmitted == nil {
		return err
	}
	log, err := c.host.Committed(shard, rc.lastApplied(shard))
	if err != nil {
		return err
	}
	if !c.host.HasApplied(shard, log, c.listReplicas()) {
		return fmt.Errorf("its log is not applied yet: %w", storage.ErrUnavailable)
	}
	state := Omitted{Name: nameOmitted(shard, log)}
	if isLost {
		state.Suspects = brokersOf(log.Voters)
	}
	if shard == raft.RootShard {
		state.Root = c.CachedState()
	} else {
		state.Vnode = c.cachedVnode(uint32(shard - raft.VnodeShard))
	}
	return c.deps.KeepOmitted(state)
}

// checkOmitted reports whether a recovery has left out entries of a local replica.
func (rc *Reconciler) checkOmitted(shard uint64, recoveries ...raft.Recovery) (bool, error) {
	recoveries = slices.DeleteFunc(slices.Clone(recoveries), func(r raft.Recovery) bool { return r.Shard != shard })
	if len(recoveries) == 0 || !rc.core.host.Running(shard) {
		return false, nil
	}
	log, err := rc.core.host.CommittedEnd(shard, rc.lastApplied(shard))
	return err == nil && slices.ContainsFunc(recoveries, func(r raft.Recovery) bool { return r.Omits(log) }), err
}

func (rc *Reconciler) lastApplied(shard uint64) uint64 {
	for _, r := range rc.core.listReplicas() {
		if r.Shard == shard {
			return r.Applied
		}
	}
	return 0
}

// listOwnRecoveries returns the stored recoveries, without those that omit this broker's own log.
// Such a recovery began another history, and a survivor can store it before a different one is
// continued. The members of this history would take it as a reason to leave.
func (rc *Reconciler) listOwnRecoveries() ([]raft.Recovery, error) {
	all, err := rc.core.host.ReadRecoveries()
	return slices.DeleteFunc(all, func(r raft.Recovery) bool {
		omitted, _ := rc.checkOmitted(r.Shard, r) // if in doubt, a survivor must hear of it
		return omitted
	}), err
}

// ErrSuperseded means that this broker has served a history that the cluster has not continued, and
// must restart.
var ErrSuperseded = errors.New("the cluster has continued without some of this broker's metadata")

// ErrOmitted means that a recovery has left out entries of a local replica, and that the recovered
// group has not assigned a successor to it.
var ErrOmitted = errors.New("a cluster recovery has left out this broker's metadata")

// LeaveOmittedHistory saves and replaces the local replicas that have a leader, although a peer's
// recovery has left out their entries. Survivors can have a quorum of such a history, so they would
// never rejoin (INV-F4). It returns nil if there are no such replicas.
//
// Errors: ErrSuperseded and ErrRemoved, after which the control plane is stopped. After ErrOmitted
// and others, the peer must be asked again.
func (rc *Reconciler) LeaveOmittedHistory(ctx context.Context, a Assignment) error {
	if len(a.Recoveries) == 0 {
		return nil
	}
	if a.Removed {
		if self, known := rc.core.CachedState().Broker(rc.core.id.Broker); !known ||
			self.State == root.BrokerDecommissioning {
			rc.stopAsRemoved()
			return ErrRemoved
		}
		// It was declared lost while unreachable, so its next start is refused.
		return rc.stopAsSuperseded(nil)
	}
	if !rc.seeking.CompareAndSwap(false, true) {
		return fmt.Errorf("a replica is rejoining: %w", storage.ErrUnavailable)
	}
	defer rc.seeking.Store(false)
	var pending error
	next := map[uint64]raft.Numbered{}
	for _, r := range rc.core.listReplicas() {
		omitted, err := rc.checkOmitted(r.Shard, a.Recoveries...)
		switch n := a.Numbers[r.Shard]; {
		case !omitted:
		case r.Leader == 0 || n <= rc.core.host.Numbers.Number(r.Shard):
			// Without a leader, the rejoin loop replaces the replica. Without a higher number,
			// there is no successor to start yet.
			err = ErrOmitted
		default:
			// A replica is replaced only once its omitted entries are saved.
			if err = rc.keepOmitted(r.Shard, a.Recoveries); err == nil {
				next[r.Shard] = raft.Numbered{Number: n, Joining: true}
			}
		}
		pending = errors.Join(pending, err)
	}
	if len(next) == 0 {
		return pending
	}
	if err := rc.storeRecoveries(a); err != nil {
		return err
	}
	return rc.stopAsSuperseded(rc.replaceReplicas(ctx, next))
}

// stopAsSuperseded stops the control plane, and returns ErrSuperseded with any other error.
func (rc *Reconciler) stopAsSuperseded(other error) error {
	err := errors.Join(ErrSuperseded, other)
	rc.core.stop(fmt.Errorf("%w: %w", err, storage.ErrUnavailable)) // makes clients retry elsewhere
	return err
}

func nameOmitted(shard uint64, log raft.Committed) string {
	return fmt.Sprintf("%d-%d-%d", shard, log.Term, log.Entry)
}

// keepOmittedSplit saves the topics of a local replica whose vnode is not in the ring. It has some
// only if a recovery has left out its split. It may be deleted only if this returns nil (INV-F4).
func (rc *Reconciler) keepOmittedSplit(ctx context.Context, shard uint64) error {
	c := rc.core
	if c.deps.KeepOmitted == nil || c.host.IsDeleted(shard) || !c.host.HasReplica(shard) {
		return nil
	}
	if recoveries, err := c.host.ReadRecoveries(); err != nil || len(recoveries) == 0 {
		return err
	}
	if err := rc.startReplica(shard); err != nil {
		return err
	}
	r := c.replicaOf(uint32(shard - raft.VnodeShard))
	log, err := c.host.Committed(shard, r.Applied.Load())
	if err != nil || log.Entry == 0 {
		return err
	}
	ctx, cancel := c.host.WithCommandTimeout(ctx)
	defer cancel()
	for !c.host.HasApplied(shard, log, []raft.LocalReplica{{Shard: shard, Applied: r.Applied.Load()}}) {
		if err := pause.For(ctx, stepPause); err != nil {
			return fmt.Errorf("apply the log of group %s: %w", raft.GroupName(shard), err)
		}
	}
	if view := r.view.Load(); view.Initialized() {
		return c.deps.KeepOmitted(Omitted{Name: nameOmitted(shard, log), Vnode: view})
	}
	return nil
}

// storeRecoveries durably stores the recoveries that the peers have reported.
func (rc *Reconciler) storeRecoveries(a Assignment) error {
	if err := rc.core.host.AddRecoveries(a.Recoveries); err != nil {
		return err
	}
	for shard := range a.Numbers {
		rc.groups.updateView(shard, func(v *groupView) { v.knowsRecoveries = true })
	}
	return nil
}

// lacksRecoveries reports whether a replica that has caught up must not complete its join yet. Any
// member can tell a survivor to replace its replica, so each must know the group's recoveries: the
// broker that ran them may be offline or removed by then (INV-F4).
func (rc *Reconciler) lacksRecoveries(shard uint64) bool {
	v, _ := rc.groups.getView(shard)
	_, joining := rc.core.host.Numbers.JoinState(shard)
	return joining && !v.knowsRecoveries && rc.core.deps.Ask != nil && rc.core.host.MayBeRecovered(shard)
}

// awaitRecoveries waits until the rejoin loop has stored the recoveries that a new broker lacks.
func (rc *Reconciler) awaitRecoveries(ctx context.Context) error {
	for _, r := range rc.core.listReplicas() {
		if _, hasOverride := rc.core.host.Numbers.Override(r.Shard); hasOverride {
			continue // markCaughtUp completes its join
		}
		for rc.lacksRecoveries(r.Shard) {
			if err := errors.Join(pause.For(ctx, stepPause), rc.core.checkRunning()); err != nil {
				return fmt.Errorf("ask the other brokers about group %s: %w", raft.GroupName(r.Shard), err)
			}
		}
	}
	return nil
}
