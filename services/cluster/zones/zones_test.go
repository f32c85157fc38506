package zones

import (
	"testing"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

func TestHintsLeadOnlyToHealthyBrokersOfKnownZones(t *testing.T) {
	state := &root.State{}
	for i, zone := range []string{"a", "b", "b", "c", ""} {
		state.Brokers = append(state.Brokers, root.Broker{
			ID: storage.BrokerID(i + 1), Boot: 1, State: root.BrokerActive,
			Attributes: map[string]string{Attribute: zone},
		})
	}
	for _, c := range []struct{ own, hint, zone, server string }{
		{"a", "", "", ""},
		{"a", "a", "a", ""},
		{"a", "auto", "a", ""},
		{"a", "b", "b", storage.BrokerID(3).String()},
		{"a", "c", "c", ""},
		{"a", "invented", "", ""},
		{"", "b", "", ""},
	} {
		m := Map{
			Own: c.own, State: func() *root.State { return state }, API: storage.BrokerID.String,
			Impaired: func(b storage.BrokerID) bool { return b%2 == 0 },
		}
		if zone := m.Resolve(c.hint); zone != c.zone || m.Recommend(zone) != c.server {
			t.Errorf("%+v: got zone %q and server %q", c, zone, m.Recommend(zone))
		}
	}
}
