package restore

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/policy/override"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// bindTopic completes a topic's plan for the policies of st. Errors: storage.ErrConflict (the
// policy names one of the source's buckets).
func (s *Service) bindTopic(st *root.State, src sourcePolicies, url string, r *Restorable) error {
	m := r.Plan.State
	p, _ := st.NamedPolicy(m.Policy)
	if p.TieringBucket != "" && m.Cluster != s.buckets.Cluster && !s.topics.IsOwnBucket(p.TieringBucket) &&
		slices.ContainsFunc(slices.Concat(src.otherBuckets(url), bucketsOf(m), []string{url}),
			func(source string) bool { return bucketurl.SameLocation(source, p.TieringBucket) }) {
		return fmt.Errorf("%s: %w", explainSourceBucket(p.Name, p.TieringBucket), storage.ErrConflict)
	}
	source, known := src.keepingOf(metadata.Topic{Settings: m.Settings, Partitions: m.Partitions}, s.topics.Now())
	m.Hold = continueHold(source)
	m.Overrides, r.Notice = src.keepAsInSource(st, m, source, known)
	t := &metadata.Topic{Settings: m.Settings, Partitions: m.Partitions}
	m.Hold.Inherited = continueInheritedHold(st, t, source)
	r.Kept = describeKept(st, t, r.Plan.Bytes) +
		describeHold(m.Hold.Inherited.Former != retainrules.Retention{}, m.Hold.End)
	return nil
}

// continueHold returns the hold with which a restored topic keeps what is still held in the source.
func continueHold(k root.Keeping) retainrules.Hold {
	if k.HoldEnd == 0 {
		return retainrules.Hold{}
	}
	return retainrules.Hold{Rules: k.Enforced, End: k.HoldEnd}
}

// continueInheritedHold returns the hold with which a restored topic keeps the retention that
// awaits a confirmation in the source.
func continueInheritedHold(st *root.State, t *metadata.Topic, source root.Keeping) retainrules.Inherited {
	return st.InheritedHold(t, source.Lasting.Retention().Above(source.Configured.Retention()))
}

// bucketsOf returns the URLs of the buckets that hold a topic's objects.
func bucketsOf(m *manifest.Topic) []string {
	all := map[string]bool{}
	for _, r := range m.Ranges {
		for _, s := range r.Segments {
			if s.Folded != nil {
				all[s.Folded.Bucket] = true
			} else if s.Object != nil {
				all[s.Object.Bucket] = true
			}
		}
	}
	return slices.Collect(maps.Keys(all))
}

func explainSourceBucket(policy, url string) string {
	return fmt.Sprintf("policy %s of this cluster writes to %s, which belongs to the source of the restore: "+
		"run `malachi policy update %[1]s --tiering-bucket inherit`, or name another bucket or prefix", policy, url)
}

// keepAsInSource returns the overrides with which a topic keeps under the policies of st what it
// kept in the source (INV-F2), and a notice if they are new or the topic keeps something else. The
// topic keeps more only where a policy that the operator has set in this cluster says so.
func (src sourcePolicies) keepAsInSource(
	st *root.State, m *manifest.Topic, kept root.Keeping, known bool,
) (_ override.Set, notice string) {
	t := metadata.Topic{Settings: m.Settings, Partitions: m.Partitions}
	if _, resolved := st.PolicyOf(&t); !resolved {
		return t.Overrides, "" // nothing is deleted until the operator creates the policy
	}
	// A default that was skipped only because of other topics is not the operator's.
	unused, _ := target{state: st}.withPolicies(src, src.named(root.DefaultPolicy))
	intended := unused.state
	source, held := kept.Configured, t
	held.Overrides = overridesFor(st, t, source.Union(rulesOf(intended, &t)))
	held.Hold.Inherited = continueInheritedHold(st, &held, kept)
	if st.KeepingOf(&held, 0).Lasting.KeepsLessThan(kept.Lasting) {
		source = kept.Lasting // the hold cannot continue here, so overrides take its place
	}
	t.Overrides = overridesFor(st, t, source.Union(rulesOf(intended, &t)))
	var notices []string
	if t.Overrides != m.Overrides {
		why := "to keep what it kept in the source"
		if !known {
			why = "because the bucket does not say what it kept in the source"
		}
		notices = append(notices, fmt.Sprintf("it gets the overrides %s %s", formatOverrides(t.Overrides), why))
	}
	if local := rulesOf(st, &t); known && local != source {
		notices = append(notices, fmt.Sprintf("in the source it kept %v, and here it keeps %v", source, local))
	}
	return t.Overrides, strings.Join(notices, "; ")
}

