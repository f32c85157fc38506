package controlplane

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// ErrRemoved means that this broker was decommissioned and removed, so its process can exit.
var ErrRemoved = errors.New("this broker was removed from the cluster")

// Assignment is a broker's role in the Raft groups, according to its peers.
type Assignment struct {
	// Removed is set if the broker was permanently removed from the cluster.
	Removed bool
	// Decommissioned is set if that ended a decommission, so none of its replicas is needed.
	Decommissioned bool
	// Numbers holds its current or next replica number in each group that has a quorum.
	Numbers map[uint64]uint32
	// Recoveries are those that the peers know of. They include all of the groups in Numbers.
	Recoveries []Recovery
}

// Numbers reads the assignment of another broker. It omits the groups without a quorum, and those
// that this broker is still joining, because it may not know their recoveries yet.
func (rc *Reconciler) Numbers(ctx context.Context, b storage.BrokerID) (Assignment, error) {
	if err := rc.core.checkRunning(); err != nil {
		return Assignment{}, fmt.Errorf("read the replica numbers of broker %s: %w", b, err)
	}
	st := rc.core.CachedState()
	if st.WasRemoved(b) {
		recoveries, err := rc.core.host.ReadRecoveries()
		return Assignment{Removed: true, Decommissioned: !st.WasDeclaredLost(b), Recoveries: recoveries}, err
	}
	rec, known := st.Broker(b)
	numbers := map[uint64]uint32{}
	for shard, ms := range rc.ReadAllMembers(ctx) {
		if _, joining := rc.core.host.Numbers.JoinState(shard); known && !joining {
			numbers[shard] = ms.Number(b, rec.Generation)
		}
	}
	recoveries, err := rc.listOwnRecoveries() // last, because a join may have just completed
	if err != nil {
		return Assignment{}, err
	}
	return Assignment{Numbers: numbers, Recoveries: recoveries}, nil
}

// ReadAllMembers reads the members of all groups concurrently. Groups without a quorum are omitted.
func (rc *Reconciler) ReadAllMembers(ctx context.Context) map[uint64]voters.Members {
	var mu sync.Mutex
	var group each.Group
	out := map[uint64]voters.Members{}
	for _, r := range rc.core.listReplicas() {
		group.Go(func() {
			m, err := rc.core.host.Membership(ctx, r.Shard)
			if err != nil {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			out[r.Shard] = m
		})
	}
	group.Wait()
	return out
}

// Replica handles a leader's probe. It returns this broker's boot once the local replica has
// applied everything committed before the call. Errors: storage.ErrConflict (the replica number
// differs), storage.ErrUnavailable.
func (rc *Reconciler) Replica(ctx context.Context, group uint64, number uint32) (storage.Boot, error) {
	if have := rc.core.host.Numbers.Number(group); have != number {
		return 0, fmt.Errorf("expected replica %d of group %s, but replica %d is running here: %w",
			number, raft.GroupName(group), have, storage.ErrConflict)
	}
	if _, joining := rc.core.host.Numbers.JoinState(group); joining {
		return 0, fmt.Errorf("replica %d of group %s has not caught up yet: %w",
			number, raft.GroupName(group), storage.ErrUnavailable)
	}
	if _, err := rc.core.read(ctx, group); err != nil {
		return 0, fmt.Errorf("read group %s: %w", raft.GroupName(group), err)
	}
	return storage.Boot(rc.core.boot.Load()), nil
}

// WithRejoin runs the rejoin loop while f runs. Otherwise f could wait forever for a replica that
// was removed while this broker was offline.
func (rc *Reconciler) WithRejoin(ctx context.Context, f func(ctx context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var background each.Group
	defer background.Wait()
	defer cancel()
	background.Go(func() { rc.rejoinLoop(ctx) })
	return f(ctx)
}

// rejoinLoop replaces local replicas that their groups have removed, until ctx is done. That
// happens after a long outage, and when a voter is demoted.
func (rc *Reconciler) rejoinLoop(ctx context.Context) {
	woken, done := rc.groups.wake.Wait()
	defer done()
	t := time.NewTicker(reconcileInterval)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-rc.core.stopped:
			return
		case <-woken:
		case <-t.C:
		}
		if rc.core.CachedState().WasRemoved(rc.core.id.Broker) {
			rc.stopAsRemoved()
			return
		}
		rc.rejoinGroups(ctx, rc.listDetachedGroups())
	}
}

