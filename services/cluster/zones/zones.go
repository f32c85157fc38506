// Package zones locates brokers and clients in availability zones, and attributes traffic to pairs
// of zones. A broker's zone is its attribute "zone". A client's zone is an untrusted hint, which
// affects only the path of its records. The package keeps no state and starts no goroutines.
package zones

import (
	"cmp"
	"math/rand/v2"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

const (
	// Attribute is the broker attribute that names its zone.
	Attribute = "zone"
	// auto is the hint of a client that is in the zone of whichever broker it reaches.
	auto = "auto"
	// unknown labels the traffic of a client or broker without a zone.
	unknown = "unknown"
)

// Map is one broker's view of the zones. Its functions must not block. It is safe for concurrent
// use.
type Map struct {
	// Own is this broker's zone. If it is empty, hints are ignored and nothing is counted.
	Own      string
	State    func() *root.State
	Impaired func(storage.BrokerID) bool
	// API returns the base URL of a broker, or "".
	API func(storage.BrokerID) string
	// Observe receives the size of each transfer.
	Observe func(purpose, from, to string, bytes int)
}

// Of returns the zone of a broker, or "".
func (m *Map) Of(id storage.BrokerID) string {
	b, _ := m.State().Broker(id)
	return b.Attributes[Attribute]
}

// IsNear reports whether a broker is in this broker's zone.
func (m *Map) IsNear(id storage.BrokerID) bool { return m.Own != "" && m.Of(id) == m.Own }

// Resolve returns the zone that a client's hint names, or "" if no broker is in it. Clients
// therefore cannot create metric labels.
func (m *Map) Resolve(hint string) string {
	if hint == "" || m.Own == "" {
		return ""
	}
	if hint == auto || hint == m.Own {
		return m.Own
	}
	for _, b := range m.State().Brokers {
		if zone := b.Attributes[Attribute]; zone == hint {
			return zone
		}
	}
	return ""
}

// Recommend returns the base URL of a random healthy broker in a zone. It returns "" if there is
// none, or if this broker is in that zone.
func (m *Map) Recommend(zone string) string {
	if zone == "" || zone == m.Own {
		return ""
	}
	var found []storage.BrokerID
	for _, b := range m.State().Brokers {
		if b.Attributes[Attribute] == zone && b.Boot > 0 && b.State == root.BrokerActive && !m.Impaired(b.ID) {
			found = append(found, b.ID)
		}
	}
	if len(found) == 0 {
		return ""
	}
	return m.API(found[rand.IntN(len(found))])
}

// Count records the bytes that this broker sent to and received from a resolved zone.
func (m *Map) Count(purpose, zone string, sent, received int) {
	if m.Own != "" && sent > 0 {
		m.Observe(purpose, m.Own, cmp.Or(zone, unknown), sent)
	}
	if m.Own != "" && received > 0 {
		m.Observe(purpose, cmp.Or(zone, unknown), m.Own, received)
	}
}

// CountPeer is Count for a transfer with another broker.
func (m *Map) CountPeer(purpose string, peer storage.BrokerID, sent, received int) {
	if m.Own != "" {
		m.Count(purpose, m.Of(peer), sent, received)
	}
}
