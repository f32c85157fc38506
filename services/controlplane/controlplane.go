package controlplane

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/quota"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

// ControlPlane bundles a Core with its typed clients. They are embedded so that a service can
// declare one interface with just the methods that it needs. All are safe for concurrent use.
type ControlPlane struct {
	Core
	Topics
	TopicCache
	Segments
	Policies
	Brokers
	ConsumerGroups
	Transactions
	Schemas
	Tiering
}

// Core runs this broker's replicas of the Raft groups. It routes a topic name to its metadata
// shard, proposes commands and reads state.
type Core struct {
	// Reconciler maintains the members and leaders of the Raft groups. Run runs it.
	Reconciler *Reconciler
	// Splitter manages vnode splits. Run runs it.
	Splitter *Splitter

	cfg  Config
	id   Identity
	deps Deps
	log  *slog.Logger
	host *raft.Host

	copier *metadataCopier

	root       *rootReplica
	routes     atomic.Pointer[routing] // from the recorded ring; replaced when it changes
	replicas   sync.Map                // vnode id -> *vnodeReplica
	boot       atomic.Uint64           // 0: not registered
	registered atomic.Bool             // Register has succeeded
	start      metadata.Nonce          // makes Register idempotent within this start

	quota   quota.Ranges
	changes watch.Hub
	// groupChanges is keyed by metadata.GroupID.Key, and groupTopicChanges by the group's topic.
	groupChanges, groupTopicChanges watch.Hub
	membershipChanges               watch.Hub // of Kafka groups; it has no keys

	roots    watch.Signal // fired after each change of the root state
	rerouted watch.Signal // fired when the ring or the arcs of a local replica change

	stopOnce sync.Once
	stopped  chan struct{} // closed when a replica has stopped; then stopErr is set
	stopErr  error

	closeOnce sync.Once
	closed    chan struct{}
}

// Open starts the Raft host and the root replica, bootstraps the cluster if id allows and requires
// that, and waits until the root group is readable. The metadata shards start in Register.
//
// Errors: storage.ErrNewerFormat (the directory has a higher feature level, and is unchanged),
// storage.ErrDataDirRefused (in use, owned by another broker or cluster, or lost: see
// raft.IsLost), storage.ErrInvalid (configuration), storage.ErrUnavailable (no root quorum).
func Open(ctx context.Context, cfg Config, id Identity, deps Deps) (*ControlPlane, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("open control plane: %w", err)
	}
	if id.Broker == 0 || id.Cluster.IsZero() || (id.Bootstrapping && id.Joining) {
		return nil, fmt.Errorf("open control plane: no broker or cluster id, or both bootstrapping and joining: %w",
			storage.ErrInvalid)
	}
	c := newControlPlane(cfg, id, deps)
	var err error
	c.start = id.Start
	if err = c.fillNonce(&c.start); err != nil {
		return nil, fmt.Errorf("open control plane: %w", err)
	}
	// Check the directory's owner and feature level before writing anything.
	fresh, err := raft.InspectDir(c.deps.Disks, c.cfg.Dir, id.raftIdentity(), c.deps.Level)
	if err != nil {
		return nil, fmt.Errorf("open control plane: %w", err)
	}
	if fresh && !id.Bootstrapping && !id.Joining {
		return nil, fmt.Errorf("open control plane: %w", raft.NewNoMetadataError(c.cfg.Dir, id.Broker))
	}
	if c.host, err = raft.Open(ctx, c.cfg.raftConfig(), id.raftIdentity(), c.deps.raftDeps(),
		c.raftEvents()); err != nil {
		return nil, fmt.Errorf("open control plane: %w", err)
	}
	if err := c.openRoot(ctx); err != nil {
		c.host.Close()
		return nil, fmt.Errorf("open control plane: %w", err)
	}
	return c, nil
}

// ReadDirOwner returns the cluster and broker that own a Raft directory, or "" if it is unused.
func ReadDirOwner(disks machine.Disks, dir string) (string, error) {
	line, err := disks.ReadFile(filepath.Join(dir, raft.IdentityFile))
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	return strings.TrimSpace(string(line)), err
}

// newControlPlane does no I/O.
func newControlPlane(cfg Config, id Identity, deps Deps) *ControlPlane {
	cp := &ControlPlane{Core: Core{cfg: cfg.withDefaults(), id: id, deps: deps.withDefaults(),
		stopped: make(chan struct{}), closed: make(chan struct{})}}
	c := &cp.Core
	cp.Topics = Topics{c}
	cp.TopicCache = TopicCache{c}
	cp.Segments = Segments{c}
	cp.Policies = Policies{c}
	cp.Brokers = Brokers{c}
	cp.ConsumerGroups = ConsumerGroups{c}
	cp.Transactions = Transactions{c}
	cp.Schemas = Schemas{c}
	cp.Tiering = Tiering{c}
	c.Reconciler = &Reconciler{core: c, opened: time.Now()}
	c.Splitter = &Splitter{core: c}
	c.copier = &metadataCopier{core: c, turn: make(chan struct{}, 1)}
	c.log = c.deps.Logger
	c.root = &rootReplica{c: c}
	c.routes.Store(&routing{})
	c.root.publish(root.New(c.deps.Level).State())
	return cp
}

