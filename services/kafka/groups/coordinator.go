package groups

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// slot holds a group in memory. Its requests take turns, also while its record is read or stored.
type slot struct {
	name string
	// turn is full while a goroutine uses the group. It stays full when dropped is closed.
	turn, dropped chan struct{}
	group         *membership.Group // nil until it is loaded
	owner         metadata.Owner    // of the last request that can make the record grow
}

func (s *Service) now() storage.Time { return storage.Time(time.Since(s.started)) }

// locate returns a group's coordinator, or 0 if there is none now. It is the leader of the name's
// shard, if that has a Kafka listener.
func (s *Service) locate(name string) storage.BrokerID {
	store, nodes := s.deps.ControlPlane, s.deps.Server.Nodes()
	leader, ok := store.LeaderOfName(name)
	if !ok || store.CheckContact(name) != nil {
		return 0
	}
	if _, listens := nodes.Find(leader); listens {
		return leader
	}
	var key storage.TopicUID
	binary.BigEndian.PutUint64(key[:], metadata.HashName(name))
	return nodes.Coordinator(key)
}

// apply runs a step on a group that this broker coordinates, and stores what that changes. caller
// may be zero. Errors: the step's, classic.ErrClosed, classic.ErrFull, and retryable ones.
func (s *Service) apply(
	ctx context.Context, name string, caller classic.Caller, step func(*membership.Group) error,
) error {
	return s.applyAs(ctx, name, caller, 0, step)
}

// applyAs is apply for a step whose growth counts against an owner.
func (s *Service) applyAs(
	ctx context.Context, name string, caller classic.Caller, owner metadata.Owner, step func(*membership.Group) error,
) error {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	held, err := s.takeTurn(ctx, name)
	if err != nil {
		return err
	}
	keep := false
	defer func() { s.endTurn(held, keep) }()
	// Fencing ends a client, so it must not rest on what a former coordinator remembers.
	if held.group == nil || held.group.IsFenced(caller) {
		record, err := s.deps.ControlPlane.ReadKafkaGroup(ctx, name)
		if err != nil {
			return err
		}
		if held.group == nil {
			held.group = membership.Load(record, s.now())
		}
	}
	if !s.isCurrent(held) {
		return classic.ErrClosed
	}
	held.owner = cmp.Or(owner, held.owner)
	refusal := step(held.group)
	err = s.flush(ctx, held)
	keep = held.group.IsUsable()
	return cmp.Or(err, refusal)
}

// deleteRecord deletes the membership of an empty group.
func (s *Service) deleteRecord(ctx context.Context, name string) error {
	return s.apply(ctx, name, classic.Caller{}, func(g *membership.Group) error { return g.Delete(s.now()) })
}

// isCurrent reports whether, by its cache, this broker is the coordinator and has missed no change.
func (s *Service) isCurrent(held *slot) bool {
	return s.locate(held.name) == s.self && s.deps.ControlPlane.CachedKafkaGroup(held.name).Stamp == held.group.Stamp()
}

func (s *Service) takeTurn(ctx context.Context, name string) (*slot, error) {
	for s.locate(name) == s.self {
		fresh := &slot{name: name, turn: make(chan struct{}, 1), dropped: make(chan struct{})}
		fresh.turn <- struct{}{}
		found, existed := s.slots.LoadOrStore(name, fresh)
		if !existed {
			return fresh, nil
		}
		held := found.(*slot)
		select {
		case held.turn <- struct{}{}:
			return held, nil
		case <-held.dropped:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return nil, classic.ErrClosed
}

// endTurn passes the group on, or drops it so that the next request loads it again.
func (s *Service) endTurn(held *slot, keep bool) {
	if keep && !held.group.IsIdle() {
		<-held.turn
		return
	}
	if held.group != nil {
		held.group.Close()
	}
	s.slots.Delete(held.name)
	close(held.dropped)
}

func (s *Service) flush(ctx context.Context, held *slot) error {
	return held.group.Flush(func(expect uint64, r classic.Record, change *consumer.Change) (uint64, error) {
		before := s.deps.ControlPlane.CachedKafkaGroup(held.name).CountMembers()
		if r.Generation != 0 {
			r.Stamp = rand.Uint64() | 1
		}
		err := s.deps.ControlPlane.PutKafkaGroup(
			ctx,
			metadata.PutKafkaGroup{Name: held.name, Expect: expect, Record: r, Owner: held.owner, Table: change},
		)
		if err == nil {
			// Most changes of a table only move partitions.
			members := s.deps.ControlPlane.CachedKafkaGroup(held.name).CountMembers()
			if !r.Unassigned && (change == nil || members != before) {
				s.deps.Logger.InfoContext(ctx, "the members of a Kafka group changed",
					"group", held.name, "generation", r.Generation, "members", members)
			}
			return r.Stamp, nil
		}
		isFull := errors.Is(err, storage.ErrTooLarge)
		if isFull && change != nil { // every heartbeat can get here, and its handler logs less often
			return 0, fmt.Errorf("%s: %w", storage.Text(err), classic.ErrFull)
		}
		s.deps.Logger.WarnContext(ctx, "failed to store the members of a Kafka group", "group", held.name, "error", err)
		if isFull {
			return 0, classic.ErrFull
		}
		return 0, classic.ErrClosed
	}, s.now())
}
