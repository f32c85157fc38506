package provider

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/settings"
	"github.com/malachilog/malachi/internal/values"
)

// unlimited is a limit that is off.
const unlimited uint64 = math.MaxUint64

// keeping is the part of what a topic keeps that overrides can change. The API cannot preview
// overrides, so the provider derives it. A test compares it with the broker's rules.
type keeping struct {
	age, bytes uint64 // the age is in nanoseconds
	compacts   bool
	lag        uint64 // of compaction, in nanoseconds
}

// keepingOf applies normalized overrides to the effective settings of a policy.
func keepingOf(p *v1.PolicySettings, overrides map[string]string, partitions int32) keeping {
	k := keeping{age: unlimited, bytes: unlimited, compacts: p.GetCompaction()}
	if age := p.GetRetentionMaxAge().GetMax(); age != nil {
		k.age = uint64(age.AsDuration())
	}
	if size, isOn := p.GetRetentionMaxBytes().GetBound().(*v1.MaxBytes_Max); isOn {
		k.bytes = size.Max
	}
	deletes := !k.compacts || k.age != unlimited || k.bytes != unlimited
	if text, isSet := overrides[cleanupPolicy]; isSet {
		k.compacts = strings.Contains(text, "compact")
		deletes = strings.Contains(text, "delete")
	}
	if text, isSet := overrides[retentionMs]; isSet {
		k.age = scaleLimit(text, int64(time.Millisecond))
	}
	if text, isSet := overrides[retentionBytes]; isSet {
		k.bytes = scaleLimit(text, int64(max(partitions, 1)))
		if k.bytes != unlimited {
			k.bytes += p.GetSegmentMaxBytes()
		}
	}
	if text, isSet := overrides[compactionLag]; isSet {
		k.lag = scaleLimit(text, int64(time.Millisecond))
	}
	if !deletes {
		k.age, k.bytes = unlimited, unlimited
	}
	return k
}

// scaleLimit multiplies a number by a unit. A negative number or an overflow means unlimited.
func scaleLimit(text string, unit int64) uint64 {
	n, _ := strconv.ParseInt(strings.TrimSpace(text), 10, 64) // the broker refuses other texts
	if n < 0 || n > math.MaxInt64/unit {
		return unlimited
	}
	return uint64(n * unit)
}

// isLessThan reports whether k can delete a record that other keeps.
func (k keeping) isLessThan(other keeping) bool {
	compactsMore := k.compacts && (!other.compacts || k.lag < other.lag)
	return compactsMore || k.age < other.age || k.bytes < other.bytes
}

// String completes the sentence "The topic keeps …".
func (k keeping) String() string {
	text := "all records"
	if k.compacts {
		text = "the last record of each key"
	} else if k.age != unlimited || k.bytes != unlimited {
		text = "records"
	}
	if k.age != unlimited {
		text += " for " + values.DurationText(time.Duration(k.age))
	}
	if k.bytes != unlimited {
		text += " up to " + values.SizeText(k.bytes)
	}
	if k.compacts && k.lag > 0 {
		text += " with a compaction lag of " + values.DurationText(time.Duration(min(k.lag, math.MaxInt64)))
	}
	return text
}

// overrideChange is a planned change of a topic's overrides.
type overrideChange struct {
	topic   *v1.Topic         // before the change
	policy  string            // after the change
	changes map[string]string // from diffOverrides
}

// recordOverrideChange must precede checkOverrideChange. A policy also records its change before it
// checks the overrides, so whichever of the two is planned last sees the other.
func (c *cluster) recordOverrideChange(change overrideChange) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.overrideChanges == nil {
		c.overrideChanges = map[string]overrideChange{}
	}
	c.overrideChanges[change.topic.GetName()] = change
}

// recheckOverrideChanges checks the planned overrides again, after a change of a policy is planned.
func (c *cluster) recheckOverrideChanges(ctx context.Context, policy string, diags *diag.Diagnostics) {
	c.mu.Lock()
	planned := slices.Collect(maps.Values(c.overrideChanges))
	c.mu.Unlock()
	for _, change := range planned {
		if policy == defaultPolicy || policy == change.policy {
			c.checkOverrideChange(ctx, change, diags)
		}
	}
}

