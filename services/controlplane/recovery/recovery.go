// Package recovery restores the quorum of the metadata Raft groups after a majority of their voters
// is permanently lost.
//
// Each group is recovered by the survivor with its most current replica, voting or not. The
// survivors agree on that without a connection, from the positions that the operator passes to all.
// Without positions, they agree on a group's first surviving voter, which may be stale.
//
// A recovery runs offline, on a copy of the survivor's Raft directory. In-process stand-ins for the
// other voters let that broker win an election and remove them. The copy replaces the directory
// atomically, so after a crash the metadata is either unchanged or fully recovered. No goroutine
// outlives Run.
//
// A cluster's only broker can also recover from the loss of its own Raft directory. It then builds
// a new directory from the Copy that it keeps in its data directory.
package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"path/filepath"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/services/host/machine"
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
	MachineOf(shard uint64) raft.MachineFactory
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
	// Positions are those of all survivors, this one included. Without them, several survivors
	// are not compared: see Report.Uncompared.
	Positions []Position
	// Boot has been raised and synced on this broker's disk, as for a start.
	Boot storage.Boot
	// Decide receives the plan. Nothing changes unless it returns true.
	Decide func(Report) bool
	// Rebuild is called after consent, and returns the state from which the
	// recovered groups restart. Root is ignored unless it is recovered here.
	Rebuild func(Report) (Metadata, error)
	// Fallback, if not nil, is called with the cause if the Raft directory is damaged or missing.
	// It returns the state to start from instead, and must fail if the cluster has other brokers.
	Fallback func(cause error) (Metadata, error)
}

// Run makes a stopped broker the only voter of the groups that have permanently lost their quorum,
// and of which it has the most current replica. It keeps every entry up to the broker's position.
// If other survivors recover all groups, it changes nothing and does not call Decide; without
// positions, that is ErrNotCompared. Once the logs were read, the report has the position and the
// brokers even with an error.
//
// Errors: ErrNotCompared, storage.ErrDataDirRefused (the directory is in use, foreign or lost),
// storage.ErrConflict with the obstacle, storage.ErrUnavailable, and disk errors.
func Run(ctx context.Context, cfg Config, deps Deps, req Request) (out Report, err error) {
	lock, err := raft.LockDir(deps.Disks, cfg.Dir)
	if err != nil {
		return out, fmt.Errorf("recover: %w", err)
	}
	defer func() { err = errors.Join(err, lock.Close()) }()
	dir, err := filepath.Abs(cfg.Dir)
	if err != nil {
		return out, fmt.Errorf("recover: %w", err)
	}
	copied, err := raft.PrepareSibling(deps.Disks, dir)
	if err != nil {
		return out, fmt.Errorf("recover: %w", err)
	}
	defer func() { err = errors.Join(err, deps.Disks.RemoveAll(copied)) }()
	cfg.Dir = copied
	cfg.Address = "127.0.0.1:0"
	cfg.Advertise = ""
	cfg.ElectionTimeout = recoverElection
	cfg.SnapshotEntries = math.MaxInt32 // only exports may see the overridden state
	out, err = recoverSibling(ctx, dir, cfg, deps, req)
	if errors.Is(err, errUnchanged) {
		return out, nil
	}
	if err != nil {
		return out, fmt.Errorf("recover: %w", err)
	}
	if out.Backup, err = raft.ExchangeDir(deps.Disks, dir, copied); err != nil {
		return out, fmt.Errorf("recover: %w", err)
	}
	return out, nil
}

// recoverSibling builds the replacement of the original directory in cfg.Dir.
func recoverSibling(ctx context.Context, original string, cfg Config, deps Deps, req Request) (out Report, err error) {
	err = raft.CopyDir(deps.Disks, original, cfg.Dir, cfg.ID, deps.Level)
	if err == nil {
		out, err = recoverCopy(ctx, cfg, deps, req)
	}
	if !raft.IsLost(err) || req.Fallback == nil {
		return out, err
	}
	if damage, ok := errors.AsType[*raft.DamageError](err); ok {
		err = &raft.DamageError{Dir: original, Reason: damage.Reason} // it may have shown in the copy
	}
	from, err := req.Fallback(err)
	if err != nil {
		return Report{}, err
	}
	if err := deps.Disks.RemoveAll(cfg.Dir); err != nil {
		return Report{}, err
	}
	return replaceDir(ctx, cfg, deps, req, from)
}

