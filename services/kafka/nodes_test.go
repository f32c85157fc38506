package kafka

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// twoPeers is a control plane that knows the listeners of brokers 2 and 3.
type twoPeers struct {
	ControlPlane
	contact     error // with the shard of the topic t
	otherShards int   // that are reachable
}

func (p twoPeers) CountContacts() (kept, lost int) {
	if p.contact == nil {
		return p.otherShards + 1, 0
	}
	return p.otherShards, 1
}

func (p twoPeers) CheckContact(topic string) error { return map[string]error{"t": p.contact}[topic] }

func (twoPeers) CachedState() *root.State {
	addresses := map[string]string{"kafka": "localhost:2"}
	return &root.State{Brokers: []root.Broker{{ID: 2, Addresses: addresses}, {ID: 3, Addresses: addresses}}}
}

func TestIsolatedBrokerSendsClientsToTheOthers(t *testing.T) {
	type ids = []storage.BrokerID
	for name, c := range map[string]struct {
		size, listed    int
		contact         error
		absent, leaders ids
	}{
		"one has failed":                    {3, 2, nil, ids{3}, ids{1, 2}},
		"a long election":                   {3, 3, storage.ErrUnavailable, ids{3}, ids{1, 2}},
		"the only voter":                    {3, 1, nil, ids{2, 3}, ids{1}},
		"isolated":                          {3, 3, storage.ErrUnavailable, ids{2, 3}, ids{2, 3}},
		"in a majority without listeners":   {5, 3, storage.ErrUnavailable, ids{2, 3}, ids{1}},
		"in a minority with most listeners": {5, 3, storage.ErrUnavailable, ids{3, 4, 5}, ids{3}},
	} {
		s := newServer()
		s.deps.ControlPlane = twoPeers{contact: c.contact}
		s.deps.Brokers = func() (all []placement.Broker) {
			for i := range storage.BrokerID(c.size) {
				all = append(all, placement.Broker{ID: i + 1, Absent: slices.Contains(c.absent, i+1)})
			}
			return all
		}
		if n := s.viewForTopic(s.Nodes(), "t"); len(n.Brokers) != c.listed || !slices.Equal(n.leaders, c.leaders) {
			t.Errorf("%s: lists %d brokers, with the leaders %v", name, len(n.Brokers), n.leaders)
		}
		if id := s.Nodes().
			Controller; !slices.ContainsFunc(
			c.leaders,
			func(b storage.BrokerID) bool { return b.NodeID() == id },
		) {
			t.Errorf("%s: the controller is %d", name, id)
		}
		s.deps.ControlPlane = twoPeers{contact: c.contact, otherShards: 1}
		s.listeners[""].nodes.Store(nil)
		for _, b := range c.absent {
			if b.NodeID() == s.Nodes().Controller {
				t.Errorf("%s: the controller is absent, although a shard is reachable", name)
			}
		}
		if n := s.viewForTopic(s.Nodes(), "other"); !slices.Contains(n.leaders, 1) {
			t.Errorf("%s: a topic in a reachable shard has the leaders %v", name, n.leaders)
		}
	}
}

func TestBrokerWithAFullDiskIsNotTheController(t *testing.T) {
	for _, free := range []storage.BrokerID{1, 2, 3} {
		s := newServer()
		s.deps.ControlPlane = twoPeers{}
		s.deps.Brokers = func() []placement.Broker {
			return []placement.Broker{{ID: 1, Full: free != 1}, {ID: 2, Full: free != 2}, {ID: 3, Full: free != 3}}
		}
		if n := s.Nodes(); n.Controller != free.NodeID() || len(n.leaders) != 3 {
			t.Errorf("only broker %d has room: the controller is %d, the leaders %v", free, n.Controller, n.leaders)
		}
	}
}

func TestReplicasSpanTheZonesAndStayListedInAnOutage(t *testing.T) {
	for name, c := range map[string]struct{ size, down, online, zones int }{
		"all are up": {6, 0, 3, 3}, "one of six is down": {6, 1, 3, 3}, "one of three is down": {3, 1, 2, 3},
	} {
		s := newServer()
		s.deps.ControlPlane = twoPeers{}
		s.deps.Brokers = func() (all []placement.Broker) {
			for i := range c.size {
				all = append(all, placement.Broker{
					ID: storage.BrokerID(i + 1), Absent: i >= c.size-c.down,
					Attributes: map[string]string{"zone": string(rune('a' + i%3))},
				})
			}
			return all
		}
		for partition := range int32(20) {
			n, zones := s.Nodes(), map[string]bool{}
			for _, replica := range n.chooseReplicas(&metadata.Topic{}, partition, 3) {
				zones[replica.zone] = true
			}
			ids, online := n.ListReplicas(&metadata.Topic{}, partition, 3)
			if len(ids) != 3 || online != c.online || len(zones) != c.zones ||
				ids[0] != n.Leader(&metadata.Topic{}, partition).NodeID() {
				t.Errorf("%s: partition %d has %v in %v, of which %d are online", name, partition, ids, zones, online)
			}
		}
	}
}
