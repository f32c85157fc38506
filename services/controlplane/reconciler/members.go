package reconciler

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

const (
	// stepPause is how long the loop waits after a step that failed.
	stepPause = 100 * time.Millisecond
	// lookEvery is how often it looks without being woken.
	lookEvery = time.Second
	// askPause is how long what a change waits for is left alone at most.
	askPause = 5 * time.Second
	// readEvery is how often a broker makes sure that it is still a member of a group that another one leads.
	readEvery = 30 * time.Second
	// thirdVoterTimeout is how long two voters wait for a third before one of
	// them gives up its vote.
	thirdVoterTimeout = 30 * time.Second
)

// keepMembers is the membership loop: for each group that this broker leads it makes one change after the other until all is as it
// should be. It is level-triggered: every look begins from what is recorded and seen.
func (rc *Reconciler) keepMembers(ctx context.Context) error {
	rootChanged, done := rc.deps.RootChanged.Wait()
	defer done()
	woken, done := rc.groups.wake.Wait()
	defer done()
	t := time.NewTimer(0)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-rc.deps.Stopped:
			return nil
		case <-rootChanged:
		case <-woken:
		case <-t.C:
		}
		again := rc.lookAtGroups(ctx)
		wait := lookEvery
		if again {
			wait = stepPause
		}
		t.Reset(wait)
	}
}