var errUnchanged = errors.New("the recovery was declined, or is left to other survivors")

// recoverElection replaces the configured election timeout, because all voters are in this process.
// They share one disk, and each must sync its vote in that time.
const recoverElection = time.Second

// survivor runs the surviving broker's replicas, with stand-ins for the other voters.
type survivor struct {
	node     Node
	cfg      Config
	disks    machine.Disks
	lost     func(storage.BrokerID) bool
	standIns *raft.StandIns
	out      Report
	boot     storage.Boot
	// namedLost counts Request.Lost, which can include brokers that this one does not know.
	namedLost int
}

// newSurvivor opens the directory without starting any replica.
func newSurvivor(ctx context.Context, cfg Config, deps Deps, req Request) (s *survivor, err error) {
	addresses := &raft.LocalAddresses{}
	deps.Addresses, deps.TLS = addresses, nil
	node, err := deps.Open(ctx, cfg.Config, deps.Deps)
	if err != nil {
		return nil, err
	}
	addresses.Set(cfg.ID.Broker, node.Host().Address)
	s = &survivor{
		node: node, cfg: cfg, disks: deps.Disks, boot: req.Boot, namedLost: len(req.Lost),
		standIns: raft.NewStandIns(cfg.Config, cfg.ID.Cluster, deps.Deps, addresses),
	}
	s.lost = func(b storage.BrokerID) bool {
		return b != cfg.ID.Broker && (req.Lost == nil || slices.Contains(req.Lost, b))
	}
	return s, nil
}

// openSurvivor opens the copied directory and starts its replicas.
func openSurvivor(ctx context.Context, cfg Config, deps Deps, req Request) (*survivor, error) {
	s, err := newSurvivor(ctx, cfg, deps, req)
	if err != nil {
		return nil, err
	}
	if err := s.startAll(ctx); err != nil {
		return nil, errors.Join(err, s.close())
	}
	return s, nil
}

func (s *survivor) close() error { return errors.Join(s.standIns.Close(), s.node.Close()) }

// recoverCopy runs the recovery on a copy of the Raft directory. The caller swaps the copy in only
// after a success, so a failure or a crash at any step leaves the original as it was.
func recoverCopy(ctx context.Context, cfg Config, deps Deps, req Request) (out Report, err error) {
	if slices.Contains(req.Lost, cfg.ID.Broker) {
		return out, fmt.Errorf("broker %s is this broker: list only brokers whose disks are lost: %w",
			cfg.ID.Broker, storage.ErrInvalid)
	}
	s, err := openSurvivor(ctx, cfg, deps, req)
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, s.close()) }()
	if out, err = s.planGroups(req); err != nil {
		return out, err
	}
	if len(out.Recovered) == 0 {
		return out, errUnchanged
	}
	if len(out.Followed) > 0 {
		if err := s.restartFromExports(ctx, out.Followed); err != nil {
			return out, err
		}
		reopened, err := openSurvivor(ctx, cfg, deps, req)
		if err != nil {
			return out, err
		}
		s = reopened
	}
	s.out = out
	if err := s.recoverGroups(ctx); err != nil {
		return out, err
	}
	if err := s.declareBrokersLost(ctx); err != nil {
		return out, err
	}
	if err := s.buildReport(ctx); err != nil {
		return out, err
	}
	if err := s.rebuildState(req); err != nil {
		return s.out, err
	}
	if err := s.skipNumbers(ctx); err != nil {
		return s.out, err
	}
	if err := s.restartFromExports(ctx, out.Recovered); err != nil {
		return s.out, err
	}
	return s.out, s.recordRecoveries()
}

