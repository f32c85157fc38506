package recovery

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// startAll starts this broker's replicas of all groups that it knows of.
func (s *survivor) startAll(ctx context.Context) error {
	if err := s.node.Start(raft.RootShard); err != nil {
		return fmt.Errorf("start root: %w", err)
	}
	ctx, cancel := s.node.Host().WithCommandTimeout(ctx)
	defer cancel()
	log, err := s.node.Host().Committed(raft.RootShard, 0)
	if err != nil {
		return fmt.Errorf("read the root group's log: %w", err)
	}
	if len(log.Voters) == 0 {
		return nil // the replica was being replaced, so this broker knows no other group
	}
	for !s.isRootReplayed() || !s.hasApplied(raft.RootShard, log) { // any entry may add a shard
		if !raft.Pause(ctx, storage.ErrUnavailable) {
			return fmt.Errorf("timed out replaying the root group's log: %w", storage.ErrUnavailable)
		}
	}
	for _, v := range s.node.CachedState().Ring.Vnodes {
		shard := raft.VnodeShard + uint64(v.ID)
		if v.Split != nil && !s.node.Host().HasReplica(shard) {
			continue // the group never reached this broker
		}
		if err := s.node.Start(shard); err != nil {
			return fmt.Errorf("start metadata shard %d: %w", v.ID, err)
		}
	}
	return nil
}

// isRootReplayed reports whether the shards are known. They are published shortly after the root
// state.
func (s *survivor) isRootReplayed() bool { return len(s.node.Vnodes()) > 0 }

// readLog summarizes the local log of a group. It has no voters if there is no replica, or an empty
// one.
func (s *survivor) readLog(shard uint64) (raft.Committed, error) {
	if !s.node.Host().Running(shard) {
		return raft.Committed{}, nil
	}
	log, err := s.node.Host().Committed(shard, 0)
	if err != nil {
		return log, fmt.Errorf("group %s: %w", raft.GroupName(shard), err)
	}
	return log, nil
}

func (s *survivor) isVoter(log raft.Committed) bool {
	return slices.ContainsFunc(log.Voters, func(r voters.Replica) bool { return r.Broker == s.cfg.ID.Broker })
}

// readPosition returns this broker's position, and the groups in which its replica does not vote.
func (s *survivor) readPosition(lost []storage.BrokerID) (p Position, nonVoting []uint64, err error) {
	p = Position{Broker: s.cfg.ID.Broker, Scope: computeScope(s.cfg.ID.Cluster, lost)}
	p.Groups = []GroupPosition{{Shard: raft.RootShard}}
	for _, v := range s.node.CachedState().Ring.Vnodes {
		p.Groups = append(p.Groups, GroupPosition{Shard: raft.VnodeShard + uint64(v.ID), Source: sourceOf(v)})
	}
	for i := range p.Groups {
		g := &p.Groups[i]
		log, err := s.readLog(g.Shard)
		switch {
		case err != nil:
			return p, nil, err
		case len(log.Voters) == 0:
			continue
		case s.isVoter(log): // an election commits its whole log
			if g.Term, g.Entry, err = s.node.Host().LogEnd(g.Shard); err != nil {
				return p, nil, err
			}
		default:
			g.Term, g.Entry = log.Term, log.Entry
			nonVoting = append(nonVoting, g.Shard)
		}
		left := slices.DeleteFunc(slices.Clone(log.Voters), func(r voters.Replica) bool { return s.lost(r.Broker) })
		g.Quorum = len(left) > len(log.Voters)/2
		g.Sole = len(log.Voters) == 1 && s.isVoter(log)
	}
	return p, nonVoting, nil
}

func sourceOf(v root.Vnode) uint64 {
	if v.Split == nil {
		return 0
	}
	return raft.VnodeShard + uint64(v.Split.Source)
}

// bootstrapGroup creates an uninitialized vnode in place of one that no survivor has a replica of.
func (s *survivor) bootstrapGroup(ctx context.Context, shard uint64) error {
	ctx, cancel := s.node.Host().WithCommandTimeout(ctx)
	defer cancel()
	if err := s.node.Host().Refound(ctx, shard, s.node.MachineOf(shard)); err != nil {
		return err
	}
	if err := s.node.Start(shard); err != nil {
		return err
	}
	_, err := s.node.ReadVnode(ctx, uint32(shard-raft.VnodeShard)) // so that its membership is committed
	return err
}
