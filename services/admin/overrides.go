package admin

import (
	"context"

	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// updateOverrides is changeOverrides for an existing topic, which may have deletion protection.
func (s *Service) updateOverrides(
	ctx context.Context, t *metadata.Topic, policy string, changes map[string]string,
) (override.Set, error) {
	set, err := gate.ApplyOverrides(ctx, s.deps.Cluster, t.Overrides, changes)
	if err != nil || (policy == t.Policy && set.KeepsLike(t.Overrides)) {
		return set, err // another user may have authorized what the topic keeps
	}
	if err := gate.AuthorizeOverrides(ctx, s.deps.Cluster, policy, set); err != nil {
		return set, err
	}
	return set, gate.CheckProtection(ctx, s.deps.Cluster, t, policy, set)
}

// changeOverrides applies the changes of a request, and authorizes the result under a policy.
func (s *Service) changeOverrides(
	ctx context.Context, policy string, set override.Set, changes map[string]string,
) (override.Set, error) {
	set, err := gate.ApplyOverrides(ctx, s.deps.Cluster, set, changes)
	if err != nil {
		return set, err
	}
	return set, gate.AuthorizeOverrides(ctx, s.deps.Cluster, policy, set)
}