// checkOverrideChange warns if a topic keeps less after a change and the planned changes of its
// policies. It fails if the broker would refuse the change because the topic is protected.
func (c *cluster) checkOverrideChange(ctx context.Context, change overrideChange, diags *diag.Diagnostics) {
	t, policies := change.topic, map[string]*v1.Policy{}
	for _, name := range slices.Compact([]string{defaultPolicy, t.GetPolicy(), change.policy}) {
		found, err := callWithRetry(ctx, c, callTimeout, "describe policy",
			func(ctx context.Context) (*v1.DescribePolicyResponse, error) {
				return c.Admin().DescribePolicy(ctx, &v1.DescribePolicyRequest{Name: name})
			})
		if err != nil && reasonOf(err) != v1.Reason_POLICY_NOT_FOUND { // the apply may create it
			diags.AddError(errorText(err), "")
			return
		}
		policies[name] = found.GetPolicy()
	}
	base, own := policies[defaultPolicy], policies[change.policy]
	resolve := func(changed ...string) *v1.PolicySettings {
		// Without a setting in either policy, retention and compaction are off.
		out := &v1.PolicySettings{SegmentMaxBytes: new(base.GetEffective().GetSegmentMaxBytes())}
		for _, name := range []string{defaultPolicy, change.policy} {
			var planned *v1.PreviewPolicyRequest
			if slices.Contains(changed, name) {
				planned = c.plannedChange(name)
			}
			overlaySettings(out, policies[name].GetSettings(), planned)
		}
		return out
	}
	// The provider cannot see whether Terraform applies the policies' changes before the topic's.
	interim := []*v1.PolicySettings{resolve(change.policy)}
	if own != nil {
		interim = append(interim, resolve(), resolve(defaultPolicy))
	}
	change.report(policies[t.GetPolicy()].GetEffective(), resolve(defaultPolicy, change.policy), interim, diags)
}

// overlaySettings replaces inherited settings with those that a policy sets after a change.
func overlaySettings(inherited, own *v1.PolicySettings, change *v1.PreviewPolicyRequest) {
	for _, f := range settings.All {
		for _, from := range []*v1.PolicySettings{own, change.GetSettings()} {
			if f.IsSet(from) && !slices.Contains(change.GetUnset(), f.Name) {
				inherited.ProtoReflect().Set(f.Field(), from.ProtoReflect().Get(f.Field()))
			}
		}
	}
}

// report compares what the topic keeps under its current and its planned effective policy, and
// under those that can be in effect during the apply.
func (o overrideChange) report(
	current, planned *v1.PolicySettings, interim []*v1.PolicySettings, diags *diag.Diagnostics,
) {
	t, overrides := o.topic, map[string]string{}
	maps.Copy(overrides, t.GetOverrides())
	maps.Copy(overrides, o.changes)
	maps.DeleteFunc(overrides, func(_, value string) bool { return value == inherit })

	// An update changes the overrides before the partitions, so the current count applies.
	before := keepingOf(current, t.GetOverrides(), t.GetKafkaPartitions())
	unchanged := keepingOf(planned, t.GetOverrides(), t.GetKafkaPartitions())
	after := keepingOf(planned, overrides, t.GetKafkaPartitions())

	// A topic that once had more partitions keeps their size limit until retention.bytes changes.
	// The API shows that limit only as text.
	hasFormerLimit := before.bytes != unlimited && !strings.Contains(t.GetKeeps(), " "+values.SizeText(before.bytes))

	what := "the change of overrides makes topic " + t.GetName() + " keep fewer records"
	const format = "Topic %s keeps %s, instead of %s."
	switch {
	case t.GetDeletionProtection() && after.isLessThan(unchanged):
		diags.AddError(what+", but it is protected: first apply deletion_protection = false without this change",
			fmt.Sprintf(format, t.GetName(), after, unchanged))
	case after != unchanged && after.isLessThan(before):
		diags.AddWarning(what, fmt.Sprintf(format, t.GetName(), after, before))
	case hasFormerLimit && o.changes[retentionBytes] != "" && after.bytes != unlimited:
		diags.AddWarning("the change of overrides can make topic "+t.GetName()+" keep fewer records",
			fmt.Sprintf(format, t.GetName(), after, cmp.Or(t.GetKeeps(), before.String())))
	}
	if t.GetDeletionProtection() { // the broker refuses an order that deletes records
		return
	}
	for _, p := range interim {
		early := keepingOf(p, overrides, t.GetKafkaPartitions())
		isCause := early != keepingOf(p, t.GetOverrides(), t.GetKafkaPartitions())
		if isCause && early.isLessThan(before) && early.isLessThan(after) {
			diags.AddWarning(what+" if it is applied before the change of its policy",
				fmt.Sprintf(format, t.GetName(), early, before)+
					" That cannot happen if the topic references the changed policies, or names them in depends_on.")
		}
	}
}
