package admin

import (
	"cmp"
	"context"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// deriveOverrides returns a topic's overrides after an update. It authorizes nothing.
func deriveOverrides(t *metadata.Topic, req *v1.UpdateTopicRequest) (override.Set, error) {
	set, err := gate.ApplyOverrides(t.Overrides, req.GetOverrides())
	if err != nil || !req.GetUpgrade() {
		return set, err
	}
	return set.Upgrade(t.Partitions.Count), nil
}

// updateOverrides is changeOverrides for an existing topic, which may have deletion protection.
func (s *Service) updateOverrides(
	ctx context.Context, t *metadata.Topic, req *v1.UpdateTopicRequest,
) (override.Set, error) {
	policy := *cmp.Or(req.Policy, &t.Policy)
	set, err := deriveOverrides(t, req)
	if err != nil || (policy == t.Policy && set.KeepsLike(t.Overrides)) {
		return set, err // another user may have authorized what the topic keeps
	}
	if err := gate.AuthorizeOverrides(ctx, s.deps.Cluster, policy, set); err != nil {
		return set, err
	}
	if allowsHold(ctx, req, access.Manage) {
		return set, nil
	}
	return set, gate.CheckProtection(ctx, s.deps.Cluster, t, policy, set)
}

// allowsHold reports whether overrides that keep less are held instead of refused, for a caller who
// has one of the actions. An ACL is not enough, because it cannot remove the protection either.
func allowsHold(ctx context.Context, req *v1.UpdateTopicRequest, actions ...access.Action) bool {
	return req.GetAllowHold() && admission.From(ctx).Permits(access.Need{Actions: actions, Name: req.GetName()})
}

// changeOverrides applies the changes of a request, and authorizes the result under a policy.
func (s *Service) changeOverrides(
	ctx context.Context, policy string, set override.Set, changes map[string]string,
) (override.Set, error) {
	set, err := gate.ApplyOverrides(set, changes)
	if err != nil {
		return set, err
	}
	return set, gate.AuthorizeOverrides(ctx, s.deps.Cluster, policy, set)
}

// listLegacyBehaviors describes how a topic differs from a new one with the same settings.
func listLegacyBehaviors(t *metadata.Topic) (out []*v1.LegacyBehavior) {
	for _, l := range t.Overrides.ListLegacy(t.Partitions.Count) {
		out = append(out, &v1.LegacyBehavior{Setting: l.Setting, Current: l.Current, Upgraded: l.Upgraded})
	}
	return out
}

// listUpgradeRisks returns what an upgrade changes for a topic's clients. The risks of keeping less
// are those of any other change.
func listUpgradeRisks(t *metadata.Topic) (risks []*v1.Risk) {
	for _, l := range t.Overrides.ListLegacy(t.Partitions.Count) {
		if l.Risk != "" {
			risks = append(risks, newRisk(v1.Risk_AFFECTS_CLIENTS, true, "in topic %s, %s", t.Name, l.Risk))
		}
	}
	return risks
}
