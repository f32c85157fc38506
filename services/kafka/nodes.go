package kafka

import (
	"net"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/storage"
)

// nodesMaxAge is how long a view of the brokers is reused.
const nodesMaxAge = 250 * time.Millisecond

// Nodes is a view of the live brokers that have a Kafka listener. It is read-only, and includes
// this broker.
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
	taken   time.Time
}

// Nodes returns a recent view of the brokers.
func (s *Server) Nodes() *Nodes {
	if n := s.nodes.Load(); n != nil && time.Since(n.taken) < nodesMaxAge {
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
		registered, _ := state.Broker(b.ID)
		address := registered.Addresses["kafka"]
		if b.ID == s.cfg.Self {
			address = s.cfg.Advertise
		}
		host, port, _ := net.SplitHostPort(address)
		number, err := strconv.ParseUint(port, 10, 16)
		if err != nil || b.Absent && unreachable == 0 {
			continue
		}
		node := kmsg.MetadataResponseBroker{NodeID: b.ID.NodeID(), Host: host, Port: int32(number)}
		if zone := b.Attributes["zone"]; zone != "" {
			node.Rack = &zone
		}
		if n.Brokers = append(n.Brokers, node); b.Absent {
			absent = append(absent, b.ID)
		} else if present = append(present, b.ID); !b.Draining && !b.Degraded {
			if n.leaders = append(n.leaders, b.ID); !b.Full { // a full one cannot create topics
				controllers = append(controllers, b.ID)
			}
		}
	}
	if 2*missing >= len(all) && absent != nil {
		n.others = &Nodes{Brokers: n.Brokers, leaders: absent}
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
	s.nodes.Store(n)
	return n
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

// Leader returns the broker that clients should use for a partition, by rendezvous hashing. It is
// usually the primary, but does not follow it: each change can reorder the requests in flight.
func (n *Nodes) Leader(topic storage.TopicUID, partition int32) storage.BrokerID {
	return placement.ChooseFirst(placement.KeyOfPartition(topic, partition), n.leaders)
}

// checkServing returns NOT_LEADER_OR_FOLLOWER if a topic's clients should move to another broker.
// Any other broker serves all partitions, so brokers need not agree on the leaders.
func (c *Call) checkServing(topic string) error {
	s := c.conn.server
	if c.Ticket.CheckHealth() != nil || !slices.Contains(s.viewForTopic(s.Nodes(), topic).leaders, s.cfg.Self) {
		return Fail(kerr.NotLeaderForPartition, "this broker is degraded, draining or isolated: use another one")
	}
	return nil
}
