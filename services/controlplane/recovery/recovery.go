// Package recovery restores the quorum of the metadata Raft groups after a majority of their voters
// is permanently lost.
//
// It runs offline, on a copy of one surviving broker's Raft directory. In-process stand-ins for the
// other voters let that broker win an election and remove them. The copy replaces the directory
// atomically, so after a crash the metadata is either unchanged or fully recovered. No goroutine
// outlives Run.
package recovery

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	sm "github.com/lni/dragonboat/v4/statemachine"
	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// Config identifies the surviving broker and its Raft directory.
type Config struct {
	raft.Config
	ID raft.Identity
}

// Deps are the collaborators of Run.
type Deps struct {
	raft.Deps
	// Open opens a control plane core without starting any replica.
	Open func(context.Context, raft.Config, raft.Deps) (Node, error)
}

// Node is a control plane core on the copied directory.
type Node interface {
	Host() *raft.Host
	// Start starts the existing local replica of a group.
	Start(shard uint64) error
	Replicas() []raft.LocalReplica
	// MachineOf returns the state machine factory of a group.
	MachineOf(shard uint64) sm.CreateConcurrentStateMachineFunc
	// Vnodes is empty until the root group has replayed its log.
	Vnodes() []uint32
	CachedState() *root.State
	CachedVnode(uint32) *metadata.View
	ReadState(context.Context) (*root.State, error)
	ReadVnode(context.Context, uint32) (*metadata.View, error)
	NewNonce() (metadata.Nonce, error)
	// Apply proposes a command to the root group, and returns a rejection as an error.
	Apply(context.Context, root.Command) error
	RaiseLevel(context.Context, storage.Level) error
	// OverrideSnapshots makes later snapshots contain the non-nil parts of m instead of the applied
	// state.
	OverrideSnapshots(m Metadata)
	Close() error
}

// Request holds the operator's input to a recovery.
type Request struct {
	// Lost are the brokers whose disks are lost; nil: all others.
	Lost []storage.BrokerID
	// Boot has been raised and synced on this broker's disk, as for a start.
	Boot storage.Boot
	// Decide receives the plan. Nothing changes unless it returns true.
	Decide func(Report) bool
	// Rebuild is called after consent, and returns the state from which the
	// recovered groups restart. Root is ignored unless it is recovered here.
	Rebuild func(Report) (Metadata, error)
}

// Run makes a stopped broker the only voter of the groups that have permanently lost their quorum.
// It keeps every entry of this broker's Raft logs.
//
// Errors: storage.ErrDataDirRefused (the directory is in use, foreign or empty),
// storage.ErrConflict with the obstacle, storage.ErrUnavailable, and disk errors.
func Run(ctx context.Context, cfg Config, deps Deps, order Request) (out Report, err error) {
	lock, err := raft.LockDir(cfg.Dir)
	if err != nil {
		return out, fmt.Errorf("recover: %w", err)
	}
	defer func() { err = errors.Join(err, lock.Close()) }()
	if fresh, err := raft.InspectDir(cfg.Dir, cfg.ID, deps.Level); err != nil || fresh {
		return out, fmt.Errorf("recover: %s holds no metadata of this broker: %w",
			cfg.Dir, errors.Join(err, storage.ErrDataDirRefused))
	}
	dir, err := filepath.Abs(cfg.Dir)
	if err != nil {
		return out, fmt.Errorf("recover: %w", err)
	}
	copied, err := raft.CopyDir(dir)
	if err != nil {
		return out, fmt.Errorf("recover: %w", err)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(copied)) }()
	cfg.Dir = copied
	cfg.Address = "127.0.0.1:0"
	cfg.Advertise = ""
	cfg.ElectionTimeout = recoverElection
	cfg.SnapshotEntries = math.MaxInt32 // only exports may see the overridden state
	out, err = recoverCopy(ctx, cfg, deps, order)
	if errors.Is(err, errDeclined) {
		return out, nil
	}
	if err != nil {
		return out, fmt.Errorf("recover: %w", err)
	}
	if out.Backup, err = raft.ExchangeDir(dir, copied); err != nil {
		return out, fmt.Errorf("recover: %w", err)
	}
	return out, nil
}

var errDeclined = errors.New("the recovery was declined")

// recoverElection is a short election timeout, because all voters are in this process.
const recoverElection = 300 * time.Millisecond

// survivor runs the surviving broker's replicas, with stand-ins for the other voters.
type survivor struct {
	node      Node
	cfg       Config
	lost      func(storage.BrokerID) bool
	doubles   *raft.StandIns
	out       Report
	boot      storage.Boot
	root      bool     // root's group is recovered here
	recovered []uint64 // groups that are recovered here
	absent    []uint64 // groups of splits that this broker never joined
}

