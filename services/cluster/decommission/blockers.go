package decommission

import (
	"slices"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// blockers is what keeps a drain or decommission from completing, according to the cached metadata.
type blockers struct {
	open, sealed   int                // segments with a replica on the broker
	unplaceable    int                // those of them that no other broker can take
	offlineHolders []storage.BrokerID // offline brokers with other replicas of the sealed segments
	raftGroups     int                // groups in which the broker is a voter
	raftWaits      map[string]int     // those groups, counted by what their membership change is waiting for
	split          bool               // a vnode split is in progress
}

func (b blockers) isEmpty() bool { return b.open+b.sealed+b.unplaceable+b.raftGroups == 0 && !b.split }

// findBlockers returns the blockers of a broker. Only open segments block a drain.
func (s *Service) findBlockers(b root.Broker) (out blockers) {
	if b.State == root.BrokerActive {
		return out
	}
	brokers := s.deps.Brokers()
	for _, v := range s.deps.ControlPlane.Vnodes() {
		topics := s.deps.ControlPlane.CachedTopicsWithDrains(v)
		open, sealed := countReplicas(b.ID, topics)
		out.open += open
		out.sealed += sealed
		out.unplaceable += countUnplaceable(b.ID, topics, brokers, s.replicationFactorOf)
	}
	if b.State == root.BrokerDraining {
		return blockers{open: out.open}
	}
	if out.sealed > 0 {
		out.offlineHolders = s.findOfflineHolders(b.ID, brokers)
	}
	out.split = s.deps.ControlPlane.CachedState().Ring.Splitting() != nil
	out.raftWaits = map[string]int{}
	for _, g := range s.deps.ControlPlane.RaftGroups() {
		if slices.Contains(g.Voters, b.ID) {
			out.raftGroups++
			out.raftWaits[g.Waits]++
		}
	}
	return out
}

// findOfflineHolders returns the offline brokers that share a sealed segment with broker id. It
// keeps those replicas until they return or are decommissioned.
func (s *Service) findOfflineHolders(id storage.BrokerID, brokers []placement.Broker) (out []storage.BrokerID) {
	for _, o := range brokers {
		if o.ID == id || !o.Absent {
			continue
		}
		both := func(t *metadata.Topic) bool {
			return slices.ContainsFunc(t.Ranges(), func(rng *metadata.Range) bool {
				return slices.ContainsFunc(rng.Sealed, func(seg *metadata.Segment) bool {
					isShared := slices.Contains(seg.Replicas, id) && slices.Contains(seg.Replicas, o.ID)
					return isShared && t.NeedsReplicas(seg)
				})
			})
		}
		if slices.ContainsFunc(s.deps.ControlPlane.Vnodes(), func(v uint32) bool {
			return slices.ContainsFunc(s.deps.ControlPlane.CachedTopicsWithDrains(v), both)
		}) {
			out = append(out, o.ID)
		}
	}
	return out
}

// replicationFactorOf returns the replication factor of a topic, or 0 if its policy does not exist.
func (s *Service) replicationFactorOf(t *metadata.Topic) int {
	policy, resolved := s.deps.ControlPlane.CachedPolicyOf(t)
	if !resolved {
		return 0
	}
	return policy.ReplicationFactor
}

// countUnplaceable counts the segments, open or sealed, whose replica on a broker cannot move
// because too few other brokers are eligible and have room.
func countUnplaceable(
	id storage.BrokerID, topics []*metadata.Topic, brokers []placement.Broker, copies func(*metadata.Topic) int,
) (n int) {
	countEligible := func(seg *metadata.Segment) (eligible int) {
		for _, b := range brokers {
			canHold := slices.Contains(seg.Replicas, b.ID) || slices.Contains(seg.Incoming(), b.ID) ||
				b.HasRoom(seg.DataBytes, false)
			if b.ID != id && b.Fit() && canHold {
				eligible++
			}
		}
		return eligible
	}
	for _, t := range topics {
		for _, rng := range t.Ranges() {
			if rng.Open != nil && slices.Contains(rng.Open.Replicas, id) && copies(t) > countEligible(rng.Open) {
				n++
			}
			for _, seg := range rng.Sealed {
				mustMove := t.NeedsReplicas(seg) && slices.Contains(seg.Replicas, id)
				if mustMove && seg.WantedReplicas(copies(t)) > countEligible(seg) {
					n++
				}
			}
		}
	}
	return n
}

// countReplicas counts the open and the sealed segments with a replica on a broker.
func countReplicas(id storage.BrokerID, topics []*metadata.Topic) (open, closed int) {
	for _, t := range topics {
		o, c := t.CountReplicasOn(id)
		open, closed = open+o, closed+c
	}
	return open, closed
}
