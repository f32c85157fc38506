package repair

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/repair/healing"
	"github.com/malachilog/malachi/storage"
)

// refusalInterval is the time until an unsafe withdrawal is checked again. Each check reads the
// other replicas in full.
const refusalInterval = 30 * time.Second

var errStillNeeded = fmt.Errorf("too few other replicas are verified to hold its records: %w", storage.ErrUnavailable)

// withdrawReplica removes this broker from a sealed segment for which it has no room. The copy then
// counts as missing, and the coordinator assigns it to a broker with room (INV-N2). The local
// replica has no records from held on, and upkeep deletes it after the withdrawal.
//
// seg may be stale. The command names its version, and fails if the replica set has changed. Two
// brokers thus never both withdraw because each has verified the other's replica.
func (s *Service) withdrawReplica(
	ctx context.Context, t *metadata.Topic, seg *metadata.Segment, held storage.End,
) error {
	if !isAssigned(seg, s.cfg.Self) {
		return nil
	}
	isListed := slices.Contains(seg.Replicas, s.cfg.Self)
	// Nothing depends on an incoming or empty replica.
	if isListed && held.Holds(seg.Base) {
		if err := s.checkWithdrawal(ctx, t, seg, held); err != nil {
			return err
		}
	}
	err := s.leaveReplicaSet(ctx, t, seg)
	if err == nil && isListed {
		s.log.WarnContext(ctx, "gave up an incomplete replica for lack of disk space; a broker with room will copy it",
			"topic", t.Name, "segment", seg.ID.String())
	}
	return err
}

func (s *Service) leaveReplicaSet(ctx context.Context, t *metadata.Topic, seg *metadata.Segment) error {
	_, err := s.deps.ControlPlane.UpdateReplicas(ctx, metadata.UpdateReplicas{
		TopicName:     t.Name,
		Topic:         t.UID,
		Segment:       seg.ID,
		ExpectVersion: uint64(seg.ReplicaVersion),
		Change:        metadata.ReplicaDrop,
		Broker:        s.cfg.Self,
		Wanted:        1, // the drop is meant to leave fewer replicas than the policy asks for
	})
	return err
}

// checkWithdrawal reads the other replicas, and returns nil if they make the local records
// dispensable.
func (s *Service) checkWithdrawal(
	ctx context.Context, t *metadata.Topic, seg *metadata.Segment, held storage.End,
) error {
	if s.refusals.hasRecent(seg) {
		return errStillNeeded
	}
	// The cache may have missed a raise of the replication factor (INV-C15).
	t, err := s.newPolicyRefresher(ctx)(t)
	if err != nil {
		return err
	}
	w := space.Withdrawal{
		End: healing.Recorded(seg).End, Held: held, Quorum: int(seg.Quorum),
		Wanted: seg.WantedReplicas(s.effectivePolicy(t, seg, 0).ReplicationFactor),
	}
	others := placement.Select(seg.Replicas, s.brokersByID(), func(b placement.Broker) bool {
		return b.ID != s.cfg.Self && b.Available()
	})
	// Read nothing if the available replicas are too few even when all of them are complete.
	w.Others = slices.Repeat([]storage.End{w.End}, len(others))
	if w.IsSafe() {
		w.Others = s.verifyEnds(ctx, seg, others)
	}
	if !w.IsSafe() {
		s.refusals.add(seg)
		s.log.WarnContext(ctx, "keeping an incomplete replica for which the disk has no room",
			"topic", t.Name, "segment", seg.ID.String(), "because", errStillNeeded)
		return errStillNeeded
	}
	return nil
}

// verifyEnds returns the end of the valid records of each replica that can be read.
func (s *Service) verifyEnds(ctx context.Context, seg *metadata.Segment, on []placement.Broker) (ends []storage.End) {
	recorded := healing.Recorded(seg)
	for _, b := range on {
		prefix, err := s.verifyPrefix(ctx, b.ID, seg.ID, recorded.End)
		// Only a complete replica can be compared with the digest in the metadata.
		if err == nil && prefix.Found && (prefix.End < recorded.End || prefix.Recorded == recorded) {
			ends = append(ends, prefix.End)
		}
	}
	return ends
}

// replicaSetID identifies one version of a segment's replica set.
type replicaSetID struct {
	segment storage.SegmentID
	version uint32
}

// refusals remembers when withdrawals were found unsafe. The zero value is empty. It is safe for
// concurrent use.
type refusals struct {
	mu    sync.Mutex
	times map[replicaSetID]time.Time
}

func (r *refusals) hasRecent(seg *metadata.Segment) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Since(r.times[replicaSetID{seg.ID, seg.ReplicaVersion}]) < refusalInterval
}

func (r *refusals) add(seg *metadata.Segment) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.times == nil {
		r.times = map[replicaSetID]time.Time{}
	}
	maps.DeleteFunc(r.times, func(_ replicaSetID, at time.Time) bool { return time.Since(at) >= refusalInterval })
	r.times[replicaSetID{seg.ID, seg.ReplicaVersion}] = time.Now()
}
