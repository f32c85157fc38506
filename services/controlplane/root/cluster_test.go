package root

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func admit(id storage.BrokerID, n byte) *AdmitBroker {
	return &AdmitBroker{
		ID: id, Nonce: nonce(n), Addresses: map[string]string{"raft": "c:1"},
		Attributes: map[string]string{"zone": "b"}, AdvertisedLevel: 1, Time: 500,
	}
}

func joined(id storage.BrokerID, boot storage.Boot, n byte) *RegisterBroker {
	r := register(boot, 0, n)
	r.ID = id
	return r
}

// others registers n more brokers.
func others(t *testing.T, m *Machine, n int) {
	t.Helper()
	for i := range n {
		want(t, m, joined(storage.BrokerID(0xa0+i), 1, byte(200+i)), OutcomeOK)
	}
}

func TestRemovedBrokerNeverReturns(t *testing.T) {
	inv.Covers(t, "INV-D9", "INV-M6")
	m := founded(t)
	want(t, m, register(1, 0, 1), OutcomeOK)
	want(t, m, admit(0x88, 2), OutcomeOK)
	if b, ok := m.State().Broker(0x88); !ok || b.Boot != 0 || b.Ready() || b.Attributes["zone"] != "b" ||
		b.AdmitTime != 500 {
		t.Fatalf("admitted %+v", b)
	}
	if r := want(t, m, admit(0x88, 3), OutcomeOK); !r.Already { // it asks again on each start
		t.Fatal("admitted twice")
	}
	want(t, m, joined(0x88, 1, 4), OutcomeOK)
	want(t, m, &BrokerReady{ID: 0x88, Boot: 2}, OutcomeStaleBoot)
	want(t, m, &BrokerReady{ID: 0x88, Boot: 1}, OutcomeOK)
	if b, _ := m.State().Broker(0x88); !b.Ready() || b.AdmitTime != 500 {
		t.Fatalf("ready %+v", b)
	}
	want(t, m, joined(0x88, 2, 5), OutcomeOK)
	if b, _ := m.State().Broker(0x88); b.Ready() {
		t.Fatal("a new boot is ready before it has caught up")
	}
	want(t, m, &RemoveBroker{ID: 0x88}, OutcomeConflict) // it is active
	want(t, m, &RemoveBroker{ID: 0x55}, OutcomeUnknownBroker)
	want(t, m, &SetBrokerState{ID: 0x88, To: BrokerDecommissioning, Nonce: nonce(6)}, OutcomeOK)
	want(t, m, &RemoveBroker{ID: 0x88}, OutcomeOK)
	if r := want(t, m, &RemoveBroker{ID: 0x88}, OutcomeOK); !r.Already {
		t.Fatal("removed twice")
	}
	for _, c := range []Command{
		admit(0x88, 7), joined(0x88, 3, 8), &RefreshBroker{ID: 0x88, Boot: 2}, &BrokerReady{ID: 0x88, Boot: 2},
		&SetBrokerState{ID: 0x88, ExpectVersion: 1, Nonce: nonce(9)}, &RetireReplicas{ID: 0x88},
	} {
		want(t, m, c, OutcomeRemoved)
	}
	want(t, m, &SetBrokerState{ID: broker, To: BrokerDecommissioning, Nonce: nonce(6)}, OutcomeConflict) // the last one
}

func TestChangesMustLeaveEnoughBrokersForPolicies(t *testing.T) {
	inv.Covers(t, "INV-M8")
	m := founded(t)
	want(t, m, register(1, 0, 1), OutcomeOK)
	rf := func(version uint64, n int, nonceByte byte) *UpdatePolicy {
		return &UpdatePolicy{Nonce: nonce(nonceByte), ExpectVersion: version, Change: Settings{ReplicationFactor: &n}}
	}
	set := func(id storage.BrokerID, version uint64, to BrokerState, n byte) *SetBrokerState {
		return &SetBrokerState{ID: id, ExpectVersion: version, To: to, Nonce: nonce(n)}
	}
	want(t, m, rf(1, 3, 10), OutcomeConflict)
	want(t, m, admit(0x88, 11), OutcomeOK)
	want(t, m, rf(1, 3, 12), OutcomeConflict) // admitted but not registered
	others(t, m, 2)
	want(t, m, rf(1, 7, 13), OutcomeConflict) // a quorum of four
	want(t, m, rf(1, 3, 14), OutcomeOK)
	want(t, m, set(broker, 0, BrokerDraining, 15), OutcomeOK)
	want(t, m, set(0xa0, 0, BrokerDecommissioning, 16), OutcomeConflict) // one would be left
	want(t, m, set(broker, 1, BrokerActive, 17), OutcomeOK)
	want(t, m, set(0xa0, 0, BrokerDecommissioning, 18), OutcomeOK)
	age := 2 * time.Hour
	// An unrelated change.
	want(t, m, &UpdatePolicy{Nonce: nonce(19), ExpectVersion: 2, Change: Settings{SegmentMaxAge: &age}}, OutcomeOK)
}