// lookAtGroups makes the next step of each group, several groups at a time. True: something is to be tried again soon.
func (rc *Reconciler) lookAtGroups(ctx context.Context) (again bool) {
	if rc.node.Boot() == 0 || rc.node.Err() != nil {
		return false
	}
	rc.syncLeaders()
	rc.RefreshSnapshots(ctx)
	var retry sync.Map
	var g errgroup.Group
	g.SetLimit(4)
	for _, r := range rc.node.Replicas() {
		g.Go(func() error {
			if !rc.lookAtGroup(ctx, r) {
				retry.Store(r.Shard, true)
			}
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return true
	}
	retry.Range(func(any, any) bool { again = true; return false })
	return again
}

// syncLeaders takes over what the library knows of leaders and this broker does not. Its events come late, in any order where a replica begins anew, and once.
func (rc *Reconciler) syncLeaders() {
	for _, r := range rc.node.Replicas() {
		if leader, known := rc.node.Host().Leader(r.Shard); known && leader != r.Leader {
			rc.node.SetLeader(r.Shard, leader)
		}
	}
}

// lookAtGroup brings what is known of a group up to date and, where this broker leads it, makes steps until there is none left.
// False: it did not get that far.
func (rc *Reconciler) lookAtGroup(ctx context.Context, r raft.LocalReplica) bool {
	for ctx.Err() == nil {
		v, fresh := rc.groups.view(r.Shard)
		if !fresh || !rc.own(r.Leader) && time.Since(v.read) > readEvery {
			var ok bool
			if v, ok = rc.readMembers(ctx, r); !ok {
				return r.Leader == 0 // its next leader wakes us
			}
		}
		self, member := v.members.Find(rc.cfg.Self)
		if !rc.own(r.Leader) || !member {
			rc.groups.update(r.Shard, func(v *groupView) { v.waits = "" })
			return true
		}
		if v.shared && len(v.members.Voters) == 1 {
			return rc.renew(ctx, r.Shard)
		}
		ch, waits := rc.planStepDown(r.Shard, v), ""
		if ch.Kind == voters.None {
			ch, waits = rc.next(ctx, r, self, v)
		}
		rc.groups.update(r.Shard, func(v *groupView) { v.waits = waits })
		if ch.Kind == voters.None {
			if ch = rc.balance(r.Shard, v, waits); ch.Kind == voters.None {
				v, _ = rc.groups.view(r.Shard)
				return waits == "" || v.pause >= lookEvery
			}
		}
		if err := rc.node.Host().ChangeMembers(ctx, r.Shard, v.members.Version, ch); err != nil {
			rc.log.DebugContext(ctx, "a change of raft members failed", "group", raft.GroupName(r.Shard), "change", ch.Kind.String(), "broker", ch.Broker, "err", err)
			rc.groups.update(r.Shard, func(v *groupView) {
				v.dirty = true
				v.waits = fmt.Sprintf("an answer: %s broker %s", ch.Kind, ch.Broker)
			})
			return false
		}
		rc.log.InfoContext(ctx, "raft members changed", "group", raft.GroupName(r.Shard), "change", ch.Kind.String(), "broker", ch.Broker)
		if ch.Kind == voters.Transfer {
			return true // the new leader goes on
		}
		rc.groups.update(r.Shard, func(v *groupView) { v.dirty = true })
	}
	return true
}

// readMembers asks a group for its members.
func (rc *Reconciler) readMembers(ctx context.Context, r raft.LocalReplica) (groupView, bool) {
	var members voters.Members
	err := storage.ErrUnavailable
	if r.Leader != 0 {
		rc.groups.asking(r.Shard)
		members, err = rc.node.Host().Membership(ctx, r.Shard)
	}
	var out groupView
	rc.groups.update(r.Shard, func(v *groupView) {
		if err != nil {
			v.dirty, v.waits = true, "a quorum of the group"
			if v.silent.IsZero() {
				v.silent = time.Now()
			}
		} else {
			if v.changed.IsZero() || members.Version != v.members.Version {
				v.changed = time.Now()
			}
			v.members, v.read, v.silent = members, time.Now(), time.Time{}
			v.shared = v.shared || len(v.members.Voters) > 1
		}
		out = *v
	})
	return out, err == nil
}

// next is the next change of a group that this broker leads. Whoever matters for it is asked by name first: what membership says is advice.
func (rc *Reconciler) next(ctx context.Context, r raft.LocalReplica, self voters.Replica, v groupView) (voters.Change, string) {
	st := rc.node.CachedState()
	s := rc.sight(r, self, st)
	s.AwaitThird = time.Since(v.changed) < min(thirdVoterTimeout, rc.cfg.ReplaceAfter)
	ch, waits := voters.Plan(v.members, s)
	if ch.Kind == voters.Follow || ch.Kind == voters.None && waits == "" {
		return ch, waits // it changes no vote
	}
	if v.root == st && time.Since(v.asked) < v.pause && v.since.Before(v.asked) {
		return voters.Change{}, v.waits
	}
	running := rc.ask(ctx, r.Shard, v.members, st)
	s.Runs = func(r voters.Replica) bool { return r == self || running[r] }
	answers := 0
	for _, r := range v.members.Voters {
		if s.Runs(r) {
			answers++
		}
	}
	if answers <= len(v.members.Voters)/2 { // Raft reaches more of them than this broker's calls do: it must take none for gone
		s.Late = func(storage.BrokerID) bool { return false }
	}
	ch, waits = voters.Plan(v.members, s)
	rc.groups.update(r.Shard, func(v *groupView) {
		if ch.Kind != voters.None || v.root != st {
			v.pause = 0
		} else {
			backoff := pause.Backoff{First: stepPause, Most: askPause}
			v.pause = backoff.After(v.pause)
		}
		v.asked, v.root = time.Now(), st
	})
	return ch, waits
}

// ask asks all members of a group for their replicas, at once.
func (rc *Reconciler) ask(ctx context.Context, shard uint64, ms voters.Members, st *root.State) map[voters.Replica]bool {
	ctx, cancel := context.WithTimeout(ctx, raft.MemberAttempt)
	defer cancel()
	var mu sync.Mutex
	var group sync.WaitGroup
	running := map[voters.Replica]bool{}
	for _, r := range slices.Concat(ms.Voters, ms.Followers) {
		if r.Broker == rc.cfg.Self {
			continue
		}
		group.Go(func() {
			if !rc.runs(ctx, shard, r, st) {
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

// runs asks a broker for one replica. Only an answer under the boot that is registered counts: a copy of its disk answers, too.
func (rc *Reconciler) runs(ctx context.Context, shard uint64, r voters.Replica, st *root.State) bool {
	b, known := st.Broker(r.Broker)
	if rc.deps.Probe == nil {
		return known && b.Ready() && rc.deps.Alive(r.Broker)
	}
	boot, err := rc.deps.Probe(ctx, r.Broker, shard, r.Number)
	if err != nil {
		rc.log.DebugContext(ctx, "a replica does not answer", "group", raft.GroupName(shard), "broker", r.Broker, "err", err)
		return false
	}
	if boot == 0 { // it runs a build that can only say who it is
		return known && b.Ready() && b.AdvertisedLevel < root.LevelNumbers
	}
	return known && boot == b.Boot
}

// sight is what this broker sees of a group that it leads, before anybody is asked.
func (rc *Reconciler) sight(r raft.LocalReplica, self voters.Replica, st *root.State) voters.Sight {
	s := voters.Sight{
		Leader: self, Removed: st.WasRemoved, Numbered: st.Level >= root.LevelNumbers,
		Runs: func(o voters.Replica) bool { return rc.alive(o.Broker) },
		Late: func(b storage.BrokerID) bool { return rc.absent(b) >= rc.cfg.ReplaceAfter },
		Choose: func(candidates []voters.Candidate, n int) []storage.BrokerID {
			return rc.deps.ChooseVoters(r.Shard, candidates, n)
		},
	}
	for _, b := range st.Brokers {
		leaving := b.State == root.BrokerDecommissioning
		s.Brokers = append(s.Brokers, voters.Broker{
			ID: b.ID, Since: b.AdmitTime, Leaving: leaving, Free: leaving && rc.free(r, b.ID), Expected: b.Boot == 0,
			Least: b.Generation, Fixed: b.AdvertisedLevel < root.LevelNumbers, Attributes: b.Attributes,
		})
	}
	return s
}

// free reports whether a broker that leaves needs a group no more: a vnode names nothing on it; it is in no other group than root.
func (rc *Reconciler) free(r raft.LocalReplica, b storage.BrokerID) bool {
	if r.Vnode >= 0 {
		view := rc.node.CachedVnode(uint32(r.Vnode))
		return !names(view.Topics, b) && !names(view.Deleting, b)
	}
	all := rc.groups.all()
	if len(all) < len(rc.node.Replicas()) {
		return false // not all members are known yet
	}
	for shard, ms := range all {
		if _, there := ms.Find(b); there && shard != raft.RootShard {
			return false
		}
	}
	return true
}

func names(topics iter.Seq[*metadata.Topic], b storage.BrokerID) bool {
	for t := range topics {
		if open, closed := t.CountReplicasOn(b); open+closed > 0 {
			return true
		}
	}
	return false
}

// absent is for how long this process has missed a broker: after a start of the whole cluster nobody is late yet, however long it
// was down.
func (rc *Reconciler) absent(b storage.BrokerID) time.Duration {
	if b == rc.cfg.Self {
		return 0
	}
	return min(rc.deps.Absent(b), time.Since(rc.opened))
}

func (rc *Reconciler) alive(b storage.BrokerID) bool { return b == rc.cfg.Self || rc.deps.Alive(b) }

// OnReplicaRemoved is told when a replica of this broker applies its own removal.
func (rc *Reconciler) OnReplicaRemoved(shard, replica uint64) {
	if replica != rc.node.Host().Numbers.Replica(shard).ID() {
		return // an older one
	}
	rc.groups.update(shard, func(v *groupView) { v.out = true })
	rc.groups.wake.Fire()
}
