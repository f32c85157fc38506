package controlplane

import (
	"context"

	sm "github.com/lni/dragonboat/v4/statemachine"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// internals exposes the private operations of a Core to its subpackages. It implements
// reconciler.Node, splitter.Node and recovery.Node, which document the methods.
type internals struct{ *ControlPlane }

func (c internals) Host() *raft.Host               { return c.host }
func (c internals) Boot() storage.Boot             { return storage.Boot(c.boot.Load()) }
func (c internals) Replicas() []raft.LocalReplica  { return c.listReplicas() }
func (c internals) SetLeader(shard, leader uint64) { c.leaderChanged(shard, leader) }
func (c internals) Stop(err error)                 { c.stop(err) }
func (c internals) Err() error                     { return c.checkRunning() }

func (c internals) CachedVnode(v uint32) *metadata.View { return c.replicaOf(v).view.Load() }

func (c internals) Read(ctx context.Context, shard uint64) (any, error) { return c.read(ctx, shard) }

func (c internals) Apply(ctx context.Context, cmd root.Command) error { return c.applyRoot(ctx, cmd) }

func (c internals) RootError(res root.Result) error { return rootError(res) }

func (c internals) CheckLevel(ctx context.Context, needs storage.Level) error {
	return c.checkFeatureLevel(ctx, needs)
}

func (c internals) ApplyToVnode(ctx context.Context, vnode uint32, cmd metadata.Command) error {
	res, err := c.proposeVnode(ctx, c.replicaOf(vnode), cmd, storage.RangeID{})
	if err != nil {
		return err
	}
	return commandError(res)
}

func (c internals) RaftLeader(vnode uint32) storage.BrokerID {
	if b, ok := c.brokerOf(c.replicaOf(vnode).leader.Load()); ok {
		return b
	}
	return 0
}

func (c internals) MachineOf(shard uint64) sm.CreateConcurrentStateMachineFunc {
	if shard == raft.RootShard {
		return c.root.create
	}
	return c.replicaOf(uint32(shard - raft.VnodeShard)).create
}

func (c internals) Start(shard uint64) error {
	if err := c.host.Start(shard, false, false, c.MachineOf(shard)); err != nil {
		return err
	}
	if shard == raft.RootShard {
		c.root.started.Store(true)
	} else {
		c.replicaOf(uint32(shard - raft.VnodeShard)).started.Store(true)
	}
	return nil
}

func (c internals) OverrideSnapshots(m recovery.Metadata) {
	c.root.Override.Store(m.Root)
	for vnode, view := range m.Vnodes {
		c.replicaOf(vnode).Override.Store(view)
	}
}

// Recover calls recovery.Run on the Raft directory of a stopped broker.
func Recover(ctx context.Context, cfg Config, id Identity, deps Deps, req recovery.Request) (recovery.Report, error) {
	open := func(ctx context.Context, hostCfg raft.Config, hostDeps raft.Deps) (_ recovery.Node, err error) {
		c := newControlPlane(Config{Dir: hostCfg.Dir, CommandTimeout: cfg.CommandTimeout}, id, deps)
		hostCfg.CommandTimeout = c.cfg.CommandTimeout
		c.host, err = raft.Open(ctx, hostCfg, id.raftIdentity(), hostDeps, c.raftEvents())
		return internals{c}, err
	}
	return recovery.Run(ctx, recovery.Config{Config: cfg.raftConfig(), ID: id.raftIdentity()}, recovery.Deps{
		Deps: deps.withDefaults().raftDeps(), Open: open,
	}, req)
}
