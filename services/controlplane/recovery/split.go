package recovery

import (
	"context"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
)

// startVnode starts the local replica of a vnode. A group that a split added may never have reached
// this broker. It is then bootstrapped again, uninitialized, if no other broker is left to have it.
func (s *survivor) startVnode(ctx context.Context, v root.Vnode) error {
	host, shard := s.node.Host(), raft.VnodeShard+uint64(v.ID)
	if v.Split == nil {
		return s.node.Start(shard)
	}
	if host.HasReplica(shard) {
		if err := s.node.Start(shard); err != nil {
			return err
		}
		if votes, _, err := s.listVoters(shard); err != nil || len(votes) > 0 {
			return err
		}
	}
	if slices.ContainsFunc(s.node.CachedState().Brokers, func(b root.Broker) bool {
		return b.ID != s.cfg.ID.Broker && !s.lost(b.ID)
	}) {
		s.absent = append(s.absent, shard)
		return nil
	}
	if err := host.Refound(ctx, shard, s.node.MachineOf(shard)); err != nil {
		return err
	}
	if err := s.node.Start(shard); err != nil {
		return err
	}
	_, err := s.node.ReadVnode(ctx, v.ID) // so that its membership is committed
	return err
}

// listReplicas returns the local replicas that belong to their groups.
func (s *survivor) listReplicas() []raft.LocalReplica {
	return slices.DeleteFunc(s.node.Replicas(), func(r raft.LocalReplica) bool {
		return slices.Contains(s.absent, r.Shard)
	})
}