// planGroups compares the survivors, and decides which groups this broker recovers.
func (s *survivor) planGroups(req Request) (out Report, err error) {
	own, nonVoting, err := s.readPosition(req.Lost)
	if err != nil {
		return out, err
	}
	out = Report{Cluster: s.cfg.ID.Cluster, Broker: s.cfg.ID.Broker, Position: own}
	out.GivenUp, out.Left = s.divideBrokers(s.node.CachedState())
	// Without a list, all other brokers count as lost. If a group's voters have in fact survived,
	// recovering it here would give the group two histories.
	if req.Lost == nil && len(nonVoting) > 0 {
		kind := storage.ErrInvalid
		if len(nonVoting) == len(own.Groups) {
			kind = storage.ErrConflict
		}
		return out, fmt.Errorf("some metadata groups have voters only on other brokers, which may have survived: "+
			"list the brokers whose disks are lost in --lost: %w", kind)
	}
	errQuorum := fmt.Errorf("every metadata group still has a quorum: start the survivors: %w", storage.ErrConflict)
	if len(req.Positions) == 0 && !slices.ContainsFunc(own.Groups, func(g GroupPosition) bool { return !g.Quorum }) {
		return out, errQuorum
	}
	// Each group must be recovered by exactly one survivor. Both assignments below give the same
	// result on every survivor, but only the comparison of positions finds the newest replica.
	var groups []Assignment
	positions, err := checkPositions(own, req.Positions, out.Left)
	if out.Uncompared = len(req.Positions) == 0 && errors.Is(err, ErrNotCompared); out.Uncompared {
		groups, err = s.assignToVoters(own, out.Left)
	} else if err == nil {
		groups = assignGroups(positions)
	}
	if err != nil {
		return out, err
	}
	if groups[0].Entry == 0 {
		return out, fmt.Errorf("this broker's replica of the root group is empty: pass its position to the "+
			"other survivors, or restore a new cluster from the bucket: %w", storage.ErrConflict)
	}
	if !slices.ContainsFunc(groups, func(a Assignment) bool { return !a.Quorum }) {
		return out, errQuorum
	}
	if err := checkReachesFloor(s.node.CachedState().Level, groups[0].Quorum); err != nil {
		return out, err
	}
	out.Groups = groups
	out.Recovered = out.RecoveredBy(out.Broker)
	out.Followed = slices.DeleteFunc(nonVoting, func(shard uint64) bool { return !out.recovers(shard) })
	if out.Uncompared && len(out.Recovered) == 0 {
		return out, fmt.Errorf("%w, so no metadata group can be recovered here: run --dry-run on every survivor, "+
			"and pass all positions in --positions: %w", ErrNotCompared, storage.ErrConflict)
	}
	return out, checkSplits(out)
}

// checkSplits refuses to recover the source of a split, if another survivor recovers the root group
// without a comparison. That one may have missed the split, and no shard would then own its arc.
func checkSplits(r Report) error {
	if !r.Uncompared || r.recovers(raft.RootShard) || r.Groups[0].Quorum {
		return nil
	}
	for _, g := range r.Groups {
		if g.Source != 0 && r.recovers(g.Source) {
			return fmt.Errorf("%w, and broker %s may have missed a split of group %s, whose topics would then stay "+
				"unavailable: run --undo on each recovered survivor, then --dry-run on every one, and pass all "+
				"positions in --positions: %w",
				ErrNotCompared, r.Groups[0].Broker, raft.GroupName(g.Source), storage.ErrConflict)
		}
	}
	return nil
}

// checkReachesFloor refuses a recovery that could leave a cluster that no version starts (INV-M18).
// A recovered shard is at the floor, which an older version refuses. The root group rises past its
// lost brokers only if it is recovered too, and otherwise this version would wait for them.
func checkReachesFloor(level storage.Level, keepsRoot bool) error {
	if keepsRoot && level < storage.FloorLevel {
		return fmt.Errorf("the cluster is at feature level %d, and its root group still has a quorum: recover it "+
			"with the previous version, and upgrade afterwards: %w", level, storage.ErrConflict)
	}
	return nil
}

