package restore

import (
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/partition"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/policy/override"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

func pick[T any](rng *rand.Rand, from ...T) T { return from[rng.IntN(len(from))] }

func randomSettings(rng *rand.Rand) root.Settings {
	return root.Settings{
		RetentionMaxAge: pick(rng, nil, nil, &tiering.Limit[time.Duration]{},
			new(tiering.Max(2*time.Hour)), new(tiering.Max(9*time.Hour+1))),
		RetentionMaxBytes: pick(rng, nil, nil, &tiering.Limit[uint64]{},
			new(tiering.Max[uint64](1<<30)), new(tiering.Max[uint64](5<<30+1))),
		SegmentMaxBytes: pick(rng, nil, new(uint64(1<<20))),
		Compaction:      pick(rng, nil, new(false), new(true)),
	}
}

func randomTopic(rng *rand.Rand) *manifest.Topic {
	m := &manifest.Topic{Policy: pick(rng, "", "events"), Partitions: partition.Topic{Count: pick(rng, 0, 3)}}
	if rng.IntN(2) == 0 {
		limit := func(v int64) override.Limit {
			return pick(rng, override.Limit{}, override.Limit{IsSet: true, Value: pick(rng, -1, v)})
		}
		m.Overrides = override.Set{
			Cleanup: override.Cleanup(rng.IntN(4)), Millis: limit(1 << 24), Bytes: limit(1 << 29),
		}
	}
	return m
}

func stateWith(policies map[string]root.Settings) *root.State {
	var updates []*root.UpdatePolicy
	for name, settings := range policies {
		updates = append(updates, &root.UpdatePolicy{Name: name, Change: settings})
	}
	st := &root.State{Cluster: storage.ClusterID{1}, Level: storage.FloorLevel, PolicyVersion: 1}
	return st.WithUpdates(updates)
}

func backUp(st *root.State) sourcePolicies {
	m := &manifest.Cluster{Level: st.Level, BuiltInFactor: st.BuiltInFactor()}
	for _, p := range st.Policies {
		out := manifest.Policy{Name: p.Name}
		for _, t := range p.Settings.Texts() {
			out.Settings = append(out.Settings, manifest.Setting{Key: t.Name, Text: t.Text, Off: t.Off})
		}
		m.Policies = append(m.Policies, out)
	}
	return newSourcePolicies(m)
}

// Whatever the two clusters have set, no existing topic keeps less, and neither does a restored
// one. Unless the operator has set a policy in the target, a restored topic keeps no more either.
func TestRandomRestoresKeepWhatWasKept(t *testing.T) {
	inv.Covers(t, "INV-F2")
	for seed := range uint64(5000) {
		rng := rand.New(rand.NewPCG(seed, 0))
		sourceSettings := map[string]root.Settings{root.DefaultPolicy: randomSettings(rng)}
		src, isBackedUp := newSourcePolicies(&manifest.Cluster{}), rng.IntN(5) > 0
		if !isBackedUp || rng.IntN(5) > 0 { // otherwise it was deleted
			sourceSettings["events"] = randomSettings(rng)
		}
		source := stateWith(sourceSettings)
		if isBackedUp {
			src = backUp(source)
		}
		policies := map[string]root.Settings{root.DefaultPolicy: {SegmentMaxAge: pick(rng, nil, new(time.Minute))}}
		isNew := rng.IntN(2) == 0
		if !isNew {
			policies[pick(rng, root.DefaultPolicy, "events")] = randomSettings(rng)
		}
		before := target{state: stateWith(policies)}
		for range rng.IntN(3) {
			before.topics = append(before.topics, &metadata.Topic{Policy: pick(rng, "", "", "events")})
		}
		after, did := before.withPolicies(src, src.all)
		for _, old := range before.topics {
			was, resolved := before.state.PolicyOf(old)
			now, _ := after.state.PolicyOf(old)
			now.Version = was.Version
			if retainrules.Of(now.Tiers()) != retainrules.Of(was.Tiers()) || (resolved && now != was) {
				t.Fatalf("seed %d: an existing topic has changed from %+v to %+v", seed, was, now)
			}
		}
		m := randomTopic(rng)
		restored := &metadata.Topic{Policy: m.Policy, Overrides: m.Overrides, Partitions: m.Partitions}
		was := rulesOf(source, restored)
		kept, known := src.keepingOf(*restored, 0)
		restored.Overrides, _ = src.keepAsInSource(after.state, m, kept, known)
		now := rulesOf(after.state, restored)
		// An override rounds a limit up.
		same := now.Compaction == was.Compaction && now.Age.On == was.Age.On && now.Bytes.On == was.Bytes.On &&
			now.Age.Value-was.Age.Value < time.Millisecond && now.Bytes.Value-was.Bytes.Value < 3
		exact := isNew && isBackedUp && len(did.Failed) == 0
		if now.KeepsLessThan(was) || (exact && !same) {
			t.Fatalf("seed %d: the topic kept %+v, and keeps %+v with %+v", seed, was, now, restored.Overrides)
		}
	}
}

func TestSegmentLimitsOfANewClusterAreNoModification(t *testing.T) {
	src := backUp(stateWith(map[string]root.Settings{root.DefaultPolicy: {KeyIndex: new(true)}}))
	here := target{state: stateWith(map[string]root.Settings{
		root.DefaultPolicy: {SegmentMaxAge: new(time.Minute)},
	})}
	here, did := here.withPolicies(src, src.all)
	if p := here.state.Policy; !p.KeyIndex || p.SegmentMaxAge != time.Minute {
		t.Errorf("got %+v, %+v; want the key index, and segments of one minute", p, did)
	}
}

func TestRestoredPolicyInheritsNoShorterTombstoneRetention(t *testing.T) {
	inv.Covers(t, "INV-F2")
	src := backUp(stateWith(map[string]root.Settings{"table": {Compaction: new(true)}}))
	here := target{state: stateWith(map[string]root.Settings{
		root.DefaultPolicy: {TombstoneRetention: new(tiering.Max(time.Minute))},
	})}
	here, did := here.withPolicies(src, src.all)
	if p, _ := here.state.NamedPolicy("table"); !p.Compaction || p.TombstoneRetention.On {
		t.Errorf("got %+v, %+v; want Compaction and not On", p, did)
	}
}

func TestRestoredPolicyKeepsTheMarkersThatItsSourceKept(t *testing.T) {
	inv.Covers(t, "INV-F2")
	src := backUp(stateWith(map[string]root.Settings{
		root.DefaultPolicy: {TombstoneRetention: &tiering.Limit[time.Duration]{}}, "events": {},
	}))
	here := target{state: stateWith(map[string]root.Settings{
		root.DefaultPolicy: {KeyIndex: new(true)},
	})}
	here, did := here.withPolicies(src, src.all)
	if p, _ := here.state.NamedPolicy("events"); p.Settings.TombstoneRetention == nil || p.TombstoneRetention.On {
		t.Errorf("got %+v, %+v; want tombstone_retention set to off", p, did)
	}
}

func TestPoliciesWithAnOutgrownMinimumAreRestored(t *testing.T) {
	grown := stateWith(map[string]root.Settings{
		root.DefaultPolicy: {MinReplicas: new(1), KeyIndex: new(true)},
		"outgrown":         {MinReplicas: new(1)},
		"quorum":           {MinReplicas: new(2)},
	})
	grown.RaiseBuiltInFactor(3)
	src := backUp(grown)
	here := target{state: stateWith(map[string]root.Settings{root.DefaultPolicy: {}})}
	here, did := here.withPolicies(src, src.all)
	quorum, _ := here.state.NamedPolicy("quorum")
	if len(did.Created) != 3 || quorum.MinReplicas != 2 {
		t.Errorf("got %+v, and the minimum %d; want three policies, and 2", did, quorum.MinReplicas)
	}
}

func TestPlanShowsCompaction(t *testing.T) {
	st := stateWith(map[string]root.Settings{root.DefaultPolicy: {Compaction: new(true)}})
	if got := describeKept(st, &metadata.Topic{}, 0); got != "forever, compacted to the last record of each key" {
		t.Errorf("got %q, want a topic that is kept forever and compacted", got)
	}
}

func TestRestoredTopicKeepsARetentionThatAwaitsConfirmation(t *testing.T) {
	inv.Covers(t, "INV-F2")
	hour := new(tiering.Max(time.Hour))
	inherits := map[string]root.Settings{root.DefaultPolicy: {RetentionMaxAge: hour}, "table": {Compaction: new(true)}}
	chooses := map[string]root.Settings{root.DefaultPolicy: {}, "table": {Compaction: new(true), RetentionMaxAge: hour}}
	src := backUp(stateWith(inherits))
	for name, st := range map[string]*root.State{
		"the same policies":      stateWith(inherits),
		"a retention of its own": stateWith(chooses),
	} {
		m := &manifest.Topic{Policy: "table"}
		m.Hold.Inherited.Former[retainrules.ByAge] = retainrules.Unlimited
		kept, known := src.keepingOf(metadata.Topic{Settings: m.Settings}, 0)
		overrides, _ := src.keepAsInSource(st, m, kept, known)
		restored := &metadata.Topic{Policy: m.Policy, Overrides: overrides}
		restored.Hold.Inherited = continueInheritedHold(st, restored, kept)
		if got := st.KeepingOf(restored, 0).Enforced; got.Age.On {
			t.Errorf("in a cluster with %s, the topic keeps %v, want no age limit", name, got)
		}
		text := describeKeptAndHeld(st, restored, 0, 0)
		if !strings.HasPrefix(text, "forever") && !strings.HasSuffix(text, "held until it is confirmed") {
			t.Errorf("in a cluster with %s, the description %q omits the hold", name, text)
		}
	}
}
