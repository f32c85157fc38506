package coordinator

import (
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// maxLeaderRolls is how many segments one call of rollToLeaders seals. It is called once a second.
const maxLeaderRolls = 64

// rollToLeaders seals open segments of Kafka partitions whose primary is not their leader, because
// the leader must forward all their requests. It reports whether it found any.
func (c *Coordinator) rollToLeaders(brokers map[storage.BrokerID]placement.Broker) (busy bool) {
	cp, leaders, rolls := c.deps.ControlPlane, c.listSettledLeaders(brokers), 0
	for _, v := range cp.Vnodes() {
		if len(leaders) == 0 || !cp.Leader(v) {
			continue
		}
		for _, t := range cp.CachedTopics(v) {
			if t.Partitions.Count == 0 {
				continue
			}
			for _, r := range t.Owners() {
				leader := t.ChooseLeader(r.Partition.Number, leaders)
				if !c.shouldRollTo(brokers[leader], r, brokers) {
					continue
				}
				c.startSeal(r.Open.ID, replication.ReasonDrain)
				if rolls++; rolls == maxLeaderRolls {
					return true
				}
			}
		}
	}
	return rolls > 0
}

// listSettledLeaders is listLeaders, but returns nil while any broker is settling, because the
// leaders or the best replica sets may then change again.
func (c *Coordinator) listSettledLeaders(brokers map[storage.BrokerID]placement.Broker) []storage.BrokerID {
	now := storage.Time(c.deps.Now().UnixNano())
	for _, b := range brokers {
		if b.Settling || b.SettledAt > now {
			return nil
		}
	}
	return c.listLeaders(brokers)
}

// listLeaders returns the brokers that Kafka clients get as leaders.
func (c *Coordinator) listLeaders(brokers map[storage.BrokerID]placement.Broker) (leaders []storage.BrokerID) {
	st := c.deps.ControlPlane.CachedState()
	for id, b := range brokers {
		if registered, _ := st.Broker(id); b.CanLead() && registered.Addresses["kafka"] != "" {
			leaders = append(leaders, id)
		}
	}
	return leaders
}

// shouldRollTo reports whether a roll would make leader the primary of a range, without making the
// range less redundant.
func (c *Coordinator) shouldRollTo(
	leader placement.Broker, r *metadata.Range, brokers map[storage.BrokerID]placement.Broker,
) bool {
	if r.Open == nil || r.Open.Primary() == leader.ID {
		return false
	}
	// A later segment went elsewhere although the leader was up: it is stopping, or has failed this
	// range. A range is thus rolled at most once for each return of its leader.
	if r.Open.CreateTime >= leader.SettledAt {
		return false
	}
	policy, next, err := c.chooseNextReplicas(r)
	if err != nil {
		return false
	}
	replicas, domains := measureSpread(next, policy, brokers)
	hasReplicas, hasDomains := measureSpread(r.Open.Replicas, policy, brokers)
	return next[0] == leader.ID && replicas >= max(hasReplicas, policy.Quorum()) && domains >= hasDomains
}

// measureSpread counts the writable brokers of a set, and their failure domains.
func measureSpread(
	set []storage.BrokerID, policy root.Policy, brokers map[storage.BrokerID]placement.Broker,
) (replicas, domains int) {
	writable := placement.Select(set, brokers, func(b placement.Broker) bool { return b.Available() && b.Writable() })
	seen := map[string]bool{}
	for _, b := range writable {
		seen[b.Attributes[policy.Goal().SpreadBy]] = true
	}
	return len(writable), len(seen)
}
