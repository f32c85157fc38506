package controlplane

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// CachedState is root's state as last applied here: brokers, policy, ring, level. It is immutable and shared: do not write to it.
func (c *ControlPlane) CachedState() *root.State { return c.root.state.Load() }

// StateChanged returns a channel that has a token after each change of State, until done is called.
func (c *ControlPlane) StateChanged() (changed <-chan struct{}, done func()) { return c.roots.Wait() }

// CachedPolicy is the policy "default" as last applied here. Its Version is 0 before the cluster is known.
func (c *ControlPlane) CachedPolicy() root.Policy { return c.root.state.Load().Policy }

// CachedPolicyOf is how a topic is kept, by the policy that it is bound to. Not resolved: there is none of that name. Then p has the sizes of "default" for
// open segments, and nothing in it expires or moves anything.
func (c *ControlPlane) CachedPolicyOf(t *metadata.Topic) (p root.Policy, resolved bool) {
	return c.root.state.Load().PolicyOf(t.Policy)
}

// leaderless is for how many election timeouts root must have had no leader before it is taken to have no quorum.
const leaderless = 3

// AdmitRequest is a broker that asks to join, as it describes itself.
type AdmitRequest struct {
	Broker     storage.BrokerID
	Nonce      metadata.Nonce    // zero: drawn here
	Addresses  map[string]string // "raft" is required
	Attributes map[string]string
	Level      storage.Level
	// Boot, if it is above 0, has the start registered in the same go, as ControlPlane.Register there would do later: a broker that was there before opens its
	// Raft log only then. JournalGroup and Start are those of Register and of its Identity.
	Boot         storage.Boot
	JournalGroup uint64
	Start        metadata.Nonce
}

// Admission is what a broker needs to open its control plane as a member.
type Admission struct {
	Cluster storage.ClusterID
	Level   storage.Level
	// Generation goes into Identity.Generation on every start that could ask.
	Generation uint32
	// RaftAddresses are those of the other brokers, as they registered: a first address book.
	RaftAddresses map[storage.BrokerID]string
}

// Admit lets a broker into the cluster and adds its replica of root's group. A broker asks before its first start, and, because it
// may have been retired meanwhile, before each later one if anybody answers. Asking again changes nothing. It may be called on any
// member. Errors: storage.ErrFolderRefused (the broker was removed, or its disk was cloned or rolled back), storage.ErrConflict (it does not understand the
// cluster's level), storage.ErrInvalid, storage.ErrTooLarge, storage.ErrUnavailable (at once if root has had no leader for a while), storage.ErrOutcomeUnknown.
func (c *ControlPlane) Admit(ctx context.Context, req AdmitRequest) (Admission, error) {
	a, err := c.admit(ctx, req)
	if err != nil {
		return Admission{}, fmt.Errorf("admit broker %s: %w", req.Broker, err)
	}
	return a, nil
}

func (c *ControlPlane) admit(ctx context.Context, req AdmitRequest) (Admission, error) {
	if req.Addresses["raft"] == "" {
		return Admission{}, fmt.Errorf("it names no raft address: %w", storage.ErrInvalid)
	}
	if c.root.leader.Load() == 0 && time.Since(time.Unix(0, c.root.since.Load())) > leaderless*c.cfg.ElectionTimeout {
		return Admission{}, fmt.Errorf("the metadata's voters have no quorum: %w", storage.ErrUnavailable)
	}
	if err := c.drawNonce(&req.Nonce); err != nil {
		return Admission{}, err
	}
	if l := c.root.state.Load().Level; req.Boot > 0 && req.Level < l {
		return Admission{}, fmt.Errorf("the cluster is at level %d, the broker understands %d: %w", l, req.Level, storage.ErrNewerFormat)
	}
	commands := []root.Command{&root.AdmitBroker{ID: req.Broker, Nonce: req.Nonce, Addresses: req.Addresses,
		Attributes: req.Attributes, AdvertisedLevel: req.Level, Time: c.now()}}
	if req.Boot > 0 {
		commands = append(commands, &root.RegisterBroker{ID: req.Broker, Boot: req.Boot, JournalGroup: req.JournalGroup, Nonce: req.Start,
			Addresses: req.Addresses, Attributes: req.Attributes, AdvertisedLevel: req.Level, Time: c.now()})
	}
	for _, cmd := range commands {
		res, err := c.proposeRoot(ctx, cmd)
		if err == nil {
			err = rootError(res)
		}
		if err != nil {
			return Admission{}, err
		}
	}
	st := c.root.state.Load()
	b, ok := st.Broker(req.Broker)
	if !ok {
		return Admission{}, fmt.Errorf("it was removed meanwhile: %w", storage.ErrFolderRefused)
	}
	if err := c.addToRoot(ctx, b); err != nil {
		return Admission{}, err
	}
	a := Admission{Cluster: st.Cluster, Level: st.Level, Generation: b.Generation, RaftAddresses: map[storage.BrokerID]string{}}
	for _, o := range st.Brokers {
		if address := o.Addresses["raft"]; o.ID != req.Broker && address != "" {
			a.RaftAddresses[o.ID] = address
		}
	}
	return a, nil
}

