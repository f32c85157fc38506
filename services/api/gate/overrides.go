package gate

import (
	"cmp"
	"context"
	"fmt"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// StateReader makes linearizable reads of the root group.
type StateReader interface {
	ReadState(context.Context) (*root.State, error)
}

// CheckProtection returns storage.ErrConflict if a topic has deletion protection, and would keep
// fewer records under a policy with these overrides than with its current ones.
func CheckProtection(
	ctx context.Context, cluster StateReader, t *metadata.Topic, policy string, set override.Set,
) error {
	if !t.DeletionProtection || set == t.Overrides {
		return nil
	}
	state, err := cluster.ReadState(ctx)
	if err != nil {
		return err
	}
	before := metadata.Topic{Policy: policy, Overrides: t.Overrides, Partitions: t.Partitions}
	after := before
	after.Overrides = set
	_, less := root.Change{Before: state, After: state}.Compare(&before, &after)
	if own, _ := state.PolicyOf(&after); own.Compaction {
		less = less || set.Declared.CompactionLag() < t.Overrides.Declared.CompactionLag()
	}
	if _, exists := state.NamedPolicy(policy); exists && !less {
		return nil
	}
	return fmt.Errorf("the change can delete records: turn the topic's deletion protection off first: %w",
		storage.ErrConflict)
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
