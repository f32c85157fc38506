package gate

import (
	"cmp"
	"context"

	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/tiering/override"
)

// StateReader makes linearizable reads of the root group.
type StateReader interface {
	ReadState(context.Context) (*root.State, error)
}

// AuthorizeOverrides returns nil if the caller may give these overrides to a topic that it manages.
// Keeping records longer than the policy does needs that policy's grant, even for the default one.
func AuthorizeOverrides(ctx context.Context, cluster StateReader, policy string, set override.Set) error {
	if set.IsZero() {
		return nil
	}
	state, err := cluster.ReadState(ctx)
	if err != nil {
		return err
	}
	if p, exists := state.NamedPolicy(policy); exists && !set.Extends(p.Tiers()) {
		return nil
	}
	return admission.From(ctx).Authorize(ctx, access.Policy, cmp.Or(policy, root.DefaultPolicy))
}
