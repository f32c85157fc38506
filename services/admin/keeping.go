package admin

import (
	"context"
	"fmt"
	"strings"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// namedReductions is the number of topics that a response names.
const namedReductions = 100

func now() storage.Time { return storage.Time(time.Now().UnixNano()) }

func (s *Service) confirmation(confirmed, isDeclarative bool) controlplane.Confirmation {
	return controlplane.Confirmation{
		Confirmed:     confirmed,
		IsDeclarative: isDeclarative,
		ClockFault:    s.deps.ClockFault(),
	}
}

// reductionsToProto counts all reductions, and names the listed ones.
func reductionsToProto(all, listed []root.Reduction) *v1.Reductions {
	out := &v1.Reductions{Count: int32(len(all))}
	for _, r := range all {
		if r.IsHeld() {
			out.HeldCount++
		}
	}
	for _, r := range listed {
		described := &v1.Reduction{
			Topic: r.Topic.Name, DeletionProtection: r.Topic.DeletionProtection,
			Before: r.Before.String(), After: r.After.String(), HeldUntilConfirmed: r.AwaitsConfirmation,
		}
		if r.HoldEnd != 0 {
			described.HoldEndTime = rpc.Timestamp(r.HoldEnd)
		}
		out.Topics = append(out.Topics, described)
	}
	return out
}

func firstReductions(all []root.Reduction) *v1.Reductions {
	return reductionsToProto(all, all[:min(len(all), namedReductions)])
}

// changePolicy applies an update, and returns the topics that keep less. They are listed after the
// update, so a topic that is bound concurrently is named here or in the response to its binding.
// previewed is as in checkPreviewed.
func (s *Service) changePolicy(
	ctx context.Context, u controlplane.PolicyUpdate, previewed string,
) (*v1.Reductions, error) {
	var change root.Change
	u.Check = func(c root.Change) error {
		change = c
		if err := s.requireBuckets(c.Before, c.After); err != nil || previewed == "" || !u.MayDelete() {
			return err
		}
		topics, complete := s.deps.Cluster.ReadOrCachedTopics(ctx)
		return checkPreviewed(previewed, c.Reductions(topics), !complete)
	}
	if _, err := s.deps.Cluster.UpdatePolicy(ctx, u); err != nil || !u.MayDelete() {
		return &v1.Reductions{}, err
	}
	topics, complete := s.deps.Cluster.ReadOrCachedTopics(ctx)
	out := firstReductions(change.Reductions(topics))
	out.Incomplete = !complete
	return out, nil
}

// changeTopic applies an update, and names the topic if it keeps less. previewed is as in
// checkPreviewed.
func (s *Service) changeTopic(
	ctx context.Context, u controlplane.TopicUpdate, previewed string,
) (*metadata.Topic, *v1.Reductions, error) {
	var change root.Change
	var before *metadata.Topic
	u.Review = func(c root.Change, t, next *metadata.Topic) error {
		change, before = c, t
		return checkPreviewed(previewed, listReduction(c, t, next), false)
	}
	after, err := s.deps.ControlPlane.UpdateTopic(ctx, u)
	if err != nil {
		return nil, nil, err
	}
	if u.DeriveOverrides != nil {
		if st, err := s.deps.Cluster.ReadState(ctx); err == nil { // see changePolicy
			change.After = st
		}
	}
	return after, firstReductions(listReduction(change, before, after)), nil
}

// listReduction has one entry if a topic keeps less after its change, and otherwise none.
func listReduction(c root.Change, before, after *metadata.Topic) []root.Reduction {
	if r, less := c.Compare(before, after); less {
		return []root.Reduction{r}
	}
	return nil
}

// addKeeping describes what a topic keeps.
func addKeeping(out *v1.Topic, st *root.State, t *metadata.Topic) {
	k := st.KeepingOf(t, now())
	out.Keeps, out.Warnings = k.Configured.String(), listTopicWarnings(st, t)
	out.HeldUntilConfirmed = k.AwaitsConfirmation()
	if k.HoldEnd != 0 {
		out.HoldEndTime = rpc.Timestamp(k.HoldEnd)
	}
}

// retentionLimit is a limit of a topic's retention, with the names of its setting and its override.
type retentionLimit struct {
	setting, override string
	isOn              bool
	own               override.Limit
}

func listRetentionLimits(p root.Policy, own override.Set) []retentionLimit {
	return []retentionLimit{
		{"retention_max_age", override.NameMillis, p.RetentionMaxAge.On, own.Millis},
		{"retention_max_bytes", override.NameBytes, p.RetentionMaxBytes.On, own.Bytes},
	}
}

func warnOfInheritedRetention(subject, setting, from, remedy string) string {
	return fmt.Sprintf("%s has compaction and inherits %s from policy %s, so the last record of a key expires too: "+
		"to keep it, run `malachi %s`", subject, setting, from, remedy)
}

func turnOff(policy, setting string) string {
	return "policy update " + policy + " --" + strings.ReplaceAll(setting, "_", "-") + " off"
}

// listPolicyWarnings points out compaction that inherits a retention.
func listPolicyWarnings(p root.NamedPolicy) (out []string) {
	for _, l := range listRetentionLimits(p.Policy, override.Set{}) {
		if p.Compaction && l.isOn && !p.Settings.Sets(l.setting) {
			out = append(out, warnOfInheritedRetention("policy "+p.Name, l.setting, root.DefaultPolicy,
				turnOff(p.Name, l.setting)))
		}
	}
	return out
}

// listTopicWarnings points out compaction that inherits a retention, and overrides without effect.
func listTopicWarnings(st *root.State, t *metadata.Topic) (out []string) {
	effective, resolved := st.PolicyOf(t)
	if names := t.Overrides.Declared.ListInert(); names != nil {
		out = append(out, fmt.Sprintf("these Kafka settings of topic %s have no effect: %s",
			t.Name, strings.Join(names, ", ")))
	}
	for _, text := range t.Overrides.Declared.ListWarnings() {
		out = append(out, fmt.Sprintf("in topic %s, %s", t.Name, text))
	}
	if t.Overrides.HasDormantSize() {
		out = append(out, fmt.Sprintf("%s of topic %s has no effect, because an earlier version stored it: "+
			"run `malachi topic upgrade %[2]s`", override.NameMessageBytes, t.Name))
	}
	for _, s := range t.Overrides.Declared.ListShortfalls(effective.Guarantees()) {
		out = append(out, fmt.Sprintf("in topic %s, %s", t.Name, s.Text))
	}
	if !resolved || !effective.Compaction {
		return out
	}
	if t.Overrides.HasDormantTombstones() {
		out = append(out, fmt.Sprintf("%s of topic %s has no effect, because an earlier version stored it: "+
			"run `malachi topic upgrade %[2]s`", override.NameTombstones, t.Name))
	}
	p, _ := st.NamedPolicy(t.Policy)
	for _, l := range listRetentionLimits(effective, t.Overrides) {
		if l.own.IsSet && l.own.Value >= 0 && !t.Overrides.Deletes(p.Tiers()) {
			out = append(out, fmt.Sprintf("the override %s of topic %s has no effect while its cleanup.policy is "+
				"compact: set cleanup.policy=compact,delete to apply it, or %[1]s=inherit to remove it", l.override, t.Name))
		}
	}
	return append(out, listInheritedRetention(st, t)...)
}

// listInheritedRetention has a warning for each limit that a compacted topic inherits.
func listInheritedRetention(st *root.State, t *metadata.Topic) (out []string) {
	effective, _ := st.PolicyOf(t)
	p, _ := st.NamedPolicy(t.Policy)
	for _, l := range listRetentionLimits(effective, t.Overrides) {
		from := root.DefaultPolicy
		if p.Settings.Sets(l.setting) {
			from = p.Name
		}
		switch {
		case !effective.Compaction || l.own.IsSet || !l.isOn:
		case !p.Compaction:
			out = append(out, warnOfInheritedRetention("topic "+t.Name, l.setting, from,
				"topic override "+t.Name+" cleanup.policy=compact"))
		case from != p.Name:
			out = append(out, warnOfInheritedRetention("topic "+t.Name, l.setting, from,
				turnOff(p.Name, l.setting)))
		}
	}
	return out
}

// listCleanupObstacles says why a topic keeps more than its settings allow.
func (s *Service) listCleanupObstacles(st *root.State, t *metadata.Topic) (out []string) {
	p, _ := st.PolicyOf(t)
	if st.TieringPaused && (p.Compaction || p.RetentionMaxAge.On || p.RetentionMaxBytes.On) {
		out = append(out, fmt.Sprintf("nothing expires or is compacted in topic %s until `malachi tiering resume`",
			t.Name))
	}
	if s.cannotCompact(p) {
		out = append(out, fmt.Sprintf("topic %s grows without limit, because compaction needs tiered storage: "+
			"configure a bucket, or set cleanup.policy=compact,delete with a retention", t.Name))
	}
	return out
}

// cannotCompact reports whether only compaction limits a topic, and has no bucket to work in.
func (s *Service) cannotCompact(p root.Policy) bool {
	return p.Compaction && !p.RetentionMaxAge.On && !p.RetentionMaxBytes.On &&
		(!p.Tiering || p.TieringBucket+s.deps.OwnBucket == "")
}
