package raft

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"
	sm "github.com/lni/dragonboat/v4/statemachine"

	"github.com/malachilog/malachi/services/controlplane/raft/diskreserve"
	"github.com/malachilog/malachi/services/controlplane/raft/logstore"
	"github.com/malachilog/malachi/services/controlplane/raft/rafttransport"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

// Attempt timeouts. Requests to a dead or unconnected leader are dropped silently, so they must be
// retried. Proposals wait longer each time, because a retry costs a log entry.
const (
	ReadAttempt    = 300 * time.Millisecond
	proposeAttempt = 400 * time.Millisecond // the first
	MemberAttempt  = 2 * time.Second
)

// Host runs this broker's Raft replicas with one directory and one listener.
type Host struct {
	cfg     Config
	id      Identity
	owner   func(replica uint64) (storage.BrokerID, bool)
	Address string // advertised address

	Numbers *replicaNumbers

	nh      *dragonboat.NodeHost
	library config.NodeHostConfig // what it was opened with
	disks   machine.Disks
	dir     machine.Root
	Reserve *diskreserve.Reserve
	lock    io.Closer
	log     *slog.Logger
	floor   *logstore.FloorWriter
	stored  []logstore.Replica // what the log store held before it was opened

	starting sync.Mutex // orders the starts of replicas and the additions to deleted
	deleted  sync.Map   // the shards of DeleteGroups

	readTimes sync.Map // by shard, the duration of the last read of Membership
	calls     libraryCalls
	guard     *historyGuard
}

// Events are callbacks that run on dragonboat's goroutines. They must not block.
type Events struct {
	Leader   func(shard, replica uint64)
	Members  func(shard uint64)
	Deleted  func(shard, replica uint64)
	Recorded func(storage.BrokerID) (string, bool)
	Owner    func(replica uint64) (storage.BrokerID, bool)
	// Applied returns the index of the last command that a group's local replica has applied.
	Applied func(shard uint64) uint64
	// HistoryLost durably saves the state of a replica for which HasLostHistory is true. It runs on
	// a goroutine of its own, so it may block. It can be called repeatedly.
	HistoryLost func(shard uint64) error
}

// Open locks and opens the directory and starts listening. It returns storage.ErrDataDirRefused if
// the directory is in use or has another owner, and a *DamageError if it has lost durable state.
func Open(ctx context.Context, cfg Config, id Identity, deps Deps, ev Events) (h *Host, err error) {
	lock, err := LockDir(deps.Disks, cfg.Dir)
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			_ = lock.Close()
		}
	}()
	h = &Host{cfg: cfg, id: id, owner: ev.Owner, disks: deps.Disks, lock: lock, log: deps.Logger}
	// Check again under the lock, in case another process claimed it.
	fresh, err := InspectDir(deps.Disks, cfg.Dir, id, deps.Level)
	if err != nil {
		return nil, err
	}
	previous, _ := logstore.ParseFloor(id.Floor) // zero if there is none
	if fresh {
		id.Floor = "" // it belongs to a directory that a recovery or a rejoin has given up
	}
	// Opening the log store would discard what follows the damage, so this check comes first.
	if h.stored, err = verifyFiles(deps.Disks, cfg.Dir, id); err != nil {
		return nil, err
	}
	dirFS, err := deps.Disks.OpenRoot(cfg.Dir)
	if err != nil {
		return nil, fmt.Errorf("open the Raft directory: %w", err)
	}
	defer func() {
		if err != nil {
			_ = dirFS.Close()
		}
	}()
	space, err := diskreserve.Open(cfg.Dir, dirFS, deps.Logger)
	if err != nil {
		return nil, fmt.Errorf("open the Raft directory: %w", err)
	}
	defer func() {
		if err != nil {
			space.Close()
		}
	}()
	// A new directory gets its floor before it is claimed, so Identity.Floor never applies to it.
	floor, err := logstore.OpenFloor(dirFS, previous)
	if err != nil {
		return nil, fmt.Errorf("open the Raft directory: %w", err)
	}
	defer func() {
		if err != nil {
			_ = floor.Close()
		}
	}()
	space.OnWALSync(floor.Raise)
	h.dir, h.Reserve, h.floor = dirFS, space, floor
	if fresh {
		if err := claimDir(deps.Disks, cfg.Dir, id); err != nil {
			return nil, err
		}
	}
	if err := h.prepareLibraryFiles(); err != nil {
		return nil, err
	}
	if h.Numbers, err = openNumbers(deps.Disks, cfg.Dir, id); err != nil {
		return nil, err
	}
	routeRaftLog(deps.Logger)
	if err := h.listen(ctx, deps, ev); err != nil {
		return nil, err
	}
	return h, nil
}

