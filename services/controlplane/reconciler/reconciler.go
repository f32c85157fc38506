// Package reconciler maintains the membership and leadership of the metadata Raft groups.
//
//   - members.go applies the changes that package voters plans, in the groups that this broker
//     leads.
//   - leaders.go balances leadership, and moves it off an impaired or stopping broker.
//   - rejoin.go replaces a local replica that its group has removed.
//   - split.go reports whether the new group of a vnode split is ready.
//
// The loops are level-triggered, so they resume after a crash from the Raft state and the durable
// replica numbers. No lock is held during I/O.
package reconciler

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	sm "github.com/lni/dragonboat/v4/statemachine"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/storage"
)

// Config holds the settings of a Reconciler. See controlplane.Config.
type Config struct {
	Self                                        storage.BrokerID
	ElectionTimeout, ReplaceAfter, BalanceAfter time.Duration
}

// Node is the control plane core that a Reconciler works on.
type Node interface {
	Host() *raft.Host
	// Boot is 0 until this start is registered.
	Boot() storage.Boot
	Replicas() []raft.LocalReplica
	CachedState() *root.State
	CachedVnode(uint32) *metadata.View
	// MachineOf returns the state machine factory of a group.
	MachineOf(shard uint64) sm.CreateConcurrentStateMachineFunc
	// Read does a linearizable read of a group.
	Read(ctx context.Context, shard uint64) (any, error)
	// SetLeader updates the cached leader of a group.
	SetLeader(shard, leader uint64)
	// Stop fails the node permanently. Err then returns the cause.
	Stop(error)
	Err() error
}

// Deps are the collaborators of a Reconciler. See controlplane.Deps for the functions.
type Deps struct {
	Node        Node
	RootChanged *watch.Signal
	Stopped     <-chan struct{} // closed by Node.Stop
	Closed      <-chan struct{} // closed when the node is closed
	Logger      *slog.Logger

	Alive, Impaired func(storage.BrokerID) bool
	Brokers         func() []placement.Broker
	Probe           func(ctx context.Context, b storage.BrokerID, group uint64, number uint32) (storage.Boot, error)
	Ask             func(context.Context) (Assignment, error)
}

// Reconciler maintains the Raft groups from one broker. It is safe for concurrent use.
type Reconciler struct {
	cfg    Config
	deps   Deps
	node   Node
	log    *slog.Logger
	opened time.Time
	groups groups

	rejoining sync.Map // groups whose new local replica has not caught up

	seeking atomic.Bool   // the goroutine that sets it owns the next two fields
	askedAt time.Time     // when peers were last asked for this broker's replica numbers
	askWait time.Duration // delay before they are asked again
}

// New returns a reconciler. It does not call the node, whose Raft host need not be open yet.
func New(cfg Config, deps Deps) *Reconciler {
	return &Reconciler{cfg: cfg, deps: deps, node: deps.Node, log: deps.Logger, opened: time.Now()}
}

// Run reconciles until ctx is done or the node stops.
func (rc *Reconciler) Run(ctx context.Context) error { return rc.WithRejoin(ctx, rc.membershipLoop) }

// Invalidate notes that the members or the leader of a group may have changed. It does not block.
func (rc *Reconciler) Invalidate(shard uint64) { rc.groups.markDirty(shard) }

// CachedMembers returns the last known members of a group, and what its next membership change is
// waiting for.
func (rc *Reconciler) CachedMembers(shard uint64) (members voters.Members, waitsFor string) {
	v, _ := rc.groups.getView(shard)
	return v.members, v.waits
}

// IsRejoining reports whether the local replica of a group was restarted and has not caught up.
func (rc *Reconciler) IsRejoining(shard uint64) bool {
	_, ok := rc.rejoining.Load(shard)
	return ok
}

// isLocalReplica reports whether a Raft id is that of a replica of this broker.
func (rc *Reconciler) isLocalReplica(replica uint64) bool {
	_, ok := voters.Of(rc.cfg.Self, replica)
	return ok
}
