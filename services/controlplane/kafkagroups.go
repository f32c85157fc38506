package controlplane

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

// PutKafkaGroup stores or deletes the membership of a Kafka group, and sets its time. Errors:
// storage.ErrConflict, storage.ErrTooLarge, storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c ConsumerGroups) PutKafkaGroup(ctx context.Context, cmd metadata.PutKafkaGroup) error {
	cmd.Record.Time = c.core.now()
	return c.core.applyCommand(ctx, cmd.Name, &cmd)
}

// ReadKafkaGroup reads a membership linearizably. It is zero if none is stored. Errors:
// storage.ErrUnavailable, storage.ErrStaleRoute.
func (c ConsumerGroups) ReadKafkaGroup(ctx context.Context, name string) (record membership.Record, err error) {
	err = c.core.atOwner(ctx, name, func(r *vnodeReplica) (stale bool, _ error) {
		v, err := c.core.readVnode(ctx, r)
		if err != nil {
			return false, err
		}
		record = v.KafkaGroup(name)
		return !v.Owns(name), nil
	})
	return record, err
}

// CachedKafkaGroup returns a membership as this broker has applied it.
func (c ConsumerGroups) CachedKafkaGroup(name string) membership.Record {
	if view, _ := c.core.routes.Load().Cached(name); view != nil {
		return view.KafkaGroup(name)
	}
	return membership.Record{}
}

// CachedKafkaGroups yields all memberships. During a split it can omit or repeat some.
func (c ConsumerGroups) CachedKafkaGroups(yield func(string, membership.Record) bool) {
	for _, r := range c.core.routes.Load().vnodes {
		for name, record := range r.view.Load().KafkaGroups {
			if !yield(name, record) {
				return
			}
		}
	}
}

// WatchKafkaGroups is Core.Watch for CachedKafkaGroups. It reports every change as All.
func (c ConsumerGroups) WatchKafkaGroups() *watch.Watcher { return c.core.membershipChanges.Watch() }

// LeaderOfName returns the last known leader of the shard that owns a name. There is none while a
// split moves the name.
func (c *Core) LeaderOfName(name string) (storage.BrokerID, bool) {
	if view, frozen := c.routes.Load().Cached(name); view != nil && !frozen {
		return c.LeaderOf(view.Vnode())
	}
	return 0, false
}

// restoreMemberships stores an empty membership for each restored Kafka group whose consumers had
// joined, unless it has one. Without it, the lag would omit the partitions that have no commit.
func (c ConsumerGroups) restoreMemberships(ctx context.Context, groups []metadata.GroupChange) error {
	for _, g := range groups {
		if len(g.Offsets) == 0 || g.Generation == 0 || c.CachedKafkaGroup(g.Group).Stamp != 0 {
			continue
		}
		nonce, err := c.core.NewNonce()
		if err != nil {
			return err
		}
		record := classic.Record{
			Stamp: binary.LittleEndian.Uint64(nonce[:]) | 1, Generation: int32(g.Generation), ProtocolType: "consumer",
		}
		err = c.PutKafkaGroup(ctx, metadata.PutKafkaGroup{Name: g.Group, Record: record.AfterRecovery()})
		// A refusal affects only the lag that is shown, so it must not fail the restore.
		if errors.Is(err, storage.ErrUnavailable) || errors.Is(err, storage.ErrOutcomeUnknown) {
			return fmt.Errorf("consumer group %s: %w", g.Group, err)
		}
	}
	return nil
}

// findAbandoned fills in cmd.Abandoned. The memberships can be in other shards, and one that cannot
// be read keeps its group.
func (c ConsumerGroups) findAbandoned(ctx context.Context, view *metadata.View, cmd *metadata.ExpireGroups) {
	const maxGroups = 1000 // so that the command stays small
	isAbandoned := func(r membership.Record) bool { return r.CountMembers() == 0 && cmd.Time-r.Time >= cmd.MaxIdle }
	for _, name := range view.ListIdleKafkaGroups(cmd) {
		isFull := len(cmd.Abandoned) == maxGroups
		if isFull || !isAbandoned(c.CachedKafkaGroup(name)) || c.core.CheckContact(name) != nil {
			continue
		}
		if r, err := c.ReadKafkaGroup(ctx, name); err == nil && isAbandoned(r) {
			cmd.Abandoned = append(cmd.Abandoned, name)
		}
	}
}

// rewindOutdated replaces the offsets that are older than their partitions by the start offsets.
// A client that compares them with the start could reset to the end, and skip its backlog.
func rewindOutdated(t *metadata.Topic, g *group.Group) *group.Group {
	if !g.IsKafka() || t.Partitions.Floor == 0 {
		return g
	}
	rewound := *g
	rewound.Offsets = slices.Clone(g.Offsets)
	for i, o := range g.Offsets {
		if p := t.Partition(o.Partition); p != nil && p.Predates(o.Next) {
			rewound.Offsets[i].Next = p.Start()
		}
	}
	// A conversion moves the backlog of every partition to partition 0.
	p := t.Partition(0)
	mayBeConverted := p != nil && (!p[0].Partition.Copied || t.Partitions.Epoch > 1)
	if mayBeConverted && g.Offsets[0].Partition != 0 &&
		slices.ContainsFunc(g.Offsets, func(o group.Offset) bool { return p.Predates(o.Next) }) {
		rewound.Offsets = slices.Insert(rewound.Offsets, 0, group.Offset{Next: p.Start()})
	}
	return &rewound
}