// prepareLibraryFiles removes the obstacles that a new hostname or a crash has left for dragonboat.
func (h *Host) prepareLibraryFiles() error {
	hostname, err := os.Hostname()
	if err != nil {
		return fmt.Errorf("open the Raft directory: %w", err)
	}
	if err := adoptHostname(h.disks, h.cfg.Dir, hostname, h.id); err != nil {
		return err
	}
	h.Reserve.ServeSnapshotsFrom(hostname)
	if err := removeCorruptHostID(h.disks, h.cfg.Dir); err != nil {
		return fmt.Errorf("open the Raft directory: %w", err)
	}
	return nil
}

// listen binds the configured address and starts dragonboat.
func (h *Host) listen(ctx context.Context, deps Deps, ev Events) error {
	wanted, _, err := net.SplitHostPort(h.cfg.Address)
	if err != nil {
		return fmt.Errorf("raft address %q: %w", h.cfg.Address, storage.ErrInvalid)
	}
	at := h.cfg.Address
	if wanted == "" {
		wanted, at = "127.0.0.1", "127.0.0.1"+at
	}
	port, err := rafttransport.Listen(ctx, deps.Network, at, deps.TLS, deps.Logger)
	if errors.Is(err, syscall.EADDRINUSE) {
		return fmt.Errorf("raft address %s is in use: %w", at, err)
	}
	if err != nil { // not a problem with the directory
		return fmt.Errorf("listen for raft on %s: %w", at, err)
	}
	port.Dial = deps.Dial
	h.guardHistory(port, deps, ev)
	if h.Address = h.cfg.Advertise; h.Address == "" {
		h.Address = net.JoinHostPort(wanted, port.Number())
	}
	h.library = h.nodeHostConfig(port, deps, ev)
	if h.nh, err = newNodeHost(h.library); err != nil {
		return errors.Join(hostError(err, h.cfg.Dir), port.Release())
	}
	h.guard.isOpen.Store(true)
	return nil
}

// newNodeHost converts dragonboat's panic or nil result for a corrupt directory into an error.
func newNodeHost(c config.NodeHostConfig) (nh *dragonboat.NodeHost, err error) {
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("the Raft directory is damaged (%v): %w", r, storage.ErrDataDirRefused)
		}
	}()
	nh, err = dragonboat.NewNodeHost(c)
	if nh == nil && err == nil {
		err = fmt.Errorf("the Raft directory is damaged: %w", storage.ErrDataDirRefused)
	}
	return nh, err
}

// hostError translates dragonboat's errors. They are not exported, so it matches their text.
func hostError(err error, dir string) error {
	text := err.Error()
	switch {
	case strings.Contains(text, "failed to lock data directory"):
		return fmt.Errorf("%s is in use by another process: %w", dir, storage.ErrDataDirRefused)
	case strings.Contains(text, "NodeHostID"), strings.Contains(text, "deployment"):
		return fmt.Errorf("%s belongs to another broker or cluster (%s): %w", dir, text, storage.ErrDataDirRefused)
	}
	return fmt.Errorf("open the Raft directory %s: %w: %w", dir, storage.ErrDataDirRefused, err)
}

