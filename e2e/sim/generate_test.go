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
		slow-disk, blank-disk, hang-disks, fail-over, fail-over, send, follow, hold seal|open TOPIC POINT DURATION`},
	"holds": {"t0 t1 t2", `produce, produce, protect, protect TOPIC on, bind, bind, retention, retention, size-limit,
		compaction, compaction, tombstone-retention, override, override, delete-policy, flush, compact, wait 20s,
		check`},
	"previews": {"t1", `produce, retention, size-limit, compaction, override, move-retention, bind, protect,
		delete-policy, copy-nulls, check`},
	"compaction": {"t1", `produce, produce, tombstone, tombstone, erase, compact, compact, compact, check-rewritten,
		check-rewritten, tombstone-retention table 5s CONSENT, wait 6s, ranges, split, group TOPIC 2, resume,
		produce-empty, seek, hold pass TOPIC POINT DURATION`},
	"keys": {"t1 t1 t2", `produce, produce, kafka-produce, kafka-produce, produce-to, produce-if, tombstone,
		tombstone TOPIC KEY native, tombstone TOPIC KEY native, erase, partitions, partitions TOPIC 2|3|4 native|kafka,
		partitioner, compact, compact, check, check-rewritten, bind TOPIC table confirmed`},
	"purges": {"t1", `produce, produce, tombstone TOPIC KEY native, tombstone TOPIC KEY native, partitioner,
		partitions TOPIC 2|3|4 native, tombstone-retention table 5s CONSENT, compact, compact, wait 6s, day,
		check-rewritten, check-rewritten`},
	"groups": {"t0 t1 t2", `produce, group, members, members, kafka-group, kafka-members, late-commit, resume, rewind,
		ranges, split, partitions, recreate, kill, cut, reset-connections, follow, follow, kafka-offsets`},
	"partitioners": {"t2", `produce, kafka-produce, produce-to, produce-if, tombstone, tombstone, partitioner,
		bind TOPIC table confirmed, tombstone-retention table 5s CONSENT, compact, wait 6s, check-rewritten`},
	"transactions": {"t0 t1 t2", `transact, transact, transact, kafka-transact, kafka-transact, kafka-transact, pipe,
		pipe, kafka-offsets, produce-if, rewind, ranges, split, partitions, trim, compact, erase, check-rewritten,
		retention, recreate, split-shard, restore, recover-several, day, power-loss, power-loss, kill, cut`},
	"commits": {"t0 t1 t2", `stage, stage, stage, end, end, end, send WRITER TOPIC transact replies|lost,
		send WRITER TOPIC transact|conditional replies, follow TOPIC pipeline, transact, roll, ranges, check, release,
		hold staging|commit|kafka-commit|position TOPIC POINT DURATION, lose-quorum, kill holder, power-loss, wait 6s`},
	"demand": {"t1", `surge, lull, skew, follow, follow, follow, send, send, stage, end, produce-if, transact, members,
		kafka-members, ranges, split, check, release, power-loss, kill, cut, add-broker`},
	"retries": {"t0 t1 t2", `send, send, send, send, send, roll, roll, ranges, split, partitions, compact, flush, evict,
		kill, power-loss, restart, cut, release, follow, check, replay`},
	"overlaps": {"t0 t1 t1 t2", `hold, hold, hold, follow, produce, produce, send, tombstone, erase, trim, roll, ranges,
		compact, evict, recreate, check, release, kill holder, cut holder all, lose-quorum`},
	"histories": {"t0 t1 t2", `produce, produce, produce, send, produce-empty, tombstone, roll TOPIC, roll TOPIC,
		roll TOPIC, flush, evict, evict, wait 6s, seek, seek, check, resume, trim-older, erase, compact, split, restore,
		recover, adopt, day, sweep`},
	"buckets": {"t1 t2", `produce, produce, policy-bucket table|events own, policy-bucket table|events own,
		recreate TOPIC native, recreate TOPIC native, delete-policy table|events force, delete-policy, flush, kill,
		restore, restore TARGET unflushed, adopt, misdirect`},
	"restores": {"t0 t1 t2", `produce, produce, kafka-produce, kafka-group, kafka-group, group, retention,
		compaction, override, protect, evict, trim, partitions, recreate, kill, restore, restore, restore-as,
		adopt, misdirect`},
	"recoveries": {"t0 t1 t2", `produce, produce, kafka-produce, kafka-group, group, resume, recreate, split, erase,
		split-shard, recover, recover-several, recover-several, recover-several, recover-early`},
	"schemas": {"t0 t1 t2", `schema, schema, schema, validate, validate, evolve, evolve, evolve, subjects,
		check, split-shard, split-shard, cancel-split, restore,
		restore TARGET unflushed, recover, recover-several, move-bucket, sweep, power-loss, kill, cut, bucket`},
	"objects": {"t0 t1 t2", `produce, produce-large, produce-large, size-limit POLICY 196608 CONSENT, evict, flush,
		erase, erase-at-limit, trim, sweep, check, corrupt-objects, lose-objects, corrupt-replica, bucket,
		bucket-outage, move-bucket, restore, adopt, exceed-size-limit`},
}

// motifs has, for some themes, orders of steps that independent choices would rarely give.
// Background work starts within 20 s.
var motifs = map[string][]string{
	"commits": {
		`hold commit|kafka-commit TOPIC POINT 35s, ranges TOPIC 1|2|4, kill holder, release, check`,
		`recreate t1 native, partitions t1 2 native, hold commit t1 0|1|2 35s, partitions t1 4 native,
		send alice t1 sdk replies, send alice t1 conditional replies, send alice t1 conditional replies, check t1`,
		`hold commit|kafka-commit TOPIC 0|2|4|6 8s, hang-disks 8s, check`,
		`stage bob TOPIC, end bob abort replies, stage bob TOPIC, wait 20s, end bob commit replies|lost`,
		`hold position t0 0|4 8s, lose-quorum t0 35s, wait 20s,
		hold position t1 0|4 8s, lose-quorum t1 35s, wait 20s`,
	},
	"histories": {
		`evict, produce, flush, produce, flush, produce, flush, produce, flush, wait 20s, restore, check, adopt`,
		`evict, produce, flush, produce, flush, produce, flush, produce, flush, wait 20s, trim-older, seek`,
		`produce TOPIC KEY 4|8, split, produce, split, erase, check-rewritten`,
	},
	"restores": {
		`kafka-produce, kafka-group, group TOPIC 2, kafka-produce, restore, kafka-produce, kafka-group, group`,
		`produce, split, produce, group TOPIC 2, compact, restore, produce, group TOPIC 2, restore`,
		`produce t1 KEY 8, compact t1, check-rewritten t1, restore, produce t1 KEY 1, adopt, day, check t1`,
	},
	"transactions": {`flood-lanes`, `fill-disks`},
	"demand": {
		`follow TOPIC group|feed|pipeline, stage WRITER TOPIC, send WRITER TOPIC transact|conditional lost, surge,
		release, lull, check`,
		`follow TOPIC group|pipeline, surge TOPIC 20s, stage WRITER TOPIC, lull, end, check`,
		`ranges t0 4, follow t2 kafka, follow, send WRITER TOPIC sdk|kafka lost, skew, release, check`,
	},
	"retries": {
		`send WRITER TOPIC sdk|http|kafka|conditional lost, roll TOPIC, roll TOPIC, power-loss, release`,
		`ranges TOPIC 2|4, send WRITER TOPIC sdk|http|kafka|conditional lost, ranges TOPIC 1|2|4, release`,
		`ranges TOPIC 2|4, fail-over, ranges TOPIC 1, release`,
		`partitions TOPIC 2|3 native, send WRITER TOPIC sdk|kafka|kafka lost, partitions TOPIC 4 native, release`,
	},
	"compaction": {
		`tombstone-retention POLICY 5s confirmed, produce TOPIC KEY 4|8, split, tombstone TOPIC k0|k1 native|kafka,
		erase TOPIC k2|k3, check-rewritten, wait 20s, check`,
		`produce TOPIC KEY 8, compact, check-rewritten, split, produce, tombstone, compact, check-rewritten`,
	},
	"previews": {
		`override TOPIC retention.ms=5000 native|kafka, compaction POLICY off CONSENT`,
	},
	"keys": {
		`tombstone, produce-if`,
		`produce, partitions TOPIC 2|3|4 native, tombstone TOPIC KEY native, partitions TOPIC 0 native,
		partitions TOPIC 2|3|4 native, check`,
	},
	"groups": {
		`recreate TOPIC kafka, kafka-produce TOPIC KEY 1, kafka-group, kafka-produce TOPIC KEY 4|8, restore`,
	},
	"purges": {
		`produce, partitions TOPIC 2|3|4 native, tombstone, compact, check-rewritten, day, wait 20s, check`,
	},
	"partitioners": {
		`compaction POLICY on confirmed, tombstone-retention POLICY 5s confirmed, produce, partitioner TOPIC xxhash,
		tombstone, compact, check-rewritten, wait 20s, check`,
	},
	"buckets": {
		`produce, flush, policy-bucket table|events own, produce, restore TARGET once`,
		`policy-bucket table|events own, recreate TOPIC native, produce, delete-policy table|events force, restore`,
	},
	"objects": {
		`produce, restore, size-limit POLICY 196608 confirmed, produce-large, produce-large, wait 20s, check`,
	},
}

// requiredLimits has the limits that a theme always reduces.
var requiredLimits = map[string][]string{
	"commits":      {"transaction.round-bytes"},
	"transactions": {"transaction.lanes", "disk-reserve"},
	"histories":    {"fold-segments"},
	"demand":       {"split-after-seconds", "balance.roll-seconds"},
}

// costlyKinds take about a CPU second each, so a script has at most maxCostlySteps of them.
var costlyKinds = []string{"restore", "recover", "recover-several", "blank-disk", "remove-broker", "fill-disks"}

const maxCostlySteps = 3

var initialBindings = map[string]string{"t0": "default", "t1": "table", "t2": "events"}

func listUsages(text string) (all []string) {
	for usage := range strings.FieldsFuncSeq(text, func(c rune) bool { return c == ',' }) {
		if usage = strings.TrimSpace(usage); !strings.Contains(usage, " ") {
			usage = findKind(usage).usage
		}
		all = append(all, usage)
	}
	return all
}

func pick(rng *rand.Rand, choices []string) string { return choices[rng.IntN(len(choices))] }

// generate takes two thirds of the steps from one theme, and the others from a random two thirds of
// all kinds. Most steps name the same topic, its policy and one key, so that they meet. Some steps
// follow a motif of the theme, with a few others in between.
func generate(seed uint64, steps int) script {
	rng := rand.New(rand.NewPCG(seed, 1))
	s := script{seed: seed, brokers: []int{3, 3, 3, 3, 3, 4, 5, 6}[rng.IntN(8)]}
	var general, motif []string
	for _, k := range kinds {
		if k.weight > 0 && (rng.IntN(3) > 0 || k.weight >= always) {
			general = append(general, slices.Repeat([]string{k.usage}, k.weight)...)
		}
	}
	names := slices.Sorted(maps.Keys(themes))
	name := names[seed%uint64(len(names))] // consecutive seeds take all themes in turn
	s.limits = drawLimits(seed, requiredLimits[name])
	topic := pick(rng, strings.Fields(themes[name].topics))
	special, favorites := listUsages(themes[name].usages), []string{topic, initialBindings[topic], pick(rng, keys)}
	for len(s.steps) < steps {
		// The first motif comes early, while the topic still has its initial settings.
		if len(motif) == 0 && len(motifs[name]) > 0 && (len(s.steps) == 0 || rng.IntN(16) == 0) {
			motif = listUsages(pick(rng, motifs[name]))
		}
		usage, required, length := pick(rng, general), []string(nil), steps
		switch {
		case len(motif) > 0 && rng.IntN(4) > 0:
			usage, motif, required, length = motif[0], motif[1:], favorites[:2], 0
		case len(special) > 0 && rng.IntN(3) > 0:
			usage = pick(rng, special)
		}
		if next := drawStep(rng, usage, favorites, required); isWorthwhile(next[0], s.steps, length) {
			s.steps = append(s.steps, next)
		}
	}
	return drawUpgrade(s)
}

// isWorthwhile reports whether a kind should follow the earlier steps of a script with a length.
// With a length of 0, costly steps need not be spread out.
func isWorthwhile(name string, earlier []step, length int) bool {
	costly, restored := 0, false
	for _, s := range earlier {
		if slices.Contains(costlyKinds, s[0]) {
			costly++
		}
		restored = s[0] == "restore" || (restored && s[0] != "adopt")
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

// drawStep prefers the favorites as arguments, and always takes the required ones.
func drawStep(rng *rand.Rand, usage string, favorites, required []string) step {
	next := step{strings.Fields(usage)[0]}
	for _, choices := range listChoices(usage) {
		i := slices.IndexFunc(favorites, func(f string) bool { return slices.Contains(choices, f) })
		if i >= 0 && (rng.IntN(3) > 0 || slices.Contains(required, favorites[i])) {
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