func TestDrainAndDecommissionExcludeEachOther(t *testing.T) {
	m := founded(t)
	want(t, m, register(1, 0, 1), OutcomeOK)
	others(t, m, 1)
	set := func(version uint64, to BrokerState, n byte) *SetBrokerState {
		return &SetBrokerState{ID: broker, ExpectVersion: version, To: to, Nonce: nonce(n)}
	}
	want(t, m, set(0, BrokerDraining, 1), OutcomeOK)
	if r := want(t, m, set(0, BrokerDraining, 1), OutcomeOK); !r.Already {
		t.Fatal("drained twice")
	}
	want(t, m, set(0, BrokerDraining, 2), OutcomeConflict) // stale version
	want(t, m, set(1, BrokerDecommissioning, 3), OutcomeConflict)
	want(t, m, set(1, BrokerActive, 4), OutcomeOK)
	want(t, m, set(0, BrokerDraining, 1), OutcomeConflict) // the first one comes late
	want(t, m, set(2, BrokerDecommissioning, 5), OutcomeOK)
	want(t, m, set(3, BrokerDraining, 6), OutcomeConflict)
	want(t, m, &SetBrokerState{ID: 0x55, Nonce: nonce(7)}, OutcomeUnknownBroker)
	want(t, m, &SetBrokerState{ID: broker, ExpectVersion: 3}, OutcomeInvalid)
}

func TestDrainingBrokerIsDecommissionedInOneStep(t *testing.T) {
	for level, outcome := range map[storage.Level]Outcome{20: OutcomeConflict, 21: OutcomeOK} {
		m := founded(t)
		want(t, m, register(1, 0, 1), OutcomeOK)
		others(t, m, 1)
		want(t, m, &SetBrokerState{ID: broker, To: BrokerDraining, Nonce: nonce(1)}, OutcomeOK)
		s := *m.State()
		s.Level = level
		leave := &SetBrokerState{ID: broker, ExpectVersion: 1, To: BrokerDecommissioning, Nonce: nonce(2)}
		if _, res := leave.apply(&s); res.Outcome != outcome {
			t.Errorf("level %d: %+v", level, res)
		}
		drained, _ := s.Broker(broker)
		s.Brokers = []Broker{drained}
		if next, res := leave.apply(&s); res.Outcome != OutcomeConflict || next != &s {
			t.Errorf("level %d, with too few other brokers: %+v", level, res)
		}
	}
}

func TestRetiredReplicas(t *testing.T) {
	m := founded(t)
	want(t, m, register(1, 0, 1), OutcomeOK)
	want(t, m, &BrokerReady{ID: broker, Boot: 1}, OutcomeOK)
	for g := range uint32(MaxGeneration) {
		want(t, m, &RetireReplicas{ID: broker, ExpectGeneration: g}, OutcomeOK)
		if r := want(t, m, &RetireReplicas{ID: broker, ExpectGeneration: g}, OutcomeOK); !r.Already {
			t.Fatal("retired twice")
		}
	}
	want(t, m, &BrokerReady{ID: broker, Boot: 1}, OutcomeConflict) // late: of the first generation
	want(t, m, &RetireReplicas{ID: broker, ExpectGeneration: 0}, OutcomeConflict)
	want(t, m, &RetireReplicas{ID: broker, ExpectGeneration: MaxGeneration}, OutcomeLimit)
	want(t, m, &RetireReplicas{ID: 0x55}, OutcomeUnknownBroker)
	if b, _ := m.State().Broker(broker); b.Ready() || b.Generation != MaxGeneration {
		t.Fatalf("got %+v, want an unready broker at the highest generation", b)
	}
}

func TestAdmissionIsBounded(t *testing.T) {
	m := founded(t)
	for _, c := range []*AdmitBroker{{}, {ID: 1, AdvertisedLevel: 1}, {ID: 1, Nonce: nonce(1)}} {
		want(t, m, c, OutcomeInvalid)
	}
	many := admit(1, 1)
	many.Attributes = map[string]string{}
	for i := range MaxAttributes + 1 {
		many.Attributes[fmt.Sprint(i)] = "x"
	}
	want(t, m, many, OutcomeLimit)
	long := admit(1, 1)
	long.Attributes = map[string]string{"zone": strings.Repeat("x", MaxAttribute+1)}
	want(t, m, long, OutcomeLimit)
	raised := New(9)
	f := founding(1)
	f.Level = 3
	apply(t, raised, f)
	want(t, raised, admit(1, 1), OutcomeConflict) // it would stop at the first command of level 3
}

func ptr[T any](v T) *T { return &v }