func (h *Host) nodeHostConfig(port *rafttransport.Port, deps Deps, ev Events) config.NodeHostConfig {
	tick, _ := Ticks(h.cfg.ElectionTimeout)
	return config.NodeHostConfig{
		// Rejects messages and directories of other clusters.
		DeploymentID:   h.id.deployment(),
		NodeHostID:     nodeHostID(h.id.Broker),
		NodeHostDir:    h.cfg.Dir,
		RTTMillisecond: uint64(tick.Milliseconds()),
		RaftAddress:    h.Address,
		Expert: config.ExpertConfig{
			TransportFactory: port,
			FS:               h.Reserve.Protect(deps.Disks.RaftFS()),
			// One shard, so that all groups share an fsync. This is part of the on-disk format.
			Engine: config.EngineConfig{
				ExecShards: 1, CommitShards: 1, ApplyShards: 4, SnapshotShards: 2, CloseShards: 2,
			},
			LogDB: logDBConfig(),
			NodeRegistryFactory: &registryFactory{
				self: h.id.Broker, address: h.Address, others: deps.Addresses, owner: ev.Owner,
				recorded: ev.Recorded,
			},
		},
		RaftEventListener:   listener{ev: ev},
		SystemEventListener: listener{ev: ev},
	}
}

// logDBConfig keeps an idle process small: metadata is a few commands a second at most.
func logDBConfig() config.LogDBConfig {
	c := config.GetTinyMemLogDBConfig()
	c.Shards = 1
	c.KVWriteBufferSize = 2 << 20
	c.KVMaxWriteBufferNumber = 4 // with two, dragonboat refuses proposals during every flush
	c.KVMaxBytesForLevelBase = 16 << 20
	c.KVTargetFileSizeBase = 2 << 20
	c.KVLRUCacheSize = 1 << 20
	return c
}

// Ticks returns the tick length and the ticks per election timeout. Dragonboat rejects timeouts
// below one tick, so a tick never exceeds the shortest attempt.
func Ticks(election time.Duration) (tick time.Duration, n uint64) {
	const minTicks = 10
	tick = max(10*time.Millisecond, election/minTicks)
	tick = min(tick, ReadAttempt/3)
	return tick, uint64(max(minTicks, election/tick))
}

func (h *Host) shardConfig(shard uint64, isSoleVoter, nonVoting bool) config.Config {
	_, election := Ticks(h.cfg.ElectionTimeout)
	c := config.Config{
		ReplicaID:           h.Numbers.Replica(shard).ID(),
		ShardID:             shard,
		CheckQuorum:         true,
		PreVote:             true,
		ElectionRTT:         election,
		HeartbeatRTT:        election / 5,
		SnapshotEntries:     uint64(h.cfg.SnapshotEntries),
		CompactionOverhead:  uint64(h.cfg.SnapshotEntries)/20 + 1,
		MaxInMemLogSize:     64 << 20,
		OrderedConfigChange: true, // makes membership changes compare-and-set
		IsNonVoting:         nonVoting,
	}
	if isSoleVoter {
		// A sole voter can elect itself immediately. If the group grows, it gets the full timeout
		// at the next start.
		c.ElectionRTT, c.HeartbeatRTT = 5, 1
	}
	return c
}

// Start starts the local replica of a group. A missing replica is created only if mayBootstrap is
// set or it is still joining. Otherwise Start returns a *DamageError, because an empty
// replica would forget its vote and state.
func (h *Host) Start(shard uint64, mayBootstrap, isSoleVoter bool, machine MachineFactory) error {
	if err := h.Numbers.checkAgainst(h.stored, shard); err != nil {
		return err
	}
	var members map[uint64]dragonboat.Target
	replica := h.Numbers.Replica(shard).ID()
	joined, joining := h.Numbers.JoinState(shard)
	join := false
	if !h.nh.HasNodeInfo(shard, replica) {
		switch {
		case joining:
			join = true
		case mayBootstrap && !joined:
			members = map[uint64]dragonboat.Target{replica: nodeHostID(h.id.Broker)}
		default:
			return newLostReplicaError(h.cfg.Dir, shard)
		}
	}
	// A replica that joined always starts as a non-voter, and learns of its promotion from its log.
	// An initial member must not.
	err := h.startReplica(members, join, machine, h.shardConfig(shard, isSoleVoter && !joined, joined))
	if err != nil && !errors.Is(err, dragonboat.ErrShardAlreadyExist) {
		return fmt.Errorf("start raft replica: %w", err)
	}
	return nil
}

