package provider

import (
	"context"
	"encoding/json"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// A policy with compaction has no retention that it does not name. If someone lets it inherit one,
// its settings stay the same, so only the origin of the limit shows that drift. Older policies have
// always inherited, and must not change, so the state remembers which limits were implied.

// impliedLimits is the key of those settings' names in a policy's private state.
const impliedLimits = "implied_limits"

// inherited is the value in the state of a limit that is no longer implied.
const inherited = "inherit"

type writablePrivateState interface {
	SetKey(ctx context.Context, key string, value []byte) diag.Diagnostics
}

func listImplied(p *v1.Policy) (names []string) {
	for name, origin := range p.GetOrigins() {
		if origin == "compaction" {
			names = append(names, name)
		}
	}
	return names
}

func storeImplied(ctx context.Context, private writablePrivateState, names []string) diag.Diagnostics {
	value, _ := json.Marshal(slices.Compact(slices.Sorted(slices.Values(names)))) // strings cannot fail
	return private.SetKey(ctx, impliedLimits, value)
}

func loadImplied(ctx context.Context, private privateState) (names []string) {
	value, _ := private.GetKey(ctx, impliedLimits) // fails only for reserved keys
	_ = json.Unmarshal(value, &names)              // an older state has none
	return names
}

// hasStartedToInherit reports whether a policy with compaction inherits a limit that was implied.
func hasStartedToInherit(p *v1.Policy, setting string, implied []string) bool {
	origin := p.GetOrigins()[setting]
	return slices.Contains(implied, setting) && p.GetSettings().GetCompaction() &&
		origin != "compaction" && origin != "policy"
}
