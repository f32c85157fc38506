package controlplane

import (
	"context"
	"errors"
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

// Brokers manages the list of brokers and the feature level.
type Brokers struct{ core *Core }

// leaderlessElections is the number of election timeouts without a leader after which the root
// group is assumed to have no quorum.
const leaderlessElections = 3

// AdmitRequest describes a broker that asks to join.
type AdmitRequest struct {
	Broker     storage.BrokerID
	Nonce      metadata.Nonce    // generated if zero
	Addresses  map[string]string // "raft" is required
	Attributes map[string]string
	Level      storage.Level
	// Boot, if positive, also registers this start, as Core.Register would. A returning broker
	// opens its Raft log only after that. JournalGroup is as in Register, and Start as in Identity.
	Boot         storage.Boot
	JournalGroup uint64
	Start        metadata.Nonce
	// Again means that the broker had replicas in a history that a cluster recovery left out.
	Again bool
	// MinGeneration accompanies Again: see raft.FindUnusedGeneration.
	MinGeneration uint32
}

// Admission is what a broker needs to open its control plane as a member.
type Admission struct {
	Cluster storage.ClusterID
	Level   storage.Level
	// Generation is the value for Identity.Generation.
	Generation uint32
	// RaftAddresses holds the registered addresses of the other brokers.
	RaftAddresses map[storage.BrokerID]string
}

// Admit adds a broker to the cluster and to the root group. A broker requests that before every
// start, because it may have been removed meanwhile. Admit is idempotent and works on any member.
//
// Errors: storage.ErrDataDirRefused (the broker was removed, or its disk was cloned or rolled
// back), storage.ErrConflict (it does not support the feature level), storage.ErrInvalid,
// storage.ErrTooLarge, storage.ErrUnavailable (immediately if the root group has long had no
// leader), storage.ErrOutcomeUnknown.
func (c Brokers) Admit(ctx context.Context, req AdmitRequest) (Admission, error) {
	a, err := c.admitBroker(ctx, req)
	if err != nil {
		return Admission{}, fmt.Errorf("admit broker %s: %w", req.Broker, err)
	}
	return a, nil
}

func (c Brokers) admitBroker(ctx context.Context, req AdmitRequest) (Admission, error) {
	if req.Addresses["raft"] == "" {
		return Admission{}, fmt.Errorf("the request has no raft address: %w", storage.ErrInvalid)
	}
	if c.core.root.leader.Load() == 0 &&
		time.Since(time.Unix(0, c.core.root.since.Load())) > leaderlessElections*c.core.cfg.ElectionTimeout {
		return Admission{}, fmt.Errorf("the root metadata group has no quorum: %w", storage.ErrUnavailable)
	}
	if err := c.core.fillNonce(&req.Nonce); err != nil {
		return Admission{}, err
	}
	if l := c.core.root.state.Load().Level; req.Boot > 0 && req.Level < l {
		return Admission{}, fmt.Errorf("the cluster is at feature level %d, but the broker supports only %d: %w",
			l, req.Level, storage.ErrNewerFormat)
	}
	if req.Again && c.core.CachedState().Level < storage.FloorLevel { // skipGenerations needs the floor
		return Admission{}, fmt.Errorf("this broker is still starting: %w", storage.ErrUnavailable)
	}
	// Both commands are idempotent, so a failure between them only needs a retry. A request with a
	// boot number also registers the start. That rejects a cloned or rolled-back disk before the
	// broker opens its Raft log (INV-D9).
	commands := []root.Command{&root.AdmitBroker{ID: req.Broker, Nonce: req.Nonce, Addresses: req.Addresses,
		Attributes: req.Attributes, AdvertisedLevel: req.Level, Time: c.core.now()}}
	if req.Boot > 0 {
		commands = append(commands, &root.RegisterBroker{
			ID: req.Broker, Boot: req.Boot, JournalGroup: req.JournalGroup, Nonce: req.Start,
			Addresses: req.Addresses, Attributes: req.Attributes, AdvertisedLevel: req.Level, Time: c.core.now(),
		})
	}
	for _, cmd := range commands {
		if err := c.core.applyRoot(ctx, cmd); err != nil {
			return Admission{}, err
		}
	}
	if req.Again {
		if err := c.skipGenerations(ctx, req.Broker, req.MinGeneration); err != nil {
			return Admission{}, err
		}
	}
	st := c.core.root.state.Load()
	b, ok := st.Broker(req.Broker)
	if !ok {
		return Admission{}, fmt.Errorf("it was removed meanwhile: %w", storage.ErrDataDirRefused)
	}
	if err := c.addToRoot(ctx, b); err != nil {
		return Admission{}, err
	}
	a := Admission{
		Cluster: st.Cluster, Level: st.Level, Generation: b.Generation, RaftAddresses: map[storage.BrokerID]string{},
	}
	for _, o := range st.Brokers {
		if address := o.Addresses["raft"]; o.ID != req.Broker && address != "" {
			a.RaftAddresses[o.ID] = address
		}
	}
	return a, nil
}

// skipGenerations raises the lowest replica number of an admitted broker to minNumber. Other
// survivors can still be replicating the omitted history to its former replica IDs (INV-F4), and
// the Raft library panics if an empty replica gets their commit index. Their cluster gets the same
// request, and changes nothing because the broker has started there.
func (c Brokers) skipGenerations(ctx context.Context, id storage.BrokerID, minNumber uint32) error {
	for {
		b, known := c.core.CachedState().Broker(id)
		retire := &root.RetireReplicas{ID: id, ExpectGeneration: b.Generation, To: max(minNumber, root.MaxGeneration)}
		if !known || b.Boot > 0 || b.Generation >= retire.To {
			return nil
		}
		err := c.core.applyRoot(ctx, retire)
		if err != nil && !errors.Is(err, storage.ErrConflict) { // all members do this concurrently
			return err
		}
	}
}

// addToRoot adds a broker to the root group if necessary. The reconciler would too, but this lets
// the broker start immediately.
func (c Brokers) addToRoot(ctx context.Context, b root.Broker) error {
	ctx, cancel := c.core.host.WithCommandTimeout(ctx)
	defer cancel()
	for {
		err := c.core.checkRunning()
		if err != nil {
			return err
		}
		ms, err := c.core.host.AwaitMembership(ctx, raft.RootShard)
		if err == nil {
			if _, isMember := ms.Find(b.ID); isMember {
				return nil
			}
			next := voters.Replica{Broker: b.ID, Number: ms.Number(b.ID, b.Generation)}
			err = c.core.host.ChangeMembers(ctx, raft.RootShard, ms.Version, voters.Change{
				Kind: voters.Follow, Replica: next,
			})
		}
		if err == nil {
			return nil
		}
		if !raft.Pause(ctx, err) {
			return fmt.Errorf("add the broker to the root group: %w: %w", storage.ErrUnavailable, err)
		}
	}
}

// SetBrokerState sets the administrative state of a broker. It is idempotent. Errors:
// storage.ErrConflict (its state or a policy forbids the change), storage.ErrDataDirRefused
// (unknown or removed broker), storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Brokers) SetBrokerState(ctx context.Context, id storage.BrokerID, state root.BrokerState) error {
	if err := c.setBrokerState(ctx, id, state); err != nil {
		return fmt.Errorf("set the state of broker %s to %s: %w", id, state, err)
	}
	return nil
}

