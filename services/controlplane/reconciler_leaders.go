package controlplane

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// HandOver transfers all of this broker's leaderships to other live voters, and waits for that or
// for ctx. Before a shutdown, it saves an election. It skips groups without another voter.
func (rc *Reconciler) HandOver(ctx context.Context) error {
	ctx, cancel := rc.core.host.WithCommandTimeout(ctx)
	defer cancel()
	woken, done := rc.groups.wake.Wait()
	defer done()
	t := time.NewTicker(rc.core.cfg.ElectionTimeout)
	defer t.Stop()
	anyBroker := func(root.Broker) bool { return true }
	for {
		left := 0
		for _, r := range rc.core.listReplicas() {
			if rc.core.isLocalReplica(r.Leader) && rc.transferLeadership(ctx, r.Shard, anyBroker) {
				left++
			}
		}
		if left == 0 {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("hand over: %d groups are still led here: %w", left, ctx.Err())
		case <-rc.core.closed:
			return fmt.Errorf("hand over: %w", storage.ErrClosed)
		case <-woken:
		case <-t.C:
		}
	}
}

// transferLeadership requests the transfer of one group to a live voter that isEligible accepts. It
// returns false if there is no candidate.
func (rc *Reconciler) transferLeadership(ctx context.Context, shard uint64, isEligible func(root.Broker) bool) bool {
	v, fresh := rc.groups.getView(shard)
	if !fresh {
		var err error
		if v.members, err = rc.core.host.Membership(ctx, shard); err != nil {
			return true
		}
	}
	// Prefer the longest-running voter. Peers may not have reconnected to a restarted one yet.
	var to voters.Replica
	var since storage.Time
	st := rc.core.CachedState()
	for _, r := range v.members.Voters {
		b, known := st.Broker(r.Broker)
		isCandidate := known && r.Broker != rc.core.id.Broker && rc.isAlive(r.Broker) && b.State != root.BrokerDraining
		if isCandidate && isEligible(b) && (to.Broker == 0 || b.RegisterTime < since) {
			to, since = r, b.RegisterTime
		}
	}
	if to.Broker == 0 {
		return false
	}
	if err := rc.core.host.ChangeMembers(ctx, shard, 0, voters.Change{
		Kind: voters.Transfer, Replica: to,
	}); err != nil {
		rc.core.log.DebugContext(ctx, "failed to transfer Raft leadership", "group", raft.GroupName(shard), "err", err)
	}
	return true
}

// planStepDown transfers the leadership of a group away from this broker while
// it is impaired. Raft may still work where the coordinator's calls do not.
func (rc *Reconciler) planStepDown(shard uint64, v groupView) voters.Change {
	// A pending transfer blocks proposals, so leave time between attempts.
	if rc.canLead(rc.core.id.Broker) || time.Since(v.since) < 2*rc.core.cfg.ElectionTimeout {
		return voters.Change{}
	}
	st := rc.core.CachedState()
	to, ok := PreferredLeader(shard, v.members, st, rc.canLead)
	if !ok {
		// With no working outbound calls, all others look impaired. Raft may reach only some,
		// so they are tried in turn.
		others := slices.DeleteFunc(slices.Clone(v.members.Voters), func(r voters.Replica) bool {
			_, eligible := PreferredLeader(shard, voters.Members{Voters: []voters.Replica{r}}, st, rc.isAlive)
			return !eligible || r.Broker == rc.core.id.Broker
		})
		if len(others) == 0 {
			return voters.Change{}
		}
		to = others[(shard+v.stepDowns)%uint64(len(others))]
	}
	rc.groups.updateView(shard, func(v *groupView) { v.since, v.stepDowns = time.Now(), v.stepDowns+1 })
	return voters.Change{Kind: voters.Transfer, Replica: to}
}

func (rc *Reconciler) canLead(b storage.BrokerID) bool {
	return rc.isAlive(b) && (rc.core.deps.Impaired == nil || !rc.core.deps.Impaired(b))
}

// planLeaderBalance moves the leadership of a stable group to its preferred voter. If this leader
// sees less than a majority of the voters, its RPCs must be broken, so it offers the leadership to
// the other voters in turn.
func (rc *Reconciler) planLeaderBalance(shard uint64, v groupView, waits string) voters.Change {
	seen := 0
	for _, r := range v.members.Voters {
		if rc.isAlive(r.Broker) {
			seen++
		}
	}
	lacksMajority := seen <= len(v.members.Voters)/2
	if (waits != "" && !lacksMajority) || time.Since(v.since) < rc.core.cfg.BalanceAfter {
		return voters.Change{}
	}
	to, ok := PreferredLeader(shard, v.members, rc.core.CachedState(), rc.canLead)
	if lacksMajority {
		others := slices.DeleteFunc(slices.Clone(v.members.Voters), func(r voters.Replica) bool {
			return r.Broker == rc.core.id.Broker
		})
		if ok = len(others) > 0; ok {
			to = others[int(time.Since(rc.opened)/rc.core.cfg.BalanceAfter)%len(others)]
		}
	}
	if !ok || to.Broker == rc.core.id.Broker {
		return voters.Change{}
	}
	rc.groups.updateView(shard, func(v *groupView) { v.since = time.Now() }) // limits the rate of attempts
	return voters.Change{Kind: voters.Transfer, Replica: to}
}

// PreferredLeader returns the live, active voter that should lead a group. All brokers compute the
// same result, which spreads leadership over the voters.
func PreferredLeader(
	group uint64, ms voters.Members, st *root.State, alive func(storage.BrokerID) bool,
) (best voters.Replica, ok bool) {
	for _, r := range ms.Voters {
		b, known := st.Broker(r.Broker)
		isCandidate := known && b.State == root.BrokerActive && b.Ready() && alive(r.Broker)
		if isCandidate && (!ok || voters.Weight(group, r.Broker) > voters.Weight(group, best.Broker)) {
			best, ok = r, true
		}
	}
	return best, ok
}
