package reconciler

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// ErrRemoved: this broker was removed from the cluster, as somebody has ordered. Its process has nothing left to do.
var ErrRemoved = errors.New("this broker was removed from the cluster")

// Assignment is what other brokers know of this one's part in the groups.
type Assignment struct {
	// Removed: it was removed from the cluster, for ever.
	Removed bool
	// Numbers are those of its present or next replicas by group, as far as the groups have a quorum.
	Numbers map[uint64]uint32
}

// Numbers is what another broker is told that asks for itself. It reads all groups anew; those that don't answer are missing.
func (rc *Reconciler) Numbers(ctx context.Context, b storage.BrokerID) (Assignment, error) {
	if err := rc.node.Err(); err != nil {
		return Assignment{}, fmt.Errorf("tell broker %s its numbers: %w", b, err)
	}
	st := rc.node.CachedState()
	if st.WasRemoved(b) {
		return Assignment{Removed: true}, nil
	}
	rec, known := st.Broker(b)
	out := Assignment{Numbers: map[uint64]uint32{}}
	for shard, ms := range rc.ReadAllMembers(ctx) {
		if known {
			out.Numbers[shard] = ms.Number(b, rec.Generation)
		}
	}
	return out, nil
}

// ReadAllMembers asks all groups for their members, at once. Those without a quorum are missing.
func (rc *Reconciler) ReadAllMembers(ctx context.Context) map[uint64]voters.Members {
	var mu sync.Mutex
	var group sync.WaitGroup
	out := map[uint64]voters.Members{}
	for _, r := range rc.node.Replicas() {
		group.Go(func() {
			m, err := rc.node.Host().Membership(ctx, r.Shard)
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

// Replica answers the leader of a group that asks for this broker's replica: once it has everything that was committed before the question, with the
// boot of this start. Errors: storage.ErrConflict (this broker runs another one), storage.ErrUnavailable.
func (rc *Reconciler) Replica(ctx context.Context, group uint64, number uint32) (storage.Boot, error) {
	if have := rc.node.Host().Numbers.Number(group); have != number {
		return 0, fmt.Errorf("replica %d of group %s was asked for, %d runs here: %w", number, raft.GroupName(group), have, storage.ErrConflict)
	}
	if _, joining := rc.node.Host().Numbers.Came(group); joining {
		return 0, fmt.Errorf("replica %d of group %s has not caught up yet: %w", number, raft.GroupName(group), storage.ErrUnavailable)
	}
	if _, err := rc.node.Read(ctx, group); err != nil {
		return 0, fmt.Errorf("read group %s: %w", raft.GroupName(group), err)
	}
	return rc.node.Boot(), nil
}

// WithRejoin calls f, and beside it looks for replicas of this broker that were taken out of their groups while it was away: f would wait for them in
// vain.
func (rc *Reconciler) WithRejoin(ctx context.Context, f func(ctx context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var beside sync.WaitGroup
	defer beside.Wait()
	defer cancel()
	beside.Go(func() { rc.rejoinLoop(ctx) })
	return f(ctx)
}

// rejoinLoop starts the next replica of this broker in each group that has taken the present one out, until ctx ends. That happens while the broker is
// away for long, and when its vote goes to another one.
func (rc *Reconciler) rejoinLoop(ctx context.Context) {
	woken, done := rc.groups.wake.Wait()
	defer done()
	t := time.NewTicker(reconcileInterval)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-rc.deps.Stopped:
			return
		case <-woken:
		case <-t.C:
		}
		if rc.node.CachedState().WasRemoved(rc.cfg.Self) {
			rc.stopAsRemoved()
			return
		}
		if unheard := rc.listDetachedGroups(); len(unheard) > 0 {
			rc.rejoinGroups(ctx, unheard)
		}
	}
}

func (rc *Reconciler) stopAsRemoved() {
	rc.node.Stop(fmt.Errorf("broker %s: %w: %w", rc.cfg.Self, ErrRemoved, storage.ErrUnavailable)) // whoever still calls it is to go to another one
}

// listDetachedGroups are the groups that seem to do without this broker: its replica has learned that it is out, has not caught up yet, or has heard of no leader for
// a while.
func (rc *Reconciler) listDetachedGroups() (out []uint64) {
	patience := 3 * rc.cfg.ElectionTimeout
	for _, r := range rc.node.Replicas() {
		v, _ := rc.groups.getView(r.Shard)
		_, joining := rc.node.Host().Numbers.Came(r.Shard)
		silent := !v.unreadableSince.IsZero() && time.Since(v.unreadableSince) > patience
		if v.removed || joining || silent || r.Leader == 0 && time.Since(rc.opened) > patience && time.Since(v.since) > patience {
			out = append(out, r.Shard)
		}
	}
	return out
}

// rejoinGroups asks the other brokers for this one's numbers in some groups, and moves on to those that are higher. One call at a time does anything.
func (rc *Reconciler) rejoinGroups(ctx context.Context, groups []uint64) {
	if !rc.seeking.CompareAndSwap(false, true) {
		return
	}
	defer rc.seeking.Store(false)
	next := map[uint64]raft.Numbered{}
	for _, shard := range groups {
		if v, _ := rc.groups.getView(shard); v.removed {
			next[shard] = raft.Numbered{Number: rc.node.Host().Numbers.Number(shard) + 1, Joining: true}
		}
	}
	if rc.deps.Ask != nil && time.Since(rc.askedAt) > rc.askWait {
		told, err := rc.deps.Ask(ctx)
		if err != nil {
			rc.log.DebugContext(ctx, "nobody tells this broker its part in the metadata groups", "err", err)
		}
		if told.Removed {
			rc.stopAsRemoved()
			return
		}
		for _, shard := range groups {
			if n := told.Numbers[shard]; n > rc.node.Host().Numbers.Number(shard) {
				next[shard] = raft.Numbered{Number: n, Joining: true}
			}
		}
		backoff := pause.Backoff{First: reconcileInterval, Most: maxProbeDelay}
		rc.askedAt = time.Now()
		rc.askWait = backoff.After(rc.askWait)
	}
	if err := rc.replaceReplicas(ctx, next); err != nil && ctx.Err() == nil {
		rc.log.WarnContext(ctx, "the next replica of a metadata group is not started; trying again", "err", err)
	}
	if err := rc.markCaughtUp(ctx, groups); err != nil && ctx.Err() == nil {
		rc.log.WarnContext(ctx, "a replica of a metadata group is not complete; trying again", "err", err)
	}
}

// replaceReplicas ends replicas and starts the next ones.
func (rc *Reconciler) replaceReplicas(ctx context.Context, next map[uint64]raft.Numbered) error {
	if len(next) == 0 {
		return nil
	}
	old := map[uint64]voters.Replica{}
	for shard := range next {
		old[shard] = rc.node.Host().Numbers.Replica(shard)
	}
	if err := rc.node.Host().Numbers.Put(next); err != nil { // first: a crash from here on finds replicas that may be made
		return err
	}
	rc.askWait = 0
	ctx, cancel := rc.node.Host().Bounded(ctx)
	defer cancel()
	var g errgroup.Group
	for shard, was := range old {
		g.Go(func() error {
			rc.rejoining.Store(shard, true)
			rc.node.SetLeader(shard, 0)
			rc.groups.updateView(shard, func(v *groupView) { v.removed = false })
			if err := rc.node.Host().Leave(ctx, shard, was); err != nil {
				return err
			}
			rc.log.InfoContext(ctx, "this broker goes on in a metadata group with a new replica", "group", raft.GroupName(shard), "number", next[shard].Number)
			return rc.startReplica(shard)
		})
	}
	return g.Wait()
}

// startReplica starts a replica that is there, or is made by the others.
func (rc *Reconciler) startReplica(shard uint64) error {
	return rc.node.Host().Start(shard, false, false, rc.node.MachineOf(shard))
}

// restartSoleVoter starts this broker's replica of a group anew once it is the only one left that votes. A linearizable read that waited for the other voters when the last
// of them was taken out waits for ever, and while one waits, the library's leader sends heartbeats to voters only: followers that come later would never
// hear of it. A replica that begins again has no such read. Until it has everything, everybody reads on what was shown before. It does not wait for seek, which may be busy for
// long: that exchanges only replicas that were taken out.
func (rc *Reconciler) restartSoleVoter(ctx context.Context, shard uint64) bool {
	rc.rejoining.Store(shard, true)
	rc.node.SetLeader(shard, 0)
	if err := rc.node.Host().Restart(ctx, shard, rc.node.MachineOf(shard)); err != nil {
		if ctx.Err() == nil {
			rc.node.Stop(fmt.Errorf("group %s: %w", raft.GroupName(shard), err)) // without its only voter the group is no more; the next start of the process has it
		}
		return false
	}
	for {
		_, err := rc.node.Read(ctx, shard)
		if err == nil {
			break
		}
		if rc.node.Err() != nil || !raft.Pause(ctx, err) {
			return false
		}
	}
	rc.groups.updateView(shard, func(v *groupView) { v.hadOtherVoters = false })
	rc.rejoining.Delete(shard)
	rc.groups.markDirty(shard)
	return true
}

// markCaughtUp completes replicas that have everything: from here on they may vote, and are never made anew.
func (rc *Reconciler) markCaughtUp(ctx context.Context, groups []uint64) error {
	var mu sync.Mutex
	var group sync.WaitGroup
	complete := map[uint64]raft.Numbered{}
	for _, shard := range groups {
		own, later := rc.node.Host().Numbers.Later(shard)
		if !later || !own.Joining {
			continue
		}
		group.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, raft.MemberAttempt)
			defer cancel()
			if !rc.node.Host().Running(shard) { // a start that was cut off
				if err := rc.startReplica(shard); err != nil {
					return
				}
			}
			if _, err := rc.node.Read(ctx, shard); err != nil {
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
	if err := rc.node.Host().Numbers.Put(complete); err != nil {
		return err
	}
	for _, shard := range slices.Sorted(maps.Keys(complete)) {
		rc.rejoining.Delete(shard)
		rc.groups.markDirty(shard)
	}
	return nil
}

// RefreshSnapshots makes new snapshots of groups whose last one was written while the folder lay elsewhere, as far as it can be done now.
func (rc *Reconciler) RefreshSnapshots(ctx context.Context) {
	for _, r := range rc.node.Replicas() {
		if rc.node.Host().SnapshotAt(r.Shard) == "" {
			continue
		}
		ctx, cancel := context.WithTimeout(ctx, raft.MemberAttempt)
		err := rc.node.Host().KeepSnapshot(ctx, r.Shard)
		cancel()
		if err != nil {
			rc.log.DebugContext(ctx, "a moved folder has an old snapshot", "err", err)
		}
	}
}
