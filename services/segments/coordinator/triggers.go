package coordinator

import (
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// sealInputs holds the facts that decide whether an open segment is sealed.
type sealInputs struct {
	brokers map[storage.BrokerID]placement.Broker
	boot    storage.Boot // of its primary, as registered now
	resize  bool         // see shouldResize
	// next returns the policy and placement of the next segment. It is called only when needed.
	next func() (root.Policy, []storage.BrokerID, error)
}

// findSealReason returns why an open segment must be sealed, or "": it can no longer be served, or
// a new one would be placed better. A working segment stays open while the next one cannot be
// placed. Size and age are checked on the primary's broker, by rollDueSegments. The primary reports
// a lost quorum through RequestSeal.
func (s *sealInputs) findSealReason(seg *metadata.Segment) replication.Reason {
	primary := s.brokers[seg.Primary()]
	available, writable := placement.CountAvailable(seg.Replicas, s.brokers)
	// In these cases the segment appears unable to commit, so a seal starts even if no successor
	// can be placed.
	switch {
	case s.boot != seg.PrimaryBoot():
		return replication.ReasonRestart
	case primary.Absent:
		return replication.ReasonPrimaryGone
	case primary.Failed:
		return replication.ReasonFailed
	case available < int(seg.Quorum): // an idle primary does not notice this
		return replication.ReasonPrimaryGone
	}
	// The remaining reasons only move the range, so they depend on where its next segment would go.
	impaired := !primary.Writable() || writable < int(seg.Quorum)
	draining := false
	for _, b := range seg.Replicas {
		draining = draining || s.brokers[b].Draining
	}
	full := placement.CountFull(seg.Replicas, s.brokers)
	if !impaired && !draining && full == 0 && !s.resize {
		return ""
	}
	policy, next, err := s.next()
	if err != nil {
		return ""
	}
	_, writable = placement.CountAvailable(next, s.brokers)
	nextFull := placement.CountFull(next, s.brokers)
	canCommit := writable >= policy.Quorum() && s.brokers[next[0]].Writable()
	switch {
	case !impaired && len(next)-nextFull < policy.Quorum():
		// Not even a drain moves a working range to brokers that have no room for its records.
		return ""
	case draining, canCommit && (impaired || nextFull < full):
		return replication.ReasonDrain
	case s.resize && !canImprove(next, policy, s.brokers):
		// The next replica set must be as redundant as the brokers allow. Otherwise its segment
		// would be rolled again, without end.
		return replication.ReasonUnderReplicated
	}
	return ""
}

// shouldResize reports whether to roll a segment because its policy has changed, or because the
// brokers allow a more redundant replica set. It applies to empty segments too, which no other
// rule ever rolls.
func shouldResize(seg *metadata.Segment, policy root.Policy, brokers map[storage.BrokerID]placement.Broker) bool {
	if int(seg.ReplicationFactor) != policy.ReplicationFactor || int(seg.Quorum) != policy.Quorum() {
		fit := 0
		for range placement.Where(brokers, placement.Broker.Fit) {
			fit++
		}
		if fit >= policy.ReplicationFactor {
			return true
		}
	}
	return canImprove(seg.Replicas, policy, brokers)
}

// canImprove reports whether a replica set is less redundant than the settled brokers allow. A
// broker that has only just failed still counts, and one that has only just returned does not.
func canImprove(set []storage.BrokerID, policy root.Policy, brokers map[storage.BrokerID]placement.Broker) bool {
	holders := placement.Select(set, brokers, func(b placement.Broker) bool { return b.Available() || b.Settling })
	_, ok := policy.Goal().Improve(0, holders, placement.Where(brokers, placement.Broker.Stable))
	return ok
}