// Restart restarts a replica that is the only voter of its group.
func (h *Host) Restart(ctx context.Context, shard uint64, machine MachineFactory) error {
	if err := h.nh.StopReplica(shard, h.Numbers.Replica(shard).ID()); err != nil &&
		!errors.Is(err, dragonboat.ErrShardNotFound) {
		return fmt.Errorf("stop raft replica: %w", err)
	}
	joined, _ := h.Numbers.JoinState(shard)
	for {
		err := h.startReplica(nil, false, machine, h.shardConfig(shard, true, joined))
		switch {
		case err == nil:
			return nil
		case !errors.Is(err, dragonboat.ErrShardAlreadyExist) || !Pause(ctx, err): // still stopping
			return fmt.Errorf("start raft replica again: %w", err)
		}
	}
}

// Running reports whether this broker runs a replica of a group.
func (h *Host) Running(shard uint64) bool {
	_, _, _, err := h.nh.GetLeaderID(shard)
	return !errors.Is(err, dragonboat.ErrShardNotFound)
}

// Leave stops a removed replica and deletes its data. It waits until a new one can start, because
// dragonboat crashes on two replicas of one group.
func (h *Host) Leave(ctx context.Context, shard uint64, old voters.Replica) error {
	if err := h.nh.StopReplica(shard, old.ID()); err != nil && !errors.Is(err, dragonboat.ErrShardNotFound) {
		return fmt.Errorf("stop raft replica: %w", err)
	}
	for {
		err := h.nh.RemoveData(shard, old.ID())
		if !errors.Is(err, dragonboat.ErrShardNotStopped) {
			return err
		}
		if !Pause(ctx, err) {
			return fmt.Errorf("stop raft replica: %w: %w", storage.ErrUnavailable, err)
		}
	}
}

// DeleteRemovedReplicas deletes the data of replicas that were removed from their groups.
func (h *Host) DeleteRemovedReplicas() error {
	for _, n := range h.nh.GetNodeHostInfo(dragonboat.NodeHostInfoOption{}).LogInfo {
		_, joining := h.Numbers.JoinState(n.ShardID)
		r, own := voters.Of(h.id.Broker, n.ReplicaID)
		if !own || joining || r.Number >= h.Numbers.Number(n.ShardID) {
			continue
		}
		if err := h.nh.RemoveData(n.ShardID, n.ReplicaID); err != nil &&
			!errors.Is(err, dragonboat.ErrShardNotStopped) {
			// Retried on the next call.
			return fmt.Errorf("delete a removed Raft replica: %w", err)
		}
	}
	return nil
}

// ChangeMembers applies a membership change if the membership is still at version.
func (h *Host) ChangeMembers(ctx context.Context, shard, version uint64, ch voters.Change) error {
	ctx, leave, ok := h.calls.enter(ctx, MemberAttempt)
	if !ok {
		return dragonboat.ErrClosed
	}
	defer leave()
	target := nodeHostID(ch.Broker)
	switch ch.Kind {
	case voters.Follow:
		return h.nh.SyncRequestAddNonVoting(ctx, shard, ch.ID(), target, version)
	case voters.Promote:
		return h.nh.SyncRequestAddReplica(ctx, shard, ch.ID(), target, version)
	case voters.Remove:
		return h.nh.SyncRequestDeleteReplica(ctx, shard, ch.ID(), version)
	case voters.Transfer:
		return h.nh.RequestLeaderTransfer(shard, ch.ID())
	}
	return nil
}

// Close stops dragonboat. If that blocks on a full disk, it returns anyway, and the directory stays
// locked until the process exits.
func (h *Host) Close() {
	closed := make(chan struct{})
	go func() {
		h.calls.stop()
		h.nh.Close()
		close(closed)
	}()
	h.Reserve.BeginShutdown()
	select {
	case <-closed:
		h.Reserve.Close()
		if err := h.floor.Close(); err != nil {
			h.log.Warn(floorWarning, "err", err)
		}
		_ = h.dir.Close()  // no writers remain
		_ = h.lock.Close() // must be last
	case <-h.Reserve.Stuck():
	}
}

