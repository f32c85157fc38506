package raft

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/lni/dragonboat/v4"

	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// Membership reads a group's members linearizably. It waits only a little longer than the last
// successful read took, so that a group without a quorum does not delay work on the others. A read
// that it gives up on continues until attemptTimeout, to measure a link that has become slower.
func (h *Host) Membership(ctx context.Context, shard uint64) (voters.Members, error) {
	last, _ := h.readTimes.Load(shard)
	took, _ := last.(time.Duration)
	ctx, cancel := context.WithTimeout(ctx, max(ReadAttempt, 2*took))
	defer cancel()
	var members voters.Members
	done, began := make(chan error, 1), time.Now()
	started := h.calls.start(h.attemptTimeout(), func(ctx context.Context) {
		var err error
		if members, err = h.readMembership(ctx, shard); err == nil {
			h.readTimes.Store(shard, time.Since(began))
		} else {
			h.readTimes.Delete(shard)
		}
		done <- err
	})
	if !started {
		return voters.Members{}, dragonboat.ErrClosed
	}
	select {
	case err := <-done:
		return members, err
	case <-ctx.Done():
		return voters.Members{}, ctx.Err()
	}
}

// AwaitMembership is like Membership, but retries as Read does.
func (h *Host) AwaitMembership(ctx context.Context, shard uint64) (voters.Members, error) {
	return retryRead(ctx, h, func(ctx context.Context) (voters.Members, error) { return h.readMembership(ctx, shard) })
}

func (h *Host) readMembership(ctx context.Context, shard uint64) (voters.Members, error) {
	m, err := h.nh.SyncGetShardMembership(ctx, shard)
	if err != nil {
		return voters.Members{}, err
	}
	return voters.Members{
		Version: m.ConfigChangeID, Voters: h.replicasOf(m.Nodes), Followers: h.replicasOf(m.NonVotings), Out: m.Removed,
	}, nil
}

// replicasOf parses a membership map of replica IDs to broker names. After a recovery from a
// follower, an entry may hold an address instead.
func (h *Host) replicasOf(recorded map[uint64]string) (out []voters.Replica) {
	for _, id := range slices.Sorted(maps.Keys(recorded)) {
		b, named := brokerOf(recorded[id])
		if !named {
			b, _ = h.brokerOf(id)
		}
		r, _ := voters.Of(b, id)
		out = append(out, r)
	}
	return out
}

// brokerOf returns the broker that owns a replica ID.
func (h *Host) brokerOf(replica uint64) (storage.BrokerID, bool) {
	if _, own := voters.Of(h.id.Broker, replica); own || h.owner == nil {
		return h.id.Broker, own
	}
	return h.owner(replica)
}

// Leader returns the last known leader of a group.
func (h *Host) Leader(shard uint64) (replica uint64, known bool) {
	replica, _, known, err := h.nh.GetLeaderID(shard)
	return replica, known && err == nil
}