func (rc *Reconciler) stopAsRemoved() {
	// Makes clients retry elsewhere.
	rc.core.stop(fmt.Errorf("broker %s: %w: %w", rc.core.id.Broker, ErrRemoved, storage.ErrUnavailable))
}

// listDetachedGroups returns the groups whose local replica was removed, has a lost history, has
// not caught up, or has long had no leader.
func (rc *Reconciler) listDetachedGroups() (out []uint64) {
	timeout := 3 * rc.core.cfg.ElectionTimeout
	for _, r := range rc.core.listReplicas() {
		v, _ := rc.groups.getView(r.Shard)
		_, joining := rc.core.host.Numbers.JoinState(r.Shard)
		// A replica that was removed while its broker was offline may never learn of that. It only
		// notices that the group no longer responds.
		isUnreadable := !v.unreadableSince.IsZero() && time.Since(v.unreadableSince) > timeout
		isLeaderless := r.Leader == 0 && time.Since(rc.opened) > timeout && time.Since(v.since) > timeout
		mustLeave := v.removed || rc.core.host.HasLostHistory(r.Shard)
		if mustLeave || joining || isUnreadable || isLeaderless {
			out = append(out, r.Shard)
		}
	}
	return out
}

// rejoinGroups asks the peers for this broker's replica numbers, and replaces outdated replicas. A
// concurrent call does nothing.
func (rc *Reconciler) rejoinGroups(ctx context.Context, groups []uint64) {
	if !rc.seeking.CompareAndSwap(false, true) {
		return
	}
	defer rc.seeking.Store(false)
	if len(groups) == 0 {
		rc.askWait = 0
		return
	}
	next, superseded := map[uint64]raft.Numbered{}, false
	// A removed Raft ID can never return, so a replica that knows of its removal takes the next
	// number. The peers' response below can raise that number.
	for _, shard := range groups {
		if v, _ := rc.groups.getView(shard); v.removed {
			next[shard] = raft.Numbered{Number: rc.core.host.Numbers.Number(shard) + 1, Joining: true}
		}
	}
	if rc.core.deps.Ask != nil && time.Since(rc.askedAt) > rc.askWait {
		// The first attempts wait briefly for a hung peer, and later ones allow for a slow link.
		assignment, err := rc.core.deps.Ask(ctx, max(reconcileInterval, 2*rc.askWait))
		if err != nil {
			rc.core.log.DebugContext(ctx, "failed to fetch this broker's Raft replica numbers", "err", err)
		}
		if assignment.Removed {
			rc.stopAsRemoved()
			return
		}
		if err := rc.storeRecoveries(assignment); err != nil {
			rc.core.log.WarnContext(ctx, "failed to store the list of cluster recoveries; will retry", "err", err)
			assignment.Numbers = nil // keepOmittedSplit needs the list once the root replica is replaced
		}
		for _, shard := range groups {
			n := assignment.Numbers[shard]
			// Only a higher number proves that the local replica is obsolete. A group that is
			// missing from the response has the number 0, so silence replaces nothing.
			if n <= rc.core.host.Numbers.Number(shard) {
				continue
			}
			// The replica may hold the last copy of entries that a recovery has left out. They are
			// saved before the replica is deleted (INV-F4).
			if err := rc.keepOmitted(shard, assignment.Recoveries); err != nil {
				rc.core.log.WarnContext(ctx, "failed to save metadata that the cluster lacks; will retry",
					"group", raft.GroupName(shard), "err", err)
				continue
			}
			next[shard] = raft.Numbered{Number: n, Joining: true}
			omitted, _ := rc.checkOmitted(shard, assignment.Recoveries...)
			omitted = omitted || rc.core.host.HasLostHistory(shard)
			superseded = superseded || (omitted && rc.core.registered.Load())
		}
		backoff := pause.Backoff{First: reconcileInterval, Max: maxProbeDelay}
		rc.askedAt = time.Now()
		rc.askWait = backoff.After(rc.askWait)
	}
	if err := rc.replaceReplicas(ctx, next); err != nil && ctx.Err() == nil {
		rc.core.log.WarnContext(ctx, "failed to start a new Raft replica; will retry", "err", err)
	}
	if superseded {
		// This process has served the omitted history, so it must restart.
		_ = rc.stopAsSuperseded(nil) // Run returns it
		return
	}
	if err := rc.markCaughtUp(ctx, groups); err != nil && ctx.Err() == nil {
		rc.core.log.WarnContext(ctx, "failed to mark a Raft replica as caught up; will retry", "err", err)
	}
}

