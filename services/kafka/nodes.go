package kafka

import (
	"cmp"
	"math"
	"net"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/api/listeners"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// nodesMaxAge is how long a view of the brokers is reused.
const nodesMaxAge = 250 * time.Millisecond

// zoneAttribute is the broker attribute that clients see as its rack.
const zoneAttribute = "zone"

// Nodes is a view of the live brokers that have a certain Kafka listener. It is read-only, and
// includes this broker.
//
// A broker that cannot reach a metadata shard may be the isolated one. Clients forget the brokers
// that it omits, so it lists the absent ones too. If those are at least half of the cluster, it
// makes them the leaders of that shard's topics.
type Nodes struct {
	Brokers []kmsg.MetadataResponseBroker
	// Controller is the node ID for admin calls. It can be absent only if no shard is reachable.
	Controller int32

	leaders []storage.BrokerID // the healthy ones, or all if none is
	others  *Nodes             // with the absent brokers as leaders; nil unless they are at least half
	all     []node             // also those without a listener
	taken   time.Time
}

// node is a broker that can be listed as a replica.
type node struct {
	id   storage.BrokerID
	zone string
	rank int
}

// The ranks of nodes, from the best.
const (
	rankServing = iota // it has a listener, and is healthy
	rankOnline
	rankOffline
)

// listener is the state of one of this broker's listeners.
type listener struct {
	advertise string
	nodes     atomic.Pointer[Nodes]
}

// Nodes returns a recent view of the brokers that have the main listener. It is for choices that
// must be the same for all clients. Responses take their brokers from Call.Nodes.
func (s *Server) Nodes() *Nodes { return s.viewNodes(listeners.Main) }

// Nodes returns a recent view of the brokers that have the listener that the client has called. If
// some lack it, as in a rollout, the others lead all partitions: any broker serves any partition.
func (c *Call) Nodes() *Nodes { return c.conn.server.viewNodes(c.conn.listener) }

// findAddress returns the advertised address of a broker's listener, or "".
func (s *Server) findAddress(state *root.State, id storage.BrokerID, name string) string {
	if id == s.cfg.Self {
		return s.listeners[name].advertise
	}
	registered, _ := state.Broker(id)
	if name == listeners.Main {
		return registered.Addresses["kafka"]
	}
	return registered.Attributes[listeners.AttributePrefix+name]
}

func (s *Server) viewNodes(name string) *Nodes {
	cached := &s.listeners[name].nodes
	if n := cached.Load(); n != nil && time.Since(n.taken) < nodesMaxAge {
		return n
	}
	n, state := &Nodes{taken: time.Now()}, s.deps.ControlPlane.CachedState()
	reachable, unreachable := s.deps.ControlPlane.CountContacts()
	all, missing := s.deps.Brokers(), 0
	var present, absent, controllers []storage.BrokerID
	for _, b := range all {
		if b.Absent {
			missing++
		}
		host, port, _ := net.SplitHostPort(s.findAddress(state, b.ID, name))
		number, err := strconv.ParseUint(port, 10, 16)
		if err != nil || (b.Absent && unreachable == 0) {
			continue
		}
		node := kmsg.MetadataResponseBroker{NodeID: b.ID.NodeID(), Host: host, Port: int32(number)}
		if zone := b.Attributes[zoneAttribute]; zone != "" {
			node.Rack = &zone
		}
		n.Brokers = append(n.Brokers, node)
		if b.Absent {
			absent = append(absent, b.ID)
			continue
		}
		present = append(present, b.ID)
		if b.CanLead() {
			n.leaders = append(n.leaders, b.ID)
			if !b.Full { // a full one cannot create topics
				controllers = append(controllers, b.ID)
			}
		}
	}
	n.all = rankNodes(all, n.leaders)
	if 2*missing >= len(all) && absent != nil {
		n.others = &Nodes{Brokers: n.Brokers, leaders: absent, all: rankNodes(all, absent)}
	}
	if n.leaders == nil {
		n.leaders = present
	}
	if n.others != nil && reachable == 0 {
		controllers = absent
	} else if controllers == nil {
		controllers = n.leaders
	}
	n.Controller = placement.ChooseFirst(placement.KeyOfPartition(storage.TopicUID{}, 0), controllers).NodeID()
	cached.Store(n)
	return n
}

func rankNodes(all []placement.Broker, serving []storage.BrokerID) (out []node) {
	for _, b := range all {
		n := node{b.ID, b.Attributes[zoneAttribute], rankOnline}
		if slices.Contains(serving, b.ID) {
			n.rank = rankServing
		} else if b.Absent {
			n.rank = rankOffline
		}
		out = append(out, n)
	}
	return out
}

// viewForTopic returns the variant of a view that has the leaders of a topic.
func (s *Server) viewForTopic(n *Nodes, topic string) *Nodes {
	if n.others != nil && s.deps.ControlPlane.CheckContact(topic) != nil {
		return n.others
	}
	return n
}

// Find returns the address of a broker, if it is in the view.
func (n *Nodes) Find(id storage.BrokerID) (kmsg.MetadataResponseBroker, bool) {
	for _, b := range n.Brokers {
		if b.NodeID == id.NodeID() {
			return b, true
		}
	}
	return kmsg.MetadataResponseBroker{}, false
}

// Leader returns the broker that clients should use for a partition. It is usually the primary, but
// does not follow a failover, because each change can reorder the requests in flight.
func (n *Nodes) Leader(t *metadata.Topic, partition int32) storage.BrokerID {
	return t.ChooseLeader(partition, n.leaders)
}

// Coordinator returns the broker that clients should use for the group or the transactional ID that
// has a key, by rendezvous hashing.
func (n *Nodes) Coordinator(key storage.TopicUID) storage.BrokerID {
	return placement.ChooseFirst(placement.KeyOfPartition(key, 0), n.leaders)
}

// CountReplicas returns the replication factor that clients see: that of the topic's policy, or a
// lower one that they have declared.
func CountReplicas(state *root.State, t *metadata.Topic) int {
	policy, _ := state.PolicyOf(t)
	declared := int(t.Overrides.Declared.Number(override.NameReplicas))
	return max(min(cmp.Or(declared, policy.ReplicationFactor), policy.ReplicationFactor), 1)
}

// ListReplicas returns the node IDs of up to factor brokers for a partition: its leader, then
// online ones in other zones if possible, then offline ones. Any broker serves any partition, so
// they need not hold its segments, and the list stays the same when those move.
func (n *Nodes) ListReplicas(t *metadata.Topic, partition int32, factor int) (ids []int32, online int) {
	for i, replica := range n.chooseReplicas(t, partition, factor) {
		ids = append(ids, replica.id.NodeID())
		if i == 0 || replica.rank != rankOffline {
			online++
		}
	}
	return ids, online
}

func (n *Nodes) chooseReplicas(t *metadata.Topic, partition int32, factor int) []node {
	key, chosen := placement.KeyOfPartition(t.UID, partition), make([]node, 0, factor)
	leader := []storage.BrokerID{n.Leader(t, partition)}
	for best := leader; len(chosen) == 0 || (len(chosen) < factor && len(best) > 0); best = n.listBest(chosen) {
		next := node{id: placement.ChooseFirst(key, best)}
		if i := slices.IndexFunc(n.all, func(b node) bool { return b.id == next.id }); i >= 0 {
			next = n.all[i]
		}
		chosen = append(chosen, next)
	}
	return chosen
}

// listBest returns the brokers that are equally good as the next replica.
func (n *Nodes) listBest(chosen []node) (best []storage.BrokerID) {
	lowest := math.MaxInt
	for _, b := range n.all {
		cost := 2 * b.rank
		if slices.ContainsFunc(chosen, func(c node) bool { return c.zone == b.zone }) {
			cost++
		}
		switch {
		case slices.Contains(chosen, b), cost > lowest:
		case cost < lowest:
			lowest, best = cost, append(best[:0], b.id)
		default:
			best = append(best, b.id)
		}
	}
	return best
}

// findNear returns a replica that a consumer in a zone should read a partition from, instead of the
// broker self. Java follows only to a broker that Metadata lists as a replica.
func (n *Nodes) findNear(
	self storage.BrokerID, zone string, t *metadata.Topic, partition int32, factor int,
) (int32, bool) {
	if slices.Contains(n.all, node{self, zone, rankServing}) {
		return 0, false
	}
	for _, replica := range n.chooseReplicas(t, partition, factor) {
		if replica.zone == zone && replica.rank == rankServing {
			return replica.id.NodeID(), true
		}
	}
	return 0, false
}

var errNotServing = Fail(kerr.NotLeaderForPartition, "this broker is degraded, draining or isolated: use another one")

// checkServing returns NOT_LEADER_OR_FOLLOWER if a topic's clients should move to another broker.
// Any other broker serves all partitions, so brokers need not agree on the leaders.
func (c *Call) checkServing(topic string) error {
	s := c.conn.server
	if c.Ticket.CheckHealth() != nil || !slices.Contains(s.viewForTopic(c.Nodes(), topic).leaders, s.cfg.Self) {
		return errNotServing
	}
	return nil
}