// addToRoot adds a broker's replica to root's group unless it is in it. Root's leader would do so as well; this way the broker may
// start at once.
func (c *ControlPlane) addToRoot(ctx context.Context, b root.Broker) error {
	ctx, cancel := c.host.Bounded(ctx)
	defer cancel()
	for {
		err := c.failed()
		if err != nil {
			return err
		}
		ms, err := c.host.Membership(ctx, raft.RootShard)
		if err == nil {
			if _, there := ms.Find(b.ID); there {
				return nil
			}
			next := voters.Replica{Broker: b.ID, Number: ms.Number(b.ID, b.Generation)}
			err = c.host.ChangeMembers(ctx, raft.RootShard, ms.Version, voters.Change{Kind: voters.Follow, Replica: next})
		}
		if err == nil {
			return nil
		}
		if !raft.Pause(ctx, err) {
			return fmt.Errorf("add its replica of root: %w: %w", storage.ErrUnavailable, err)
		}
	}
}

// SetBrokerState changes what is to become of a broker. Setting the state that it has is a success. Errors: storage.ErrConflict
// (draining and decommissioning exclude each other), storage.ErrFolderRefused (no such broker, or removed), storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c *ControlPlane) SetBrokerState(ctx context.Context, id storage.BrokerID, state root.BrokerState) error {
	if err := c.setBrokerState(ctx, id, state); err != nil {
		return fmt.Errorf("make broker %s %s: %w", id, state, err)
	}
	return nil
}

func (c *ControlPlane) setBrokerState(ctx context.Context, id storage.BrokerID, state root.BrokerState) error {
	nonce, err := c.NewNonce()
	if err != nil {
		return err
	}
	st, err := c.readRoot(ctx)
	if err != nil {
		return err
	}
	b, ok := st.Broker(id)
	if ok && b.State == state {
		return nil
	}
	res, err := c.proposeRoot(ctx, &root.SetBrokerState{ID: id, ExpectVersion: b.StateVersion, To: state, Nonce: nonce})
	if err != nil {
		return err
	}
	return rootError(res)
}

// RemoveBroker takes a decommissioning broker out of the cluster for ever, once it is in no metadata group any more; its id is never taken again. Errors:
// storage.ErrConflict (it is not decommissioning, the last, or still in a group), storage.ErrFolderRefused (no such broker), storage.ErrUnavailable (a group
// does not answer), storage.ErrOutcomeUnknown.
func (c *ControlPlane) RemoveBroker(ctx context.Context, id storage.BrokerID) error {
	if err := c.removeBroker(ctx, id); err != nil {
		return fmt.Errorf("remove broker %s: %w", id, err)
	}
	return nil
}

