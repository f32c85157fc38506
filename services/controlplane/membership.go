package controlplane

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

// groups is what the membership loop knows of the groups. Its lock is never held over I/O.
type groups struct {
	wake watch.Signal

	mu    sync.Mutex
	known map[uint64]*groupView
}

type groupView struct {
	dirty   bool // members must be asked for
	members voters.Members
	waits   string
	since   time.Time // of the last change of members or leader
	changed time.Time // when the present members were first seen
	read    time.Time // when the members were asked for last
	silent  time.Time // since when nobody tells them; zero: they are known
	out     bool      // this broker's replica was taken out
	shared  bool      // others have voted, too, since this broker's replica began to run

	// What a change waits for is looked at again after a pause that grows, or when root has changed.
	asked time.Time
	pause time.Duration
	root  *root.State
}

// changed notes that a group may have other members or another leader.
func (g *groups) changed(shard uint64) {
	g.mu.Lock()
	v := g.at(shard)
	v.dirty, v.since = true, time.Now()
	g.mu.Unlock()
	g.wake.Fire()
}

// at is the view of a group, made where there was none. The caller holds the lock.
func (g *groups) at(shard uint64) *groupView {
	if g.known == nil {
		g.known = map[uint64]*groupView{}
	}
	if g.known[shard] == nil {
		g.known[shard] = &groupView{}
	}
	return g.known[shard]
}

// view is what is known of a group; false: its members must be asked for first.
func (g *groups) view(shard uint64) (groupView, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	v := g.known[shard]
	if v == nil {
		return groupView{}, false
	}
	return *v, !v.dirty
}

// asking notes that the members are about to be asked for: a change from here on makes them dirty again.
func (g *groups) asking(shard uint64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.at(shard).dirty = false
}

func (g *groups) update(shard uint64, f func(*groupView)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	f(g.at(shard))
}

// all are the members of all groups, as far as they are known.
func (g *groups) all() map[uint64]voters.Members {
	g.mu.Lock()
	defer g.mu.Unlock()
	out := map[uint64]voters.Members{}
	for shard, v := range g.known {
		out[shard] = v.members
	}
	return out
}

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
func (c *ControlPlane) keepMembers(ctx context.Context) error {
	rootChanged, done := c.roots.Wait()
	defer done()
	woken, done := c.groups.wake.Wait()
	defer done()
	t := time.NewTimer(0)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-c.stopped:
			return nil
		case <-rootChanged:
		case <-woken:
		case <-t.C:
		}
		again := c.lookAtGroups(ctx)
		wait := lookEvery
		if again {
			wait = stepPause
		}
		t.Reset(wait)
	}
}