// assignToVoters gives each group to its first surviving voter, or else to the first survivor. The
// command may be run on every survivor, so the choice must not depend on where it runs.
func (s *survivor) assignToVoters(own Position, survivors []root.Broker) (groups []Assignment, err error) {
	for _, g := range own.Groups {
		log, err := s.readLog(g.Shard)
		if err != nil {
			return nil, err
		}
		if len(log.Voters) == 0 {
			return nil, fmt.Errorf("%w, and this broker has no replica of group %s, whose topics could stay "+
				"unavailable: run --dry-run on every survivor, and pass all positions in --positions: %w",
				ErrNotCompared, raft.GroupName(g.Shard), storage.ErrConflict)
		}
		a := Assignment{g, survivors[0].ID}
		if i := slices.IndexFunc(log.Voters, func(r voters.Replica) bool { return !s.lost(r.Broker) }); i >= 0 {
			a.Broker = log.Voters[i].Broker
		}
		groups = append(groups, a)
	}
	return groups, nil
}

// divideBrokers returns the lost brokers and the survivors.
func (s *survivor) divideBrokers(st *root.State) (lost, survivors []root.Broker) {
	for _, b := range st.Brokers {
		if s.lost(b.ID) {
			lost = append(lost, b)
		} else {
			survivors = append(survivors, b)
		}
	}
	return lost, survivors
}

// rebuildState asks for consent and sets the state that is exported. Every later
// replica starts from that snapshot, so no log entry describes the change.
func (s *survivor) rebuildState(req Request) error {
	if !req.Decide(s.out) {
		return errUnchanged
	}
	next, err := req.Rebuild(s.out)
	if err != nil {
		return err
	}
	if !s.out.recovers(raft.RootShard) {
		next.Root = nil
	} else if s.out.Uncompared {
		next.Root = cmp.Or(next.Root, s.node.CachedState()).SkipVnodeIDs(skippedVnodeIDs + s.computeExtraSkip())
	}
	s.node.OverrideSnapshots(next)
	return nil
}

// recoverGroups makes this broker the only voter of the groups that it recovers.
func (s *survivor) recoverGroups(ctx context.Context) error {
	var g each.ErrGroup
	g.SetLimit(4)
	for _, shard := range s.out.Recovered {
		if err := s.prepareElection(ctx, shard); err != nil {
			return errors.Join(fmt.Errorf("group %s: %w", raft.GroupName(shard), err), g.Wait())
		}
		g.Go(func() error {
			if err := s.takeOver(ctx, shard); err != nil {
				return fmt.Errorf("group %s: %w", raft.GroupName(shard), err)
			}
			return nil
		})
	}
	return g.Wait()
}

// prepareElection starts stand-ins for the other voters of a group, or bootstraps a missing group.
func (s *survivor) prepareElection(ctx context.Context, shard uint64) error {
	log, err := s.readLog(shard)
	if err != nil {
		return err
	}
	if len(log.Voters) == 0 {
		return s.bootstrapGroup(ctx, shard)
	}
	for _, v := range log.Voters {
		if v.Broker == s.cfg.ID.Broker {
			continue
		}
		if err := s.standIns.Start(ctx, shard, v); err != nil {
			return err
		}
	}
	return nil
}

// takeOver wins the leadership of a group with the stand-ins' votes, and removes all other voters.
func (s *survivor) takeOver(ctx context.Context, shard uint64) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for {
		ms, err := s.node.Host().AwaitMembership(ctx, shard)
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
	if !s.out.recovers(raft.RootShard) {
		return nil
	}
	st, err := s.node.ReadState(ctx)
	if err != nil {
		return fmt.Errorf("group %s: %w", raft.GroupName(raft.RootShard), err)
	}
	give := &root.GiveUpBrokers{}
	s.out.GivenUp, s.out.Left = s.divideBrokers(st) // the election may have committed more
	for _, b := range s.out.GivenUp {
		give.IDs = append(give.IDs, b.ID)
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