func rulesOf(st *root.State, t *metadata.Topic) retainrules.Rules {
	p, _ := st.PolicyOf(t)
	return retainrules.Of(p.Tiers())
}

// keepingOf returns what a topic kept in the source. If the bucket has no policies, that is the
// most that it can have kept. If only the topic's policy is missing, not even its overrides
// applied.
func (src sourcePolicies) keepingOf(t metadata.Topic, now storage.Time) (_ root.Keeping, known bool) {
	if _, known := src.state.PolicyOf(&t); known || len(src.all) > 0 || t.Overrides.Cleanup == 0 {
		return src.state.KeepingOf(&t, now), known
	}
	keepsAll := tiering.Policy{Tiering: true}
	rules := retainrules.Of(t.Overrides.Apply(keepsAll, t.Partitions.Count, root.DefaultSegmentMaxBytes))
	return root.Keeping{Configured: rules, Lasting: rules, Enforced: rules}, false
}

// overridesFor changes as few of a topic's overrides as it needs to keep what want keeps. Limits
// are rounded up to what an override can express. The retention of tombstones is left as it is.
func overridesFor(st *root.State, t metadata.Topic, want retainrules.Rules) override.Set {
	p, _ := st.PolicyOf(&t)
	differs := func() (age, bytes bool) {
		have := rulesOf(st, &t)
		return have.Age != want.Age, have.Bytes != want.Bytes
	}
	compacts := (want.Compaction != retainrules.CompactionOff && rulesOf(st, &t).Compaction == want.Compaction) ||
		want.Compaction == retainrules.CompactionOn
	// Under compaction, a limit applies only if the cleanup policy says so.
	if age, bytes := differs(); compacts != p.Compaction || (compacts && (age || bytes)) {
		t.Overrides.Cleanup = 0
		if compacts {
			t.Overrides.Cleanup = override.Compact
		}
		if !compacts || want.Age.On || want.Bytes.On {
			t.Overrides.Cleanup |= override.Delete
		}
	}
	age, bytes := differs()
	if age {
		t.Overrides.Millis = limitAbove(want.Age.On, uint64(want.Age.Value), uint64(time.Millisecond))
	}
	if bytes { // see override.Set.Apply
		partitions := max(uint64(t.Partitions.Count), uint64(t.Overrides.FormerPartitions), 1)
		total := want.Bytes.Value - min(want.Bytes.Value, p.SegmentMaxBytes)
		t.Overrides.Bytes = limitAbove(want.Bytes.On, total, partitions)
	}
	return t.Overrides
}

// limitAbove returns the lowest limit in a unit that allows value.
func limitAbove(on bool, value, unit uint64) override.Limit {
	if !on || value > math.MaxInt64 {
		return override.Limit{IsSet: true, Value: -1}
	}
	return override.Limit{IsSet: true, Value: int64((value + unit - 1) / unit)}
}

func formatOverrides(s override.Set) string {
	texts := s.Texts()
	var all []string
	for _, name := range slices.Sorted(maps.Keys(texts)) {
		all = append(all, name+"="+texts[name])
	}
	return strings.Join(all, " ")
}

// describeHold continues the text of describeKept. end is 0 without a timed hold.
func describeHold(awaitsConfirmation bool, end storage.Time) string {
	switch {
	case awaitsConfirmation:
		return ", with deletion held until it is confirmed"
	case end != 0:
		return ", with deletion held until " + time.Unix(0, int64(end)).UTC().Format(time.RFC3339)
	}
	return ""
}

// describeKeptAndHeld is describeKept and describeHold for a topic of this cluster.
func describeKeptAndHeld(st *root.State, t *metadata.Topic, bytes uint64, now storage.Time) string {
	k := st.KeepingOf(t, now)
	return describeKept(st, t, bytes) + describeHold(k.AwaitsConfirmation(), k.HoldEnd)
}

// describeKept describes how long a topic keeps its restored data, which has a size, and whether it
// is compacted.
func describeKept(st *root.State, t *metadata.Topic, bytes uint64) string {
	p, exists := st.PolicyOf(t)
	out := "forever"
	switch age := p.RetentionMaxAge; {
	case !exists:
		return "forever: there is no policy " + t.Policy
	case age.On:
		out = fmt.Sprintf("for %v after the restore", age.Value)
	}
	if limit := p.RetentionMaxBytes; limit.On && bytes > limit.Value &&
		(!p.RetentionMaxAge.On || p.RetentionMaxAge.Value > tiering.RestoreGrace) {
		out += fmt.Sprintf(", data over %d bytes for up to %v", limit.Value, tiering.RestoreGrace)
	}
	if p.Compaction {
		out += ", compacted to the last record of each key"
	}
	return out
}
