package sim

import (
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
)

// theme is a set of kinds whose faults need several of them. Each entry is the name of a kind, or a
// narrower usage. A repeated entry is more likely.
type theme struct {
	topics string // the choices for the topic on which it concentrates
	usages string
}

var themes = map[string]theme{
	"none": {"t0 t1 t2", ""},
	"replication": {"t0 t1 t2", `produce, produce, produce-large, produce-burst, produce-if, kafka-produce, roll,
		ranges, split, check, power-loss, power-loss, power-loss, kill, restart, cut, cut, reset-connections, disk,
		slow-disk`},
	"holds": {"t0 t1 t2", `produce, produce, protect, protect TOPIC on, bind, bind, retention, retention, size-limit,
		compaction, compaction, tombstone-retention, override, override, delete-policy, flush, compact, wait 20s,
		check`},
	"compaction": {"t1", `produce, produce, tombstone, tombstone, erase, compact, compact, compact, check-rewritten,
		check-rewritten, tombstone-retention table 5s CONSENT, wait 6s, ranges, split, group TOPIC 2, resume`},
	"keys": {"t1 t1 t2", `produce, produce, kafka-produce, kafka-produce, produce-to, produce-if, tombstone,
		tombstone TOPIC KEY native, tombstone TOPIC KEY native, erase, partitions, partitions TOPIC 2|3|4 native|kafka,
		partitioner, compact, compact, check, check-rewritten, bind TOPIC table confirmed`},
	"purges": {"t1", `produce, produce, tombstone TOPIC KEY native, tombstone TOPIC KEY native, partitioner,
		partitions TOPIC 2|3|4 native, tombstone-retention table 5s CONSENT, compact, compact, wait 6s, day,
		check-rewritten, check-rewritten`},
	"groups": {"t0 t1 t2", `produce, group, members, members, kafka-group, kafka-members, late-commit, resume, rewind,
		ranges, split, partitions, recreate, kill, cut, reset-connections`},
	"partitioners": {"t2", `produce, kafka-produce, produce-to, produce-if, tombstone, tombstone, partitioner,
		bind TOPIC table confirmed, tombstone-retention table 5s CONSENT, compact, wait 6s, check-rewritten`},
	"buckets": {"t1 t2", `produce, produce, policy-bucket table|events own, policy-bucket table|events own,
		recreate TOPIC native, recreate TOPIC native, delete-policy table|events force, delete-policy, flush, kill,
		restore, restore TARGET unflushed, adopt, misdirect`},
	"restores": {"t0 t1 t2", `produce, produce, kafka-produce, kafka-group, kafka-group, group, retention,
		compaction, override, protect, evict, trim, partitions, recreate, kill, restore, restore, restore-as,
		adopt, misdirect`},
	"recoveries": {"t0 t1 t2", `produce, produce, kafka-produce, kafka-group, group, resume, recreate, split, erase,
		split-shard, recover, recover-several, recover-several, recover-several, recover-early`},
	"objects": {"t0 t1 t2", `produce, produce-large, produce-large, size-limit POLICY 196608 CONSENT, evict, flush,
		erase, trim, sweep, check, corrupt-objects, lose-objects, corrupt-replica, bucket, move-bucket, restore,
		adopt`},
}

// costlyKinds take about a CPU second each, so a script has at most maxCostlySteps of them.
var costlyKinds = []string{"restore", "recover", "recover-several", "blank-disk", "remove-broker"}

const maxCostlySteps = 3

var initialBindings = map[string]string{"t0": "default", "t1": "table", "t2": "events"}

func (th theme) listUsages() (all []string) {
	for usage := range strings.FieldsFuncSeq(th.usages, func(c rune) bool { return c == ',' }) {
		if usage = strings.TrimSpace(usage); !strings.Contains(usage, " ") {
			usage = findKind(usage).usage
		}
		all = append(all, usage)
	}
	return all
}

func pick(rng *rand.Rand, choices []string) string { return choices[rng.IntN(len(choices))] }

// generate takes two thirds of the steps from one theme, and the others from a random two thirds of
// all kinds. Most steps name the same topic, its policy and one key, so that they meet.
func generate(seed uint64, steps int) script {
	rng := rand.New(rand.NewPCG(seed, 1))
	s := script{seed: seed, brokers: []int{3, 3, 3, 3, 3, 4, 5, 6}[seed%8]}
	var general []string
	for _, k := range kinds {
		if rng.IntN(3) > 0 || k.weight >= always {
			general = append(general, slices.Repeat([]string{k.usage}, k.weight)...)
		}
	}
	th := themes[pick(rng, slices.Sorted(maps.Keys(themes)))]
	topic := pick(rng, strings.Fields(th.topics))
	special, favorites := th.listUsages(), []string{topic, initialBindings[topic], pick(rng, keys)}
	for len(s.steps) < steps {
		usage := pick(rng, general)
		if len(special) > 0 && rng.IntN(3) > 0 {
			usage = pick(rng, special)
		}
		if next := drawStep(rng, usage, favorites); isWorthwhile(next[0], s.steps, steps) {
			s.steps = append(s.steps, next)
		}
	}
	return s
}

// isWorthwhile reports whether a kind should follow the earlier steps of a script with a length.
func isWorthwhile(name string, earlier []step, length int) bool {
	costly, restored := 0, false
	for _, s := range earlier {
		if slices.Contains(costlyKinds, s[0]) {
			costly++
		}
		restored = s[0] == "restore" || restored && s[0] != "adopt"
	}
	switch {
	case len(earlier) > 0 && earlier[len(earlier)-1][0] == "delete-policy" && !slices.Contains(withoutPolicy, name):
		return false // it would create the policy again
	case name == "adopt" || name == "misdirect":
		return restored
	case slices.Contains(costlyKinds, name): // they are spread out, so that each finds a history
		return costly < maxCostlySteps && len(earlier) >= (costly+1)*length/(maxCostlySteps+2)
	}
	return true
}

func drawStep(rng *rand.Rand, usage string, favorites []string) step {
	next := step{strings.Fields(usage)[0]}
	for _, choices := range listChoices(usage) {
		i := slices.IndexFunc(favorites, func(f string) bool { return slices.Contains(choices, f) })
		if i >= 0 && rng.IntN(3) > 0 {
			choices = favorites[i : i+1]
		}
		next = append(next, pick(rng, choices))
	}
	return next
}

func TestSeedsDrawEveryKindInAValidForm(t *testing.T) {
	drawn := map[string]bool{}
	for seed := range uint64(200) {
		s, err := parseScript(generate(seed, 60).String())
		if err != nil {
			t.Fatal(err)
		}
		for _, step := range s.steps {
			drawn[step[0]] = true
		}
	}
	for _, k := range kinds {
		if !drawn[k.name()] {
			t.Errorf("no seed has a step of the kind %s", k.name())
		}
	}
}
