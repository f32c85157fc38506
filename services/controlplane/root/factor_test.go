package root

import (
	"bytes"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func foundAt(level storage.Level, brokers int) *Found {
	c := founding(1)
	c.Level, c.Brokers = level, brokers
	return c
}

func joinAs(id storage.BrokerID) []Command {
	registration := register(1, 1, byte(id))
	registration.ID, registration.AdvertisedLevel = id, 23
	return []Command{registration, &BrokerReady{ID: id, Boot: 1}}
}

func applyAll(t *testing.T, m *Machine, commands ...Command) {
	t.Helper()
	for _, c := range commands {
		want(t, m, c, OutcomeOK)
	}
}

func changePolicy(t *testing.T, m *Machine, c *UpdatePolicy) {
	t.Helper()
	c.ExpectVersion, c.Nonce = m.State().PolicyVersion, nonce(100+byte(m.State().PolicyVersion))
	want(t, m, c, OutcomeOK)
}

// reload returns a machine that has restored a snapshot of m.
func reload(t *testing.T, m *Machine) *Machine {
	t.Helper()
	restored := New(storage.CurrentLevel)
	if err := restored.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
		t.Fatal(err)
	}
	return restored
}

func wantFactor(t *testing.T, m *Machine, policy string, factor int, origin string) {
	t.Helper()
	for _, st := range []*State{m.State(), reload(t, m).State()} {
		p, _ := st.NamedPolicy(policy)
		if got := st.Origin(p, "replication_factor"); p.ReplicationFactor != factor || got != origin {
			t.Fatalf("policy %s has the factor %d from %q, want %d from %q",
				policy, p.ReplicationFactor, got, factor, origin)
		}
	}
}

func TestFactorRisesWithTheThirdBrokerAndNeverFalls(t *testing.T) {
	inv.Covers(t, "INV-A7")
	for _, founders := range []int{1, 2} {
		m := New(storage.CurrentLevel)
		applyAll(t, m, foundAt(storage.LevelGrowingFactor, founders))
		applyAll(t, m, append(joinAs(1), joinAs(2)...)...)
		third := joinAs(3)
		applyAll(t, m, third[0])
		want(t, m, &RaiseFactor{}, OutcomeConflict)
		wantFactor(t, m, DefaultPolicy, founders, "built in")
		m = reload(t, m)
		version := m.State().PolicyVersion
		applyAll(t, m, third[1], &RaiseFactor{}, &RaiseFactor{})
		wantFactor(t, m, DefaultPolicy, 3, "built in")
		if got := m.State().PolicyVersion; got != version+1 {
			t.Errorf("got the policy version %d, want %d", got, version+1)
		}
		applyAll(t, m, &SetBrokerState{ID: 3, To: BrokerDecommissioning, Nonce: nonce(9)}, &RemoveBroker{ID: 3})
		wantFactor(t, m, DefaultPolicy, 3, "built in")
	}
}

func TestChosenFactorDoesNotRise(t *testing.T) {
	inv.Covers(t, "INV-A7")
	const current = storage.LevelGrowingFactor
	one := Settings{ReplicationFactor: new(1)}
	for _, c := range []struct {
		name               string
		level              storage.Level
		inDefault, inP     Settings
		ofDefault, ofP     int
		fromDefault, fromP string
	}{
		{"an earlier cluster", storage.LevelGrowingFactor - 1, Settings{}, Settings{}, 1, 1, "policy", "default"},
		{"in default", current, one, Settings{}, 1, 1, "policy", "default"},
		{"in a policy", current, Settings{}, one, 3, 1, "built in", "policy"},
	} {
		t.Run(c.name, func(t *testing.T) {
			m := New(current)
			applyAll(t, m, foundAt(c.level, 1))
			applyAll(t, m, joinAs(1)...)
			applyAll(t, m, &SetLevel{Expect: c.level, To: current})
			changePolicy(t, m, &UpdatePolicy{Change: c.inDefault})
			changePolicy(t, m, &UpdatePolicy{Name: "a", Create: true, Change: c.inP})
			applyAll(t, m, append(joinAs(2), joinAs(3)...)...)
			apply(t, m, &RaiseFactor{})
			wantFactor(t, m, DefaultPolicy, c.ofDefault, c.fromDefault)
			wantFactor(t, m, "a", c.ofP, c.fromP)
		})
	}
}

func TestOutgrownMinimumFollowsTheQuorumButANewOneIsRefused(t *testing.T) {
	inv.Covers(t, "INV-A7")
	m, minimum := New(storage.CurrentLevel), Settings{MinReplicas: new(1)}
	applyAll(t, m, foundAt(storage.LevelGrowingFactor, 1))
	applyAll(t, m, slices.Concat(joinAs(1), joinAs(2), joinAs(3))...)
	changePolicy(t, m, &UpdatePolicy{Name: "a", Create: true, Change: minimum})
	applyAll(t, m, &RaiseFactor{})
	changePolicy(t, m, &UpdatePolicy{Name: "a", Change: Settings{KeyIndex: new(true)}})
	if p, _ := m.State().NamedPolicy("a"); p.EffectiveMinReplicas() != 2 || *p.Settings.MinReplicas != 1 {
		t.Errorf("got the minimum %d, want 2, with the setting unchanged", p.EffectiveMinReplicas())
	}
	wantFactor(t, m, "a", 3, "built in")
	for _, name := range []string{"b", DefaultPolicy} {
		want(t, m, &UpdatePolicy{
			Name: name, Create: name == "b", Change: minimum, Nonce: nonce(9), ExpectVersion: m.State().PolicyVersion,
		}, OutcomeInvalid)
	}
}

func TestPolicyInheritsOnlyAMinimumThatDefaultHasOutgrown(t *testing.T) {
	inv.Covers(t, "INV-A7")
	m := New(storage.CurrentLevel)
	applyAll(t, m, foundAt(storage.LevelGrowingFactor, 1))
	applyAll(t, m, slices.Concat(joinAs(1), joinAs(2), joinAs(3))...)
	changePolicy(t, m, &UpdatePolicy{Change: Settings{MinReplicas: new(1)}})
	applyAll(t, m, &RaiseFactor{})
	changePolicy(t, m, &UpdatePolicy{Name: "all", Create: true, Change: Settings{Acks: new(AcksAll)}})
	want(t, m, &UpdatePolicy{
		Change: Settings{MinReplicas: new(2)}, Nonce: nonce(9), ExpectVersion: m.State().PolicyVersion,
	}, OutcomeInvalid)
}

func goldenDefaultCommands() []Command {
	table := Settings{Compaction: new(true)}
	table.turnOff(0, true)
	return slices.Concat(
		[]Command{foundAt(23, 1)}, joinAs(1),
		[]Command{&UpdatePolicy{Name: "table", Create: true, Nonce: nonce(2), ExpectVersion: 1, Change: table}},
		joinAs(2), []Command{&RaiseFactor{}}, joinAs(3), []Command{&RaiseFactor{}, &RaiseFactor{}})
}
