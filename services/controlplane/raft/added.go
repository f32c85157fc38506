package raft

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"

	"github.com/malachilog/malachi/storage"
)

// StartAdded is Start for a group that was added after the bootstrap. The numbers file records the
// replica before it exists, which tells a group that never ran here from a lost replica.
// mayBootstrap must be set on one broker only, and only while the group holds no state.
func (h *Host) StartAdded(shard uint64, mayBootstrap, isSoleVoter bool, machine MachineFactory) error {
	if _, recorded := h.Numbers.Override(shard); !recorded {
		if h.HasReplica(shard) {
			return &DamageError{h.cfg.Dir, fmt.Errorf("%s does not list group %s", numbersFile, GroupName(shard))}
		}
		first := Numbered{Number: h.Numbers.Number(shard), Joining: !mayBootstrap, Founded: mayBootstrap}
		if err := h.Numbers.Put(map[uint64]Numbered{shard: first}); err != nil {
			return err
		}
	}
	return h.Start(shard, mayBootstrap, isSoleVoter, machine)
}

// HasReplica reports whether the directory holds this broker's current replica of a group.
func (h *Host) HasReplica(shard uint64) bool {
	return h.nh.HasNodeInfo(shard, h.Numbers.Replica(shard).ID())
}

// Refound replaces the local replica of a group, if any, with the only member of an empty group.
// Only a cluster recovery may do that, when no other replica is left.
func (h *Host) Refound(ctx context.Context, shard uint64, machine MachineFactory) error {
	old := h.Numbers.Replica(shard)
	if err := h.Leave(ctx, shard, old); err != nil {
		return err
	}
	if err := h.Numbers.Put(map[uint64]Numbered{shard: {Number: old.Number + 1, Founded: true}}); err != nil {
		return err
	}
	return h.Start(shard, true, true, machine)
}

// DeleteGroups stops and deletes the local replicas of the added groups that no longer exist.
func (h *Host) DeleteGroups(ctx context.Context, isRemoved func(shard uint64) bool) error {
	for _, shard := range slices.Collect(maps.Keys(*h.Numbers.own.Load())) {
		if !isRemoved(shard) {
			continue
		}
		h.starting.Lock()
		h.deleted.Store(shard, true)
		h.starting.Unlock()
		// Without the group's number, its earlier replicas could not be recognized as removed.
		if err := h.DeleteRemovedReplicas(); err != nil {
			return err
		}
		if err := h.Leave(ctx, shard, h.Numbers.Replica(shard)); err != nil {
			return err
		}
		// Last, so that the deletion is repeated after a crash.
		if err := h.Numbers.update(func(own map[uint64]Numbered) { delete(own, shard) }); err != nil {
			return err
		}
	}
	return nil
}

// IsDeleted reports whether DeleteGroups has begun to delete a group.
func (h *Host) IsDeleted(shard uint64) bool {
	_, deleted := h.deleted.Load(shard)
	return deleted
}

// startReplica refuses a deleted group. Callers may work from an older list of groups, and a
// replica that started again would block its deletion forever.
func (h *Host) startReplica(
	members map[uint64]dragonboat.Target, join bool, machine MachineFactory, cfg config.Config,
) error {
	h.starting.Lock()
	defer h.starting.Unlock()
	if h.IsDeleted(cfg.ShardID) {
		return fmt.Errorf("group %s was deleted: %w", GroupName(cfg.ShardID), storage.ErrConflict)
	}
	return h.nh.StartConcurrentReplica(members, join, machine.createForLibrary, cfg)
}