// openSurvivor opens the copied directory and starts its replicas.
func openSurvivor(ctx context.Context, cfg Config, deps Deps, order Request) (s *survivor, err error) {
	book := &raft.LocalAddresses{}
	deps.Addresses, deps.TLS = book, nil
	node, err := deps.Open(ctx, cfg.Config, deps.Deps)
	if err != nil {
		return nil, err
	}
	book.Set(cfg.ID.Broker, node.Host().Address)
	s = &survivor{
		node: node, cfg: cfg, boot: order.Boot, doubles: raft.NewStandIns(cfg.Config, cfg.ID.Cluster, deps.Deps, book),
	}
	s.lost = func(b storage.BrokerID) bool {
		return b != cfg.ID.Broker && (order.Lost == nil || slices.Contains(order.Lost, b))
	}
	if err := s.startAll(ctx); err != nil {
		return nil, errors.Join(err, s.close())
	}
	return s, nil
}

func (s *survivor) close() error { return errors.Join(s.doubles.Close(), s.node.Close()) }

func recoverCopy(ctx context.Context, cfg Config, deps Deps, order Request) (out Report, err error) {
	if slices.Contains(order.Lost, cfg.ID.Broker) {
		return out, fmt.Errorf("broker %s is this broker: list only brokers whose disks are lost: %w",
			cfg.ID.Broker, storage.ErrInvalid)
	}
	s, err := openSurvivor(ctx, cfg, deps, order)
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, s.close()) }()
	if out.Term, out.Entry, err = s.node.Host().LogEnd(raft.RootShard); err != nil {
		return out, err
	}
	if order.Lost != nil {
		if out.Followed, err = s.exportGroups(ctx, s.mustRecoverAsFollower); err != nil {
			return out, err
		}
	}
	if len(out.Followed) > 0 {
		if err := s.close(); err != nil {
			return out, err
		}
		if err := s.importGroups(out.Followed); err != nil {
			return out, err
		}
		again, err := openSurvivor(ctx, cfg, deps, order)
		if err != nil {
			return out, err
		}
		s = again
	}
	s.out = out
	if err := s.recoverGroups(ctx); err != nil {
		return out, err
	}
	if order.Lost == nil && len(s.out.Elsewhere) > 0 {
		return out, fmt.Errorf("some metadata groups have voters only on other brokers, which may have survived: "+
			"list the brokers whose disks are lost: %w", storage.ErrInvalid)
	}
	if err := s.declareBrokersLost(ctx); err != nil {
		return out, err
	}
	if err := s.buildReport(ctx); err != nil {
		return out, err
	}
	if err := s.rebuildState(order); err != nil {
		return s.out, err
	}
	names, err := s.exportGroups(ctx, func(shard uint64) (bool, error) {
		return slices.Contains(s.recovered, shard), nil
	})
	if err == nil {
		err = s.close()
	}
	if err == nil {
		err = s.importGroups(names)
	}
	return s.out, err
}

// rebuildState asks for consent and sets the state that is exported. Every later
// replica starts from that snapshot, so no log entry describes the change.
func (s *survivor) rebuildState(order Request) error {
	if !order.Decide(s.out) {
		return errDeclined
	}
	next, err := order.Rebuild(s.out)
	if err != nil {
		return err
	}
	if !s.root {
		next.Root = nil
	}
	s.node.OverrideSnapshots(next)
	return nil
}

// startAll starts this broker's replicas of all groups that it knows of.
func (s *survivor) startAll(ctx context.Context) error {
	if err := s.node.Start(raft.RootShard); err != nil {
		return fmt.Errorf("start root: %w", err)
	}
	ctx, cancel := s.node.Host().WithCommandTimeout(ctx)
	defer cancel()
	log, err := s.node.Host().Committed(raft.RootShard)
	if err != nil {
		return fmt.Errorf("read the root group's log: %w", err)
	}
	for !s.isRootReplayed() || !s.hasApplied(raft.RootShard, log) { // any entry may add a shard
		if !raft.Pause(ctx, storage.ErrUnavailable) {
			return fmt.Errorf("timed out replaying the root group's log: %w", storage.ErrUnavailable)
		}
	}
	for _, v := range s.node.CachedState().Ring.Vnodes {
		if err := s.startVnode(ctx, v); err != nil {
			return fmt.Errorf("start metadata shard %d: %w", v.ID, err)
		}
	}
	return nil
}

// isRootReplayed reports whether the shards are known. They are published shortly after the root
// state.
func (s *survivor) isRootReplayed() bool { return len(s.node.Vnodes()) > 0 }

// listVoters returns the voters of a group and the number that survived.
func (s *survivor) listVoters(shard uint64) (all []voters.Replica, left int, err error) {
	log, err := s.node.Host().Committed(shard)
	if err != nil {
		return nil, 0, fmt.Errorf("group %s: %w", raft.GroupName(shard), err)
	}
	for _, v := range log.Voters {
		if !s.lost(v.Broker) {
			left++
		}
	}
	return log.Voters, left, nil
}

// chooseRecoverer returns the broker that recovers a group: its first surviving voter, or else the
// first surviving broker. All brokers agree on it, given the same list of losses.
func (s *survivor) chooseRecoverer(votes []voters.Replica) storage.BrokerID {
	for _, v := range votes {
		if !s.lost(v.Broker) {
			return v.Broker
		}
	}
	for _, b := range s.node.CachedState().Brokers {
		if !s.lost(b.ID) {
			return b.ID
		}
	}
	return s.cfg.ID.Broker
}

