package controlplane

import (
	"context"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// recoveryNode implements recovery.Node, which documents the methods.
type recoveryNode struct{ *ControlPlane }

func (c recoveryNode) Host() *raft.Host                    { return c.host }
func (c recoveryNode) Replicas() []raft.LocalReplica       { return c.listReplicas() }
func (c recoveryNode) CachedVnode(v uint32) *metadata.View { return c.cachedVnode(v) }

func (c recoveryNode) Apply(ctx context.Context, cmd root.Command) error {
	return c.applyRoot(ctx, cmd)
}

// RaiseLevel does not examine the topics, because it repeats a raise that the cluster has made.
func (c recoveryNode) RaiseLevel(ctx context.Context, to storage.Level) error {
	st, err := c.readRoot(ctx)
	if err != nil {
		return err
	}
	return c.raiseLevel(ctx, st, to)
}

func (c recoveryNode) MachineOf(shard uint64) raft.MachineFactory {
	return c.machineOf(shard)
}

func (c recoveryNode) Start(shard uint64) error {
	if err := c.host.Start(shard, false, false, c.machineOf(shard)); err != nil {
		return err
	}
	if shard == raft.RootShard {
		c.root.started.Store(true)
	} else {
		c.replicaOf(uint32(shard - raft.VnodeShard)).started.Store(true)
	}
	return nil
}

func (c recoveryNode) OverrideSnapshots(m recovery.Metadata) {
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
		return recoveryNode{c}, err
	}
	return recovery.Run(ctx, recovery.Config{Config: cfg.raftConfig(), ID: id.raftIdentity()}, recovery.Deps{
		Deps: deps.withDefaults().raftDeps(), Open: open,
	}, req)
}