func TestPolicy(t *testing.T) {
	m := New(storage.CurrentLevel)
	for n, rf := range map[int]int{0: 1, 1: 1, 2: 2, 3: 3, 5: 3} {
		one := New(storage.CurrentLevel)
		f := founding(1)
		f.Brokers = n
		apply(t, one, f)
		if p := one.State().Policy; p.ReplicationFactor != rf || p.Version != 1 || p.EffectiveMinReplicas() != rf/2+1 ||
			len(one.State().rules().validatePolicy(p)) != 0 {
			t.Fatalf("founded by %d: %+v", n, p)
		}
	}
	apply(t, m, founding(1))
	others(t, m, 5)
	for i, rack := range []string{"a", "b"} {
		r := joined(storage.BrokerID(0xa0+i), 2, byte(50+i))
		r.Attributes = map[string]string{"rack": rack}
		want(t, m, r, OutcomeOK)
	}
	update := func(version uint64, n byte, c Settings) *UpdatePolicy {
		return &UpdatePolicy{Nonce: nonce(n), ExpectVersion: version, Change: c}
	}
	want(t, m, update(1, 1, Settings{ReplicationFactor: ptr(3)}), OutcomeOK)
	if p := m.State().Policy; p.ReplicationFactor != 3 || p.Quorum() != 2 || p.EffectiveMinReplicas() != 2 ||
		p.Version != 2 {
		t.Fatalf("got %+v, want ReplicationFactor 3, Quorum 2, EffectiveMinReplicas 2 and Version 2", p)
	}
	if r := want(t, m, update(1, 1, Settings{ReplicationFactor: ptr(3)}), OutcomeOK); !r.Already {
		t.Fatal("changed twice")
	}
	want(t, m, update(1, 2, Settings{ReplicationFactor: ptr(5)}), OutcomeConflict)
	want(t, m, update(2, 3, Settings{Acks: ptr(AcksAll), MinReplicas: ptr(3), SpreadBy: ptr("rack"), MinDomains: ptr(2),
		Placement: ptr(PlacementHard), SegmentMaxBytes: ptr(uint64(1 << 20)), SegmentMaxAge: ptr(time.Minute)}),
		OutcomeOK)
	p := m.State().Policy
	if p.Quorum() != 3 || p.SpreadBy != "rack" || p.MinDomains != 2 || p.Placement != PlacementHard ||
		p.SegmentMaxBytes != 1<<20 ||
		p.SegmentMaxAge != time.Minute || p.MinReplicas != 3 {
		t.Fatalf("got %+v, want all updated settings", p)
	}
	want(t, m, update(1, 1, Settings{ReplicationFactor: ptr(3)}), OutcomeOK) // a delayed duplicate
	if !reflect.DeepEqual(p, m.State().Policy) {
		t.Fatal("a late copy changed the policy")
	}
	// All errors are reported together.
	r := want(t, m, update(3, 4, Settings{
		ReplicationFactor: ptr(8), MinReplicas: ptr(-1), MinDomains: ptr(0), SpreadBy: ptr(strings.Repeat("x", 200)),
		SegmentMaxBytes: ptr(uint64(1)), SegmentMaxAge: ptr(time.Nanosecond),
	}), OutcomeInvalid)
	for _, field := range []string{
		"replication_factor", "min_replicas", "min_domains", "spread_by", "segment_max_bytes", "segment_max_age",
	} {
		if !strings.Contains(r.Detail, field) {
			t.Errorf("nothing is said of %s: %s", field, r.Detail)
		}
	}
	r = want(t, m, update(3, 5, Settings{Acks: ptr(AcksQuorum), MinReplicas: ptr(1)}), OutcomeInvalid)
	if !strings.Contains(r.Detail, "min_replicas 1: want 2") {
		t.Errorf("below the quorum: %s", r.Detail)
	}
	want(t, m, &UpdatePolicy{ExpectVersion: 3}, OutcomeInvalid)
	want(t, m, update(3, 6, Settings{MinReplicas: ptr(0)}), OutcomeInvalid)
	// It follows the quorum again.
	want(t, m, &UpdatePolicy{Nonce: nonce(7), ExpectVersion: 3, Unset: []string{"min_replicas"}}, OutcomeOK)
	for i := range m.State().rules().rememberedChanges + 2 {
		want(t, m, update(uint64(4+i), byte(100+i), Settings{SegmentMaxAge: ptr(time.Hour)}), OutcomeOK)
	}
	// The nonce was evicted, but the version check holds.
	want(t, m, update(1, 1, Settings{ReplicationFactor: ptr(3)}), OutcomeConflict)
}

// It may not require more brokers than the default policy.
func TestPolicyCanBeCreatedBeforeInitialBrokersJoin(t *testing.T) {
	m := New(storage.CurrentLevel)
	found := founding(4)
	found.Brokers = 3
	apply(t, m, found)
	want(t, m, register(1, 0, 1), OutcomeOK)
	all := 3
	want(t, m, &UpdatePolicy{
		Name: "all", Create: true, Nonce: nonce(2), ExpectVersion: 1, Change: Settings{MinReplicas: &all},
	}, OutcomeConflict)
	want(t, m, &UpdatePolicy{Name: "week", Create: true, Nonce: nonce(3), ExpectVersion: 1}, OutcomeOK)
}
