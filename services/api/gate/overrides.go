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
	return CheckProtectionIn(state, t, policy, set)
}

// CheckProtectionIn is CheckProtection under the policies of a given state.
func CheckProtectionIn(state *root.State, t *metadata.Topic, policy string, set override.Set) error {
	if !t.DeletionProtection || set == t.Overrides {
		return nil
	}
	was, _ := state.PolicyOf(&metadata.Topic{Policy: policy, Overrides: t.Overrides, Partitions: t.Partitions})
	own, _ := state.PolicyOf(&metadata.Topic{Policy: policy, Overrides: set, Partitions: t.Partitions})
	less := own.Keeps().KeepsLessThan(was.Keeps())
	if own.Compaction {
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

// ApplyOverrides returns a topic's overrides after the changes of a native request. It authorizes
// nothing. Errors: storage.ErrInvalid.
func ApplyOverrides(before override.Set, changes map[string]string) (override.Set, error) {
	changes, err := override.Normalize(changes)
	if err != nil {
		return before, err
	}
	before.ResolveUnits(changes)
	set, err := before.With(changes)
	if err != nil {
		return set, err
	}
	return set.AfterDeclaring(before, changes), nil
}