// raftEvents returns the callbacks for the Raft host.
func (c *Core) raftEvents() raft.Events {
	return raft.Events{
		Leader:   c.leaderChanged,
		Members:  c.Reconciler.Invalidate,
		Deleted:  c.Reconciler.OnReplicaRemoved,
		Recorded: c.registeredAddress,
		Owner:    func(replica uint64) (storage.BrokerID, bool) { return ownerOf(c.root.state.Load(), replica) },

		Applied:     c.Reconciler.lastApplied,
		HistoryLost: func(shard uint64) error { return c.Reconciler.keepOmitted(shard, nil) },
	}
}

func (d Deps) withDefaults() Deps {
	if d.Logger == nil {
		d.Logger = slog.New(slog.DiscardHandler)
	}
	if d.Network == nil {
		d.Network = machine.OSNetwork{}
	}
	if d.Disks == nil {
		d.Disks = machine.OSDisks{}
	}
	if d.Now == nil {
		d.Now = time.Now
	}
	if d.Rand == nil {
		d.Rand = rand.Reader
	}
	if d.Level == 0 {
		d.Level = storage.CurrentLevel
	}
	if d.SaveLevel == nil {
		d.SaveLevel = func(storage.Level) error { return nil }
	}
	if d.Alive == nil {
		d.Alive = func(storage.BrokerID) bool { return true }
	}
	if d.Brokers == nil {
		d.Brokers = func() []placement.Broker { return nil }
	}
	return d
}

// Run reconciles the Raft groups and monitors the local replicas. It returns nil when ctx is done
// or after Close, and ErrRemoved if this broker was removed. It returns
// storage.ErrNewerFormat if a replica stopped at an unsupported feature level. All calls then fail,
// and the process must exit with code 78.
func (c *Core) Run(ctx context.Context) error {
	var loops jobs.Group
	defer loops.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	loops.Start(ctx, "raft-membership", c.Reconciler.membershipLoop)
	loops.Start(ctx, "raft-rejoin", c.Reconciler.rejoinLoop)
	loops.Start(ctx, "raft-disk-reserve", c.host.Reserve.Run)
	loops.Start(ctx, "raft-log-floor", c.host.SyncFloor)
	loops.Start(ctx, "metadata-copy", c.copier.run)
	loops.Start(ctx, "shard-catch-up", c.awaitVnodesLoop)
	loops.Start(ctx, "shard-probes", c.monitorContact)
	loops.Start(ctx, "shard-replicas", c.followRing)
	if !c.deps.manualSplits {
		loops.Start(ctx, "shard-split", c.Splitter.Run)
	}
	select {
	case <-ctx.Done():
		return nil
	case <-c.closed:
		return nil
	case <-c.stopped:
		return c.stopErr
	}
}

// Close stops the replicas and the Raft host. Acknowledged commands are already durable. In-flight
// calls fail with storage.ErrClosed.
func (c *Core) Close() error {
	c.closeOnce.Do(func() {
		close(c.closed)
		c.host.Close()
		if _, err := c.copier.update(context.Background(), false); err != nil {
			c.log.Warn("failed to update the copy of the metadata", "err", err)
		}
	})
	return nil
}

// RaftFloor returns how far the Raft log is durable, for Identity.RaftFloor. It also works after
// Close.
func (c *Core) RaftFloor() string { return c.host.Floor() }

// stop records the first reason for which a replica stopped.
func (c *Core) stop(err error) {
	c.stopOnce.Do(func() {
		if errors.Is(err, storage.ErrNewerFormat) {
			// So that the next start of this build refuses before it touches anything.
			if werr := errors.Join(c.deps.SaveLevel(c.deps.Level+1),
				raft.WriteLevel(c.deps.Disks, c.cfg.Dir, c.deps.Level+1)); werr != nil {
				c.log.Warn("failed to save the feature level", "err", werr)
			}
		}
		c.stopErr = err
		close(c.stopped)
	})
}

// checkRunning returns why no call can succeed any more, or nil.
func (c *Core) checkRunning() error {
	select {
	case <-c.stopped:
		return c.stopErr
	case <-c.closed:
		return storage.ErrClosed
	default:
		return nil
	}
}

func (c *Core) now() storage.Time { return storage.Time(c.deps.Now().UnixNano()) }