// WithCommandTimeout gives ctx the command timeout unless it ends sooner.
func (h *Host) WithCommandTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, h.cfg.CommandTimeout)
}

// Propose retries cmd, which must be idempotent, until it is applied or ctx ends.
// storage.ErrUnavailable means that it was not accepted; storage.ErrOutcomeUnknown means that it
// may still be applied. Once it has a result, no earlier copy applies anymore, unless that was sent
// to a broker of a version without the filter in package rafttransport.
func (h *Host) Propose(ctx context.Context, shard uint64, cmd []byte) ([]byte, error) {
	ctx, cancel := h.WithCommandTimeout(ctx)
	defer cancel()
	session := h.nh.GetNoOPSession(shard)
	// Once any attempt was queued, it can still commit. Every later failure is then an unknown
	// outcome, even if the last attempt was rejected.
	wasQueued := false
	for wait := proposeAttempt; ; wait = wait * 3 / 2 {
		// Uncapped, because a large command can take seconds and each retry adds load.
		res, err := runCall(ctx, &h.calls, wait, func(ctx context.Context) (sm.Result, error) {
			return h.nh.SyncPropose(ctx, session, cmd)
		})
		switch {
		case err == nil:
			return res.Data, nil
		case errors.Is(err, dragonboat.ErrClosed) && wasQueued:
			return nil, fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, storage.ErrClosed)
		case errors.Is(err, dragonboat.ErrClosed):
			return nil, storage.ErrClosed
		case errors.Is(err, dragonboat.ErrPayloadTooBig):
			return nil, fmt.Errorf("%w: %w", storage.ErrTooLarge, err)
		case !wasRejected(err):
			wasQueued = true
		}
		if !Pause(ctx, err) {
			return nil, requestError(ctx, err, wasQueued)
		}
	}
}

// wasRejected reports whether dragonboat rejected a request before queuing it.
func wasRejected(err error) bool {
	isShardUnavailable := errors.Is(err, dragonboat.ErrShardNotReady) ||
		errors.Is(err, dragonboat.ErrShardNotInitialized) || errors.Is(err, dragonboat.ErrShardNotFound)
	hasNoTimeLeft := errors.Is(err, dragonboat.ErrTimeoutTooSmall) || errors.Is(err, dragonboat.ErrInvalidDeadline)
	return errors.Is(err, dragonboat.ErrSystemBusy) || isShardUnavailable || hasNoTimeLeft
}

// isTimeout reports whether an attempt failed only for lack of time.
func isTimeout(err error) bool {
	return errors.Is(err, context.DeadlineExceeded) || errors.Is(err, dragonboat.ErrTimeout) ||
		errors.Is(err, dragonboat.ErrTimeoutTooSmall) || errors.Is(err, dragonboat.ErrInvalidDeadline)
}

// requestError builds the error for a failed request.
func requestError(ctx context.Context, err error, wasQueued bool) error {
	kind := storage.ErrUnavailable
	if wasQueued {
		kind = storage.ErrOutcomeUnknown
	}
	if cerr := ctx.Err(); cerr != nil && isTimeout(err) {
		return fmt.Errorf("%w: no metadata quorum responded: %w", kind, cerr)
	} else if cerr != nil && !errors.Is(err, cerr) {
		return fmt.Errorf("%w: %w (%w)", kind, err, cerr)
	}
	return fmt.Errorf("%w: %w", kind, err)
}

// Pause delays the next attempt after an immediate failure. It returns false if ctx has ended.
func Pause(ctx context.Context, err error) bool {
	wait := time.Duration(0)
	if !errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, dragonboat.ErrTimeout) {
		wait = 10 * time.Millisecond
	}
	t := time.NewTimer(wait)
	defer t.Stop()
	select {
	case <-ctx.Done():
		return false
	case <-t.C:
		return ctx.Err() == nil
	}
}
