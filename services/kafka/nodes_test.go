package kafka

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/storage"
)

// twoPeers is a control plane that knows the listeners of brokers 2 and 3.
type twoPeers struct {
	ControlPlane
	contact error
}

func (p twoPeers) CheckContact(string) error { return p.contact }

func (twoPeers) CachedState() *root.State {
	addresses := map[string]string{"kafka": "localhost:2"}
	return &root.State{Brokers: []root.Broker{{ID: 2, Addresses: addresses}, {ID: 3, Addresses: addresses}}}
}

func TestIsolatedBrokerSendsClientsToTheOthers(t *testing.T) {
	for name, c := range map[string]struct {
		absent, listed int
		contact        error
		leaders        []storage.BrokerID
	}{
		"one has failed":  {1, 2, nil, []storage.BrokerID{1, 2}},
		"a long election": {1, 3, storage.ErrUnavailable, []storage.BrokerID{1, 2}},
		"the only voter":  {2, 1, nil, []storage.BrokerID{1}},
		"isolated":        {2, 3, storage.ErrUnavailable, []storage.BrokerID{2, 3}},
	} {
		s := newServer()
		s.deps.ControlPlane = twoPeers{contact: c.contact}
		s.deps.Brokers = func() []placement.Broker {
			return []placement.Broker{{ID: 1}, {ID: 2, Absent: c.absent == 2}, {ID: 3, Absent: true}}
		}
		if n := s.Nodes(); len(n.Brokers) != c.listed || !slices.Equal(n.leaders, c.leaders) {
			t.Errorf("%s: lists %d brokers, with the leaders %v", name, len(n.Brokers), n.leaders)
		}
	}
}