// lookAtGroups makes the next step of each group, several groups at a time. True: something is to be tried again soon.
func (c *ControlPlane) lookAtGroups(ctx context.Context) (again bool) {
	if c.boot.Load() == 0 || c.failed() != nil {
		return false
	}
	c.syncLeaders()
	c.keepSnapshots(ctx)
	var retry sync.Map
	var g errgroup.Group
	g.SetLimit(4)
	for _, r := range c.replicas() {
		g.Go(func() error {
			if !c.lookAtGroup(ctx, r) {
				retry.Store(r.shard, true)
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
func (c *ControlPlane) syncLeaders() {
	for _, r := range c.replicas() {
		if leader, known := c.host.Leader(r.shard); known && leader != r.leader {
			c.leaderChanged(r.shard, leader)
		}
	}
}

// replica is a group as the loop sees it.
type replica struct {
	shard   uint64
	vnode   int // -1: root
	leader  uint64
	applied uint64
}

// replicas are the groups that run here: root, then the vnodes.
func (c *ControlPlane) replicas() []replica {
	var out []replica
	if c.root.started.Load() {
		out = append(out, replica{raft.RootShard, -1, c.root.leader.Load(), c.root.applied.Load()})
	}
	for _, r := range c.routes.Load().vnodes {
		if r.started.Load() {
			out = append(out, replica{r.shard, int(r.vnode), r.leader.Load(), r.applied.Load()})
		}
	}
	return out
}

// lookAtGroup brings what is known of a group up to date and, where this broker leads it, makes steps until there is none left.
// False: it did not get that far.
func (c *ControlPlane) lookAtGroup(ctx context.Context, r replica) bool {
	for ctx.Err() == nil {
		v, fresh := c.groups.view(r.shard)
		if !fresh || !c.own(r.leader) && time.Since(v.read) > readEvery {
			var ok bool
			if v, ok = c.readMembers(ctx, r); !ok {
				return r.leader == 0 // its next leader wakes us
			}
		}
		self, member := v.members.Find(c.id.Broker)
		if !c.own(r.leader) || !member {
			c.groups.update(r.shard, func(v *groupView) { v.waits = "" })
			return true
		}
		if v.shared && len(v.members.Voters) == 1 {
			return c.renew(ctx, r.shard)
		}
		ch, waits := c.planStepDown(r.shard, v), ""
		if ch.Kind == voters.None {
			ch, waits = c.next(ctx, r, self, v)
		}
		c.groups.update(r.shard, func(v *groupView) { v.waits = waits })
		if ch.Kind == voters.None {
			if ch = c.balance(r.shard, v, waits); ch.Kind == voters.None {
				v, _ = c.groups.view(r.shard)
				return waits == "" || v.pause >= lookEvery
			}
		}
		if err := c.host.ChangeMembers(ctx, r.shard, v.members.Version, ch); err != nil {
			c.log.DebugContext(ctx, "a change of raft members failed", "group", raft.GroupName(r.shard), "change", ch.Kind.String(), "broker", ch.Broker, "err", err)
			c.groups.update(r.shard, func(v *groupView) {
				v.dirty = true
				v.waits = fmt.Sprintf("an answer: %s broker %s", ch.Kind, ch.Broker)
			})
			return false
		}
		c.log.InfoContext(ctx, "raft members changed", "group", raft.GroupName(r.shard), "change", ch.Kind.String(), "broker", ch.Broker)
		if ch.Kind == voters.Transfer {
			return true // the new leader goes on
		}
		c.groups.update(r.shard, func(v *groupView) { v.dirty = true })
	}
	return true
}

// readMembers asks a group for its members.
func (c *ControlPlane) readMembers(ctx context.Context, r replica) (groupView, bool) {
	var members voters.Members
	err := storage.ErrUnavailable
	if r.leader != 0 {
		c.groups.asking(r.shard)
		members, err = c.host.Membership(ctx, r.shard)
	}
	var out groupView
	c.groups.update(r.shard, func(v *groupView) {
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
func (c *ControlPlane) next(ctx context.Context, r replica, self voters.Replica, v groupView) (voters.Change, string) {
	st := c.root.state.Load()
	s := c.sight(r, self, st)
	s.AwaitThird = time.Since(v.changed) < min(thirdVoterTimeout, c.cfg.ReplaceAfter)
	ch, waits := voters.Plan(v.members, s)
	if ch.Kind == voters.Follow || ch.Kind == voters.None && waits == "" {
		return ch, waits // it changes no vote
	}
	if v.root == st && time.Since(v.asked) < v.pause && v.since.Before(v.asked) {
		return voters.Change{}, v.waits
	}
	running := c.ask(ctx, r.shard, v.members, st)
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
	c.groups.update(r.shard, func(v *groupView) {
		if ch.Kind != voters.None || v.root != st {
			v.pause = 0
		} else {
			v.pause = min(max(2*v.pause, stepPause), askPause)
		}
		v.asked, v.root = time.Now(), st
	})
	return ch, waits
}

// ask asks all members of a group for their replicas, at once.
func (c *ControlPlane) ask(ctx context.Context, shard uint64, ms voters.Members, st *root.State) map[voters.Replica]bool {
	ctx, cancel := context.WithTimeout(ctx, raft.MemberAttempt)
	defer cancel()
	var mu sync.Mutex
	var group sync.WaitGroup
	running := map[voters.Replica]bool{}
	for _, r := range slices.Concat(ms.Voters, ms.Followers) {
		if r.Broker == c.id.Broker {
			continue
		}
		group.Go(func() {
			if !c.runs(ctx, shard, r, st) {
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
func (c *ControlPlane) runs(ctx context.Context, shard uint64, r voters.Replica, st *root.State) bool {
	b, known := st.Broker(r.Broker)
	if c.deps.Probe == nil {
		return known && b.Ready() && c.deps.Alive(r.Broker)
	}
	boot, err := c.deps.Probe(ctx, r.Broker, shard, r.Number)
	if err != nil {
		c.log.DebugContext(ctx, "a replica does not answer", "group", raft.GroupName(shard), "broker", r.Broker, "err", err)
		return false
	}
	if boot == 0 { // it runs a build that can only say who it is
		return known && b.Ready() && b.AdvertisedLevel < root.LevelNumbers
	}
	return known && boot == b.Boot
}

// planStepDown transfers the leadership of a group away from this broker while
// it is impaired. Raft may still work where the coordinator's calls do not.
func (c *ControlPlane) planStepDown(shard uint64, v groupView) voters.Change {
	// A pending transfer blocks proposals, so leave time between attempts.
	if c.canLead(c.id.Broker) || time.Since(v.since) < 2*c.cfg.ElectionTimeout {
		return voters.Change{}
	}
	st := c.root.state.Load()
	to, ok := preferredLeader(shard, v.members, st, c.canLead)
	if !ok { // it can call nobody, so all others look impaired from here
		to, ok = preferredLeader(shard, v.members, st, func(b storage.BrokerID) bool {
			return b != c.id.Broker && c.alive(b)
		})
	}
	if !ok {
		return voters.Change{}
	}
	c.groups.update(shard, func(v *groupView) { v.since = time.Now() })
	return voters.Change{Kind: voters.Transfer, Replica: to}
}

func (c *ControlPlane) canLead(b storage.BrokerID) bool {
	return c.alive(b) && (c.deps.Impaired == nil || !c.deps.Impaired(b))
}

// balance moves the leadership of a group that has been left in peace for a while to the voter that should have it. If this broker sees fewer of the voters
// than Raft needs to have come this far, its calls don't reach them: another one is to lead, one after the other until one sees more.
func (c *ControlPlane) balance(shard uint64, v groupView, waits string) voters.Change {
	seen := 0
	for _, r := range v.members.Voters {
		if c.alive(r.Broker) {
			seen++
		}
	}
	deaf := seen <= len(v.members.Voters)/2
	if waits != "" && !deaf || time.Since(v.since) < c.cfg.BalanceAfter {
		return voters.Change{}
	}
	to, ok := preferredLeader(shard, v.members, c.root.state.Load(), c.canLead)
	if deaf {
		others := slices.DeleteFunc(slices.Clone(v.members.Voters), func(r voters.Replica) bool { return r.Broker == c.id.Broker })
		if ok = len(others) > 0; ok {
			to = others[int(time.Since(c.opened)/c.cfg.BalanceAfter)%len(others)]
		}
	}
	if !ok || to.Broker == c.id.Broker {
		return voters.Change{}
	}
	c.groups.update(shard, func(v *groupView) { v.since = time.Now() }) // whether it works or not: once in a while
	return voters.Change{Kind: voters.Transfer, Replica: to}
}

// preferredLeader is the voter that should lead a group, so that the groups are led from all brokers that vote: the same one by
// everybody's reckoning, unless it seems down or is about to go.
func preferredLeader(group uint64, ms voters.Members, st *root.State, alive func(storage.BrokerID) bool) (best voters.Replica, ok bool) {
	for _, r := range ms.Voters {
		b, known := st.Broker(r.Broker)
		if known && b.State == root.BrokerActive && b.Ready() && alive(r.Broker) && (!ok || voters.Weight(group, r.Broker) > voters.Weight(group, best.Broker)) {
			best, ok = r, true
		}
	}
	return best, ok
}

// sight is what this broker sees of a group that it leads, before anybody is asked.
func (c *ControlPlane) sight(r replica, self voters.Replica, st *root.State) voters.Sight {
	s := voters.Sight{
		Leader: self, Removed: st.WasRemoved, Numbered: st.Level >= root.LevelNumbers,
		Runs: func(o voters.Replica) bool { return c.alive(o.Broker) },
		Late: func(b storage.BrokerID) bool { return c.absent(b) >= c.cfg.ReplaceAfter },
		Choose: func(candidates []voters.Candidate, n int) []storage.BrokerID {
			return c.deps.ChooseVoters(r.shard, candidates, n)
		},
	}
	for _, b := range st.Brokers {
		leaving := b.State == root.BrokerDecommissioning
		s.Brokers = append(s.Brokers, voters.Broker{
			ID: b.ID, Since: b.AdmitTime, Leaving: leaving, Free: leaving && c.free(r, b.ID), Expected: b.Boot == 0,
			Least: b.Generation, Fixed: b.AdvertisedLevel < root.LevelNumbers, Attributes: b.Attributes,
		})
	}
	return s
}

// free reports whether a broker that leaves needs a group no more: a vnode names nothing on it; it is in no other group than root.
func (c *ControlPlane) free(r replica, b storage.BrokerID) bool {
	if r.vnode >= 0 {
		view := c.routes.Load().vnode(uint32(r.vnode)).view.Load()
		return !names(view.Topics, b) && !names(view.Deleting, b)
	}
	all := c.groups.all()
	if len(all) < len(c.replicas()) {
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
		if open, closed := Held(t, b); open+closed > 0 {
			return true
		}
	}
	return false
}

// Held counts the open segments of a topic with a replica on a broker, and the closed ones with a copy there.
func Held(t *metadata.Topic, b storage.BrokerID) (open, closed int) {
	for _, rng := range t.Ranges() {
		if rng.Open != nil && slices.Contains(rng.Open.Replicas, b) {
			open++
		}
		for _, seg := range rng.Closed {
			if seg.HasData() && slices.Contains(seg.Replicas, b) {
				closed++
			}
		}
	}
	return open, closed
}

// absent is for how long this process has missed a broker: after a start of the whole cluster nobody is late yet, however long it
// was down.
func (c *ControlPlane) absent(b storage.BrokerID) time.Duration {
	if b == c.id.Broker {
		return 0
	}
	return min(c.deps.Absent(b), time.Since(c.opened))
}

func (c *ControlPlane) alive(b storage.BrokerID) bool { return b == c.id.Broker || c.deps.Alive(b) }

// recordedAddress is where a broker listened for Raft when it registered or was admitted.
func (c *ControlPlane) recordedAddress(b storage.BrokerID) (string, bool) {
	rec, ok := c.root.state.Load().Broker(b)
	if !ok || rec.Addresses["raft"] == "" {
		return "", false
	}
	return rec.Addresses["raft"], true
}

// replicaDeleted is told when a replica of this broker applies its own removal.
func (c *ControlPlane) replicaDeleted(shard, replica uint64) {
	if replica != c.host.Numbers.Replica(shard).ID() {
		return // an older one
	}
	c.groups.update(shard, func(v *groupView) { v.out = true })
	c.groups.wake.Fire()
}
