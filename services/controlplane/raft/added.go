package raft

import (
	"context"
	"fmt"
	"maps"
	"slices"

	sm "github.com/lni/dragonboat/v4/statemachine"

	"github.com/malachilog/malachi/storage"
)

// StartAdded is Start for a group that was added after the bootstrap. The numbers file records the
// replica before it exists, which tells a group that never ran here from a lost replica. mayFound
// must be set on one broker only, and only while the group holds no state.
func (h *Host) StartAdded(shard uint64, mayFound, alone bool, machine sm.CreateConcurrentStateMachineFunc) error {
	if _, recorded := h.Numbers.Override(shard); !recorded {
		if h.HasReplica(shard) {
			return fmt.Errorf("%s has a replica that its %s file does not list: %w",
				h.cfg.Dir, numbersFile, storage.ErrDataDirRefused)
		}
		first := Numbered{Number: h.Numbers.Number(shard), Joining: !mayFound, Founded: mayFound}
		if err := h.Numbers.Put(map[uint64]Numbered{shard: first}); err != nil {
			return err
		}
	}
	return h.Start(shard, mayFound, alone, machine)
}

// HasReplica reports whether the directory holds this broker's current replica of a group.
func (h *Host) HasReplica(shard uint64) bool {
	return h.nh.HasNodeInfo(shard, h.Numbers.Replica(shard).ID())
}

// Refound replaces the local replica of a group, if any, with the only member of an empty group.
// Only a cluster recovery may do that, when no other replica is left.
func (h *Host) Refound(ctx context.Context, shard uint64, machine sm.CreateConcurrentStateMachineFunc) error {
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
func (h *Host) DeleteGroups(ctx context.Context, gone func(shard uint64) bool) error {
	for _, shard := range slices.Collect(maps.Keys(*h.Numbers.own.Load())) {
		if !gone(shard) {
			continue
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