func (c Brokers) setBrokerState(ctx context.Context, id storage.BrokerID, state root.BrokerState) error {
	nonce, err := c.core.NewNonce()
	if err != nil {
		return err
	}
	st, err := c.core.readRoot(ctx)
	if err != nil {
		return err
	}
	b, ok := st.Broker(id)
	if ok && b.State == state {
		return nil
	}
	return c.core.applyRoot(ctx, &root.SetBrokerState{ID: id, ExpectVersion: b.StateVersion, To: state, Nonce: nonce})
}

// RemoveBroker permanently removes a decommissioning broker that has left all Raft groups. Its id
// is never accepted again. Errors: storage.ErrConflict (not decommissioning, the last broker,
// still in a group, or a vnode split is in progress), storage.ErrDataDirRefused (unknown broker),
// storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Brokers) RemoveBroker(ctx context.Context, id storage.BrokerID) error {
	if err := c.removeBroker(ctx, id); err != nil {
		return fmt.Errorf("remove broker %s: %w", id, err)
	}
	return nil
}

func (c Brokers) removeBroker(ctx context.Context, id storage.BrokerID) error {
	groups, err := c.readAllMembers(ctx)
	if err != nil {
		return err
	}
	if !voters.MayRemove(id, slices.Collect(maps.Values(groups))) {
		return fmt.Errorf("it is still in metadata groups: %w", storage.ErrConflict)
	}
	return c.core.applyRoot(ctx, &root.RemoveBroker{ID: id})
}

// ReadBrokers returns all registered brokers by id, with a linearizable read. Errors:
// storage.ErrUnavailable.
func (c Brokers) ReadBrokers(ctx context.Context) ([]root.Broker, error) {
	st, err := c.core.readRoot(ctx)
	if err != nil {
		return nil, fmt.Errorf("list brokers: %w", err)
	}
	return st.Brokers, nil
}

// Refresh reports the last durable journal group to root; due every 30 s.
// storage.ErrDataDirRefused: another process runs with this broker's identity, or it was never
// registered; this one must stop serving.
func (c Brokers) Refresh(ctx context.Context, journalGroup uint64) error {
	if err := c.core.applyRoot(ctx, &root.RefreshBroker{
		ID: c.core.id.Broker, Boot: storage.Boot(c.core.boot.Load()), JournalGroup: journalGroup,
	}); err != nil {
		return fmt.Errorf("refresh broker %s: %w", c.core.id.Broker, err)
	}
	return nil
}

// CachedVoters returns the last known voters of the Raft groups. A group that has not had a leader
// since this broker started is omitted.
func (c Brokers) CachedVoters() (out [][]storage.BrokerID) {
	for _, g := range c.core.RaftGroups() {
		if len(g.Voters) > 0 {
			out = append(out, g.Voters)
		}
	}
	return out
}

// ReadVoters returns the voters of every Raft group, in no particular order, from linearizable
// reads. Errors: storage.ErrUnavailable.
func (c Brokers) ReadVoters(ctx context.Context) (out [][]storage.BrokerID, err error) {
	groups, err := c.readAllMembers(ctx)
	for _, members := range groups {
		out = append(out, brokersOf(members.Voters))
	}
	return out, err
}

// readAllMembers fails unless every Raft group responds.
func (c Brokers) readAllMembers(ctx context.Context) (map[uint64]voters.Members, error) {
	st, err := c.core.readRoot(ctx) // a split may have added a group
	if err != nil {
		return nil, err
	}
	groups := c.core.Reconciler.ReadAllMembers(ctx)
	if all := 1 + len(st.Ring.Vnodes); len(groups) < all {
		return nil, fmt.Errorf(
			"%d of %d metadata groups are unavailable: %w",
			all-len(groups),
			all,
			storage.ErrUnavailable,
		)
	}
	return groups, nil
}
