package provider

import (
	"context"
	"fmt"
	"maps"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/malachilog/malachi/tiering/policy/override"
)

// knownOverrides returns the values of an attribute that are known, as they are spelled.
func knownOverrides(m types.Map) map[string]string {
	out := map[string]string{}
	for name, value := range m.Elements() {
		if !value.IsUnknown() && !value.IsNull() {
			out[name] = attributeText(value)
		}
	}
	return out
}

// normalizeOverrides returns a known attribute as the broker would store it. Unknown names pass, so
// that the provider also works with those that a later broker adds.
func normalizeOverrides(m types.Map) map[string]string {
	out, err := override.Normalize(knownOverrides(m))
	if err != nil { // validateOverrides or the broker reports it
		return knownOverrides(m)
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
		if value.IsNull() || attributeText(value) == override.Inherit {
			diags.AddAttributeError(at, fmt.Sprintf("overrides: %q has no value: to inherit it, remove it", name), "")
		}
	}
	if _, err := override.Normalize(knownOverrides(m)); err != nil {
		diags.AddAttributeError(at, "overrides: "+errorText(err), "")
	}
}

// diffOverrides returns the overrides of an update. It leaves out the unchanged ones, which would
// revert changes that were made after the plan.
func diffOverrides(now, next types.Map) map[string]string {
	changes := normalizeOverrides(next)
	for name, before := range normalizeOverrides(now) {
		if after, isKept := changes[name]; !isKept {
			changes[name] = override.Inherit
		} else if isSameOverride(name, before, after) {
			delete(changes, name)
		}
	}
	return changes
}

// refreshOverrides returns the broker's overrides, in the state's spelling of equivalent values.
// The state has them even if they are not managed, so that the first plan that manages them shows
// which ones it removes.
func refreshOverrides(state types.Map, stored map[string]string) types.Map {
	out, normal := maps.Clone(stored), normalizeOverrides(state)
	for spelled, text := range knownOverrides(state) {
		name := override.StoredName(spelled)
		if value, isSet := stored[name]; isSet && isSameOverride(name, value, normal[name]) {
			delete(out, name)
			out[spelled] = text
		}
	}
	// The meaning of compaction = "on" depends on the retention, which can have changed.
	refreshed := normalizeOverrides(stringMap(out))
	for name, value := range stored {
		if len(refreshed) != len(stored) || !isSameOverride(name, value, refreshed[name]) {
			return stringMap(stored)
		}
	}
	return stringMap(out)
}

// isSameOverride reports whether a broker that has a value would keep it if it were sent another.
// It stores a new size as bytes. A stored size with a unit has no effect, so it equals only itself.
func isSameOverride(name, stored, sent string) bool {
	if name == override.NameMessageBytes && sent != stored {
		sent, _ = override.ResolveSizeUnit(sent)
	}
	return sent == stored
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

// planOverrides returns the known changes of an existing topic's overrides.
func planOverrides(
	ctx context.Context, config tfsdk.Config, now, next topicModel, diags *diag.Diagnostics,
) map[string]string {
	var configured types.Map
	name, at := now.Name.ValueString(), path.Root("overrides")
	diags.Append(config.GetAttribute(ctx, at, &configured)...)
	switch {
	case configured.IsNull():
		warnOfOverrides(name, normalizeOverrides(now.Overrides), diags)
	case !isKnownMap(next.Overrides):
		diags.AddAttributeWarning(at,
			fmt.Sprintf("the overrides of topic %s are known after the apply: data loss was not checked", name), "")
	case !next.Policy.IsUnknown(): // an unknown policy has its own warning
		return diffOverrides(now.Overrides, next.Overrides)
	}
	return nil
}

// warnOfOverrides points out the unmanaged overrides that decide what a topic keeps, because a plan
// without changes would suggest that the policy applies.
func warnOfOverrides(topic string, overrides map[string]string, diags *diag.Diagnostics) {
	for _, name := range []string{override.NameCleanup, override.NameMillis, override.NameBytes} {
		if value, isSet := overrides[name]; isSet {
			diags.AddWarning(fmt.Sprintf("topic %s overrides its policy with %s=%s", topic, name, value),
				fmt.Sprintf("To keep it, add it to the topic's overrides. "+
					"To follow the policy, run `malachi topic override %s %s=inherit`.", topic, name))
		}
	}
}