// replaceReplicas stops the old replicas and starts their successors.
func (rc *Reconciler) replaceReplicas(ctx context.Context, next map[uint64]raft.Numbered) error {
	if len(next) == 0 {
		return nil
	}
	old := map[uint64]voters.Replica{}
	for shard := range next {
		old[shard] = rc.core.host.Numbers.Replica(shard)
	}
	// The new numbers become durable first. After a crash, the next start then knows that it may
	// create these replicas empty.
	if err := rc.core.host.Numbers.Put(next); err != nil {
		return err
	}
	rc.askWait = 0
	ctx, cancel := rc.core.host.WithCommandTimeout(ctx)
	defer cancel()
	var g each.ErrGroup
	for shard, was := range old {
		g.Go(func() error {
			rc.rejoining.Store(shard, true)
			rc.core.leaderChanged(shard, 0)
			rc.groups.updateView(shard, func(v *groupView) { v.removed = false })
			if err := rc.core.host.Leave(ctx, shard, was); err != nil {
				return err
			}
			rc.core.log.InfoContext(ctx, "rejoining a metadata group with a new replica",
				"group", raft.GroupName(shard), "number", next[shard].Number)
			return rc.startReplica(shard)
		})
	}
	return g.Wait()
}

// startReplica starts an existing replica, or an empty one that the leader will fill.
func (rc *Reconciler) startReplica(shard uint64) error {
	return rc.core.host.Start(shard, false, false, rc.core.machineOf(shard))
}

// restartSoleVoter restarts the local replica once it has become the only voter. A linearizable
// read that was pending when the last other voter left never completes, and meanwhile the library
// sends heartbeats only to voters, so new followers would never hear from the leader. A restart
// drops that read. Cached reads keep the old state until the replica has caught up. This need not
// wait for rejoinGroups, which touches only removed replicas.
func (rc *Reconciler) restartSoleVoter(ctx context.Context, shard uint64) bool {
	rc.rejoining.Store(shard, true)
	rc.core.leaderChanged(shard, 0)
	if err := rc.core.host.Restart(ctx, shard, rc.core.machineOf(shard)); err != nil {
		if ctx.Err() == nil && !rc.core.host.IsDeleted(shard) {
			// Only a process restart can bring the group back.
			rc.core.stop(fmt.Errorf("group %s: %w", raft.GroupName(shard), err))
		}
		return false
	}
	for {
		_, err := rc.core.read(ctx, shard)
		if err == nil {
			break
		}
		if rc.core.checkRunning() != nil || rc.core.host.IsDeleted(shard) || !raft.Pause(ctx, err) {
			return false
		}
	}
	rc.groups.updateView(shard, func(v *groupView) { v.hadOtherVoters = false })
	rc.rejoining.Delete(shard)
	rc.groups.markDirty(shard)
	return true
}

// markCaughtUp durably marks the new replicas that have caught up. They may then vote, and are
// never recreated empty.
func (rc *Reconciler) markCaughtUp(ctx context.Context, groups []uint64) error {
	var mu sync.Mutex
	var group each.Group
	complete := map[uint64]raft.Numbered{}
	for _, shard := range groups {
		own, hasOverride := rc.core.host.Numbers.Override(shard)
		if !hasOverride || !own.Joining {
			continue
		}
		group.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, raft.MemberAttempt)
			defer cancel()
			if !rc.core.host.Running(shard) { // its start was interrupted
				if err := rc.startReplica(shard); err != nil {
					return
				}
			}
			if _, err := rc.core.read(ctx, shard); err != nil || rc.lacksRecoveries(shard) {
				return // tried again, as long as it is joining
			}
			mu.Lock()
			defer mu.Unlock()
			complete[shard] = raft.Numbered{Number: own.Number}
		})
	}
	group.Wait()
	if len(complete) == 0 {
		return nil
	}
	if err := rc.core.host.Numbers.Put(complete); err != nil {
		return err
	}
	for _, shard := range slices.Sorted(maps.Keys(complete)) {
		rc.rejoining.Delete(shard)
		rc.groups.markDirty(shard)
	}
	return nil
}
