package coordinator

import (
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// TestWhatIsDueForAPass: a segment that cannot be served is closed in any case, one that serves only for a better one.
func TestWhatIsDueForAPass(t *testing.T) {
	type brokers = map[storage.BrokerID]placement.Broker
	a, b, c, d := placement.Broker{ID: brokerA}, placement.Broker{ID: brokerB}, placement.Broker{ID: brokerC}, placement.Broker{ID: brokerD}
	with := func(x placement.Broker, f func(*placement.Broker)) placement.Broker { f(&x); return x }
	absent, failed := func(b *placement.Broker) { b.Absent = true }, func(b *placement.Broker) { b.Failed = true }
	full, drains := func(b *placement.Broker) { b.Full = true }, func(b *placement.Broker) { b.Draining = true }
	degraded := func(b *placement.Broker) { b.Degraded = true }
	for _, c := range []struct {
		name    string
		brokers []placement.Broker
		boot    storage.Boot
		resize  bool
		next    []storage.BrokerID // nil: there are too few
		want    replication.Reason
	}{
		{"all is well", []placement.Broker{a, b, c}, 0, false, []storage.BrokerID{brokerA}, ""},
		{"its primary has restarted", []placement.Broker{a, b, c}, 2, false, nil, replication.ReasonRestart},
		{"its primary is gone", []placement.Broker{with(a, absent), b, c}, 0, false, nil, replication.ReasonPrimaryGone},
		{"the storage of its primary has failed", []placement.Broker{with(a, failed), b, c}, 0, false, nil, replication.ReasonFailed},
		{"a follower is gone", []placement.Broker{a, with(b, absent), c}, 0, false, nil, ""},
		{"its quorum is gone", []placement.Broker{a, with(b, absent), with(c, failed)}, 0, false, nil, replication.ReasonPrimaryGone},
		{"its primary is full", []placement.Broker{with(a, full), b, c, d}, 0, false, []storage.BrokerID{brokerB, brokerC, brokerD}, replication.ReasonDrain},
		{"its quorum is full", []placement.Broker{a, with(b, full), with(c, full), d}, 0, false, []storage.BrokerID{brokerA, brokerD}, replication.ReasonDrain},
		{"its primary is degraded", []placement.Broker{with(a, degraded), b, c}, 0, false,
			[]storage.BrokerID{brokerB, brokerC, brokerA}, replication.ReasonDrain},
		{"a follower is degraded", []placement.Broker{a, with(b, degraded), c}, 0, false,
			[]storage.BrokerID{brokerA, brokerC, brokerB}, ""},
		{"all are full", []placement.Broker{with(a, full), with(b, full), with(c, full)}, 0, false, []storage.BrokerID{brokerB, brokerC, brokerA}, ""},
		{"a follower drains", []placement.Broker{a, b, with(c, drains), d}, 0, false, []storage.BrokerID{brokerA, brokerB, brokerD}, replication.ReasonDrain},
		{"one drains, and nobody takes its place", []placement.Broker{a, b, with(c, drains)}, 0, false, nil, ""},
		{"the policy wants more", []placement.Broker{a, b, c, d}, 0, true, []storage.BrokerID{brokerA, brokerB, brokerC, brokerD}, replication.ReasonUnderReplicated},
		{"the policy wants more than there are", []placement.Broker{a, b, c}, 0, true, nil, ""},
	} {
		known := brokers{}
		for _, b := range c.brokers {
			known[b.ID] = b
		}
		s := situation{brokers: known, boot: c.boot, resize: c.resize, next: func() (root.Policy, []storage.BrokerID, error) {
			if c.next == nil {
				return root.Policy{}, nil, storage.ErrUnavailable
			}
			return root.Policy{ReplicationFactor: 3, Acks: root.AcksQuorum}, c.next, nil
		}}
		if got := s.due(&metadata.Segment{Replicas: []storage.BrokerID{brokerA, brokerB, brokerC}, Quorum: 2}); got != c.want {
			t.Errorf("%s: %q, want %q", c.name, got, c.want)
		}
	}
}