// recoverGroups gives every group without a quorum this broker as its only voter.
func (s *survivor) recoverGroups(ctx context.Context) error {
	var g errgroup.Group
	g.SetLimit(4)
	for _, shard := range s.absent {
		s.out.Elsewhere = append(s.out.Elsewhere, raft.GroupName(shard))
	}
	for _, r := range s.listReplicas() {
		name := raft.GroupName(r.Shard)
		votes, left, err := s.listVoters(r.Shard)
		if err != nil {
			return err
		}
		switch {
		case slices.Contains(s.out.Followed, name): // this broker is its only voter already
		case left > len(votes)/2:
			s.out.Quorum = append(s.out.Quorum, name)
			continue
		case left == 0 || s.chooseRecoverer(votes) != s.cfg.ID.Broker:
			s.out.Elsewhere = append(s.out.Elsewhere, name)
			continue
		}
		s.out.Recovered++
		s.recovered = append(s.recovered, r.Shard)
		s.root = s.root || r.Shard == raft.RootShard
		for _, v := range votes {
			if v.Broker == s.cfg.ID.Broker {
				continue
			}
			if err := s.doubles.Start(ctx, r.Shard, v); err != nil {
				return fmt.Errorf("group %s: %w", name, err)
			}
		}
		g.Go(func() error {
			if err := s.takeOver(ctx, r.Shard); err != nil {
				return fmt.Errorf("group %s: %w", name, err)
			}
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	if s.out.Recovered == 0 {
		return fmt.Errorf("no metadata group can be recovered here: %d still have a quorum, "+
			"and %d must be recovered on another broker: %w", len(s.out.Quorum),
			len(s.out.Elsewhere), storage.ErrConflict)
	}
	return nil
}

// takeOver wins the leadership of a group with the stand-ins' votes, and removes all other voters.
func (s *survivor) takeOver(ctx context.Context, shard uint64) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for {
		ms, err := s.node.Host().Membership(ctx, shard)
		if err == nil {
			i := slices.IndexFunc(ms.Voters, func(r voters.Replica) bool { return r.Broker != s.cfg.ID.Broker })
			if i < 0 {
				return nil
			}
			self, _ := ms.Find(s.cfg.ID.Broker)
			leader, known := s.node.Host().Leader(shard)
			if _, own := voters.Of(s.cfg.ID.Broker, leader); known && !own {
				err = s.node.Host().ChangeMembers(ctx, shard, 0, voters.Change{Kind: voters.Transfer, Replica: self})
			} else {
				err = s.node.Host().ChangeMembers(ctx, shard, ms.Version, voters.Change{
					Kind: voters.Remove, Replica: ms.Voters[i],
				})
			}
		}
		if !raft.Pause(ctx, err) {
			return fmt.Errorf("no leader was elected: %w: %w", storage.ErrUnavailable, errors.Join(err, ctx.Err()))
		}
	}
}

// declareBrokersLost marks the lost brokers in the root group, so that their data directories are
// refused from now on.
func (s *survivor) declareBrokersLost(ctx context.Context) error {
	if !s.root {
		return nil
	}
	st, err := s.node.ReadState(ctx)
	if err != nil {
		return fmt.Errorf("group %s: %w", raft.GroupName(raft.RootShard), err)
	}
	give := &root.GiveUpBrokers{}
	for _, b := range st.Brokers {
		if s.lost(b.ID) {
			give.IDs = append(give.IDs, b.ID)
			s.out.GivenUp = append(s.out.GivenUp, b)
		}
	}
	if len(give.IDs) == 0 {
		return nil
	}
	if needs := root.LevelOf(give); st.Level < needs {
		if err := s.raiseFeatureLevel(ctx, st, needs); err != nil {
			return err
		}
	}
	return s.node.Apply(ctx, give)
}

// raiseFeatureLevel raises the feature level even though the lost brokers are registered with an
// older version.
func (s *survivor) raiseFeatureLevel(ctx context.Context, st *root.State, to storage.Level) error {
	for _, b := range st.Brokers {
		if b.AdvertisedLevel >= to {
			continue
		}
		if !s.lost(b.ID) && b.ID != s.cfg.ID.Broker {
			return fmt.Errorf("the cluster is at feature level %d, and surviving broker %s has not run a version "+
				"with level %d: start it with this version first: %w", st.Level, b.ID,
				to, storage.ErrConflict)
		}
		nonce, err := s.node.NewNonce()
		if err != nil {
			return err
		}
		boot := b.Boot + 1
		if b.ID == s.cfg.ID.Broker {
			boot = s.boot // so that its next start is accepted
		}
		err = s.node.Apply(ctx, &root.RegisterBroker{
			ID:              b.ID,
			Boot:            boot,
			JournalGroup:    b.JournalGroup,
			Nonce:           nonce,
			Addresses:       b.Addresses,
			Attributes:      b.Attributes,
			AdvertisedLevel: to,
			Time:            b.RegisterTime,
		})
		if err != nil {
			return fmt.Errorf("raise the feature level: %w", err)
		}
	}
	return s.node.RaiseLevel(ctx, to)
}
