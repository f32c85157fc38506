package provider

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/malachilog/malachi/storage"
)

// The overrides that decide what a topic keeps. The provider passes all others to the broker
// unchecked, so that it also works with the names that a later broker adds.
const (
	cleanupPolicy  = "cleanup.policy"
	retentionMs    = "retention.ms"
	retentionBytes = "retention.bytes"
	compactionLag  = "min.compaction.lag.ms"
)

// inherit removes an override in a request.
const inherit = "inherit"

// normalizeOverride returns the spelling that the broker stores, or the value and an error.
func normalizeOverride(name, value string) (string, error) {
	switch name {
	case cleanupPolicy:
		var words []string
		for word := range strings.SplitSeq(value, ",") {
			word = strings.TrimSpace(word)
			if word != "compact" && word != "delete" {
				return value, fmt.Errorf("%s %.40q: want delete, compact or both", name, value)
			}
			words = append(words, word)
		}
		slices.Sort(words)
		return strings.Join(slices.Compact(words), ","), nil
	case retentionMs, retentionBytes:
		n, err := strconv.ParseInt(strings.TrimSpace(value), 10, 64)
		if err != nil || n < -1 {
			return value, fmt.Errorf("%s %.40q: want a whole number, or -1 for no limit", name, value)
		}
		return strconv.FormatInt(n, 10), nil
	}
	return value, nil
}

// normalizeOverrides returns a known attribute as the broker would store it.
func normalizeOverrides(m types.Map) map[string]string {
	out := map[string]string{}
	for name, value := range m.Elements() {
		out[name], _ = normalizeOverride(name, attributeText(value)) // validateOverrides reports it
	}
	return out
}

func isKnownMap(m types.Map) bool {
	for _, value := range m.Elements() {
		if value.IsUnknown() {
			return false
		}
	}
	return !m.IsUnknown()
}

func validateOverrides(ctx context.Context, config tfsdk.Config, diags *diag.Diagnostics) {
	var m types.Map
	at := path.Root("overrides")
	diags.Append(config.GetAttribute(ctx, at, &m)...)
	for name, value := range m.Elements() {
		switch _, err := normalizeOverride(name, attributeText(value)); {
		case value.IsUnknown():
		case value.IsNull(), attributeText(value) == inherit:
			diags.AddAttributeError(at, fmt.Sprintf("overrides: %q has no value: to inherit it, remove it", name), "")
		case err != nil:
			diags.AddAttributeError(at, "overrides: "+err.Error(), "")
		}
	}
}

// diffOverrides returns the overrides of an update. It leaves out the unchanged ones, which would
// revert changes that were made after the plan.
func diffOverrides(now, next types.Map) map[string]string {
	changes := normalizeOverrides(next)
	for name, before := range normalizeOverrides(now) {
		if after, isKept := changes[name]; !isKept {
			changes[name] = inherit
		} else if after == before {
			delete(changes, name)
		}
	}
	return changes
}

// refreshOverrides returns the broker's overrides, in the state's spelling of equivalent values.
// The state has them even if they are not managed, so that the first plan that manages them shows
// which ones it removes.
func refreshOverrides(state types.Map, stored map[string]string) types.Map {
	out, spelled := maps.Clone(stored), state.Elements()
	for name, normal := range normalizeOverrides(state) {
		if value, isSet := stored[name]; isSet && value == normal {
			out[name] = attributeText(spelled[name])
		}
	}
	return stringMap(out)
}

// sameOverrides plans no change if the overrides are not managed, or differ only in spelling.
type sameOverrides struct{}

// Description implements planmodifier.Map.
func (sameOverrides) Description(context.Context) string {
	return "unset or equivalent overrides cause no change"
}

// MarkdownDescription implements planmodifier.Map.
func (m sameOverrides) MarkdownDescription(ctx context.Context) string { return m.Description(ctx) }

// PlanModifyMap implements planmodifier.Map.
func (sameOverrides) PlanModifyMap(_ context.Context, req planmodifier.MapRequest, resp *planmodifier.MapResponse) {
	if req.State.Raw.IsNull() {
		return
	}
	// A state of 0.5.0 has null until its first refresh.
	isComparable := !req.StateValue.IsNull() && isKnownMap(req.ConfigValue)
	if req.ConfigValue.IsNull() || (isComparable && len(diffOverrides(req.StateValue, req.ConfigValue)) == 0) {
		resp.PlanValue = req.StateValue
	}
}

// planOverrides checks the overrides of a topic that exists.
func (t *topic) planOverrides(ctx context.Context, config tfsdk.Config, now, next topicModel, diags *diag.Diagnostics) {
	var configured types.Map
	name, at := now.Name.ValueString(), path.Root("overrides")
	diags.Append(config.GetAttribute(ctx, at, &configured)...)
	switch changes := diffOverrides(now.Overrides, next.Overrides); {
	case configured.IsNull():
		warnOfOverrides(name, normalizeOverrides(now.Overrides), diags)
	case !isKnownMap(next.Overrides):
		diags.AddAttributeWarning(at,
			fmt.Sprintf("the overrides of topic %s are known after the apply: data loss was not checked", name), "")
	case len(changes) > 0 && !next.Policy.IsUnknown(): // an unknown policy has its own warning
		t.cluster.requireLevel(ctx, storage.LevelPartitions, diags)
		found, err := t.describeWithRetry(ctx, name)
		if err != nil {
			diags.AddError(errorText(err), "")
			return
		}
		change := overrideChange{topic: found.GetTopic(), policy: next.Policy.ValueString(), changes: changes}
		t.cluster.recordOverrideChange(change)
		t.cluster.checkOverrideChange(ctx, change, diags)
	}
}

// warnOfOverrides points out the unmanaged overrides that decide what a topic keeps, because a plan
// without changes would suggest that the policy applies.
func warnOfOverrides(topic string, overrides map[string]string, diags *diag.Diagnostics) {
	for _, name := range []string{cleanupPolicy, retentionMs, retentionBytes} {
		if value, isSet := overrides[name]; isSet {
			diags.AddWarning(fmt.Sprintf("topic %s overrides its policy with %s=%s", topic, name, value),
				fmt.Sprintf("To keep it, add it to the topic's overrides. "+
					"To follow the policy, run `malachi topic override %s %s=inherit`.", topic, name))
		}
	}
}