func (c *ControlPlane) removeBroker(ctx context.Context, id storage.BrokerID) error {
	groups := c.members(ctx)
	if all := c.replicas(); len(groups) < len(all) {
		return fmt.Errorf("%d of %d metadata groups do not answer: %w", len(all)-len(groups), len(all), storage.ErrUnavailable)
	}
	if !voters.MayRemove(id, slices.Collect(maps.Values(groups))) {
		return fmt.Errorf("it is still in metadata groups: %w", storage.ErrConflict)
	}
	res, err := c.proposeRoot(ctx, &root.RemoveBroker{ID: id})
	if err != nil {
		return err
	}
	return rootError(res)
}

// RaiseLevel raises the cluster's level to to, which every broker, dead ones included, must have advertised. At that level already
// is a success. Errors: storage.ErrConflict (some broker has not), storage.ErrInvalid, storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c *ControlPlane) RaiseLevel(ctx context.Context, to storage.Level) error {
	st, err := c.readRoot(ctx)
	if err == nil {
		var res root.Result
		if res, err = c.proposeRoot(ctx, &root.SetLevel{Expect: st.Level, To: to}); err == nil {
			err = rootError(res)
		}
	}
	if err != nil {
		return fmt.Errorf("raise the level to %d: %w", to, err)
	}
	return nil
}

// HandOver gives the leadership of every group that this broker leads to another voter that seems to run, and returns when each is
// led by another one, or ctx ends. Before Close it spares the others an election. A group without another voter stays as it is.
func (c *ControlPlane) HandOver(ctx context.Context) error {
	ctx, cancel := c.host.Bounded(ctx)
	defer cancel()
	woken, done := c.groups.wake.Wait()
	defer done()
	t := time.NewTicker(c.cfg.ElectionTimeout)
	defer t.Stop()
	for {
		left := 0
		for _, r := range c.replicas() {
			if c.own(r.leader) && c.handOver(ctx, r.shard) {
				left++
			}
		}
		if left == 0 {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("hand over: %d groups are still led here: %w", left, ctx.Err())
		case <-c.closed:
			return fmt.Errorf("hand over: %w", storage.ErrClosed)
		case <-woken:
		case <-t.C:
		}
	}
}

// handOver asks for the transfer of one group. False: there is nobody to take it.
func (c *ControlPlane) handOver(ctx context.Context, shard uint64) bool {
	v, fresh := c.groups.view(shard)
	if !fresh {
		var err error
		if v.members, err = c.host.Membership(ctx, shard); err != nil {
			return true
		}
	}
	// To the one that runs longest: to one that came back a moment ago the others may not have a connection yet.
	var to voters.Replica
	var since storage.Time
	st := c.root.state.Load()
	for _, r := range v.members.Voters {
		b, known := st.Broker(r.Broker)
		if known && r.Broker != c.id.Broker && c.alive(r.Broker) && b.State != root.BrokerDraining && (to.Broker == 0 || b.RegisterTime < since) {
			to, since = r, b.RegisterTime
		}
	}
	if to.Broker == 0 {
		return false
	}
	if err := c.host.ChangeMembers(ctx, shard, 0, voters.Change{Kind: voters.Transfer, Replica: to}); err != nil {
		c.log.DebugContext(ctx, "a leadership could not be handed over", "group", raft.GroupName(shard), "err", err)
	}
	return true
}

// GroupStatus is one Raft group as this broker sees it.
type GroupStatus struct {
	Group     uint64
	Vnode     int              // -1: root
	Leader    storage.BrokerID // 0: none is known
	Voters    []storage.BrokerID
	NonVoting []storage.BrokerID
	Applied   uint64 // index of the last entry that is applied here
	// Waits is what the next change of its members waits for, where this broker leads it and one is due.
	Waits string
}

// Groups are root's group and then those of the vnodes, from memory.
func (c *ControlPlane) Groups() []GroupStatus {
	var out []GroupStatus
	for _, r := range c.replicas() {
		v, _ := c.groups.view(r.shard)
		g := GroupStatus{Group: r.shard, Vnode: r.vnode, Applied: r.applied, Waits: v.waits}
		g.Leader, _ = c.brokerOf(r.leader)
		g.Voters, g.NonVoting = brokersOf(v.members.Voters), brokersOf(v.members.Followers)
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
