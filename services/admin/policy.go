package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

func policyToProto(st *root.State, p root.NamedPolicy) *v1.Policy {
	out := &v1.Policy{
		Name:      p.Name,
		Version:   p.Version,
		Settings:  settingsToProto(p.Settings.Named()),
		Effective: settingsToProto(p.Values()),
		Origins:   map[string]string{},
		Quorum:    int32(p.Quorum()),
		Warnings:  listPolicyWarnings(p),
	}
	for _, name := range root.SettingNames() {
		out.Origins[name] = st.Origin(p, name)
	}
	return out
}

// describeChangedPolicy returns a policy that this broker has just changed, so its cache is
// current.
func (s *Service) describeChangedPolicy(name string) (*v1.Policy, error) {
	st := s.deps.ControlPlane.CachedState()
	p, ok := st.NamedPolicy(name)
	if !ok {
		return nil, fmt.Errorf("policy %s was deleted concurrently: %w", name, storage.ErrPolicyNotFound)
	}
	return policyToProto(st, p), nil
}

func (s *Service) policyOf(ctx context.Context, name string) (*root.State, root.NamedPolicy, error) {
	st, err := s.deps.Cluster.ReadState(ctx)
	if err != nil {
		return nil, root.NamedPolicy{}, err
	}
	p, ok := st.NamedPolicy(name)
	if !ok {
		return nil, p, fmt.Errorf("policy %.250q: %w", name, storage.ErrPolicyNotFound)
	}
	return st, p, nil
}

// ListPolicies lists the policies by name.
func (s *Service) ListPolicies(ctx context.Context, req *v1.ListPoliciesRequest) (*v1.ListPoliciesResponse, error) {
	st, err := s.deps.Cluster.ReadState(ctx)
	if err != nil {
		return nil, err
	}
	policies, next, err := selectPage(cmp.Or(req.GetPage(), &v1.PageRequest{}), "p:", st.Policies,
		func(p root.NamedPolicy) string { return p.Name }, strings.Compare)
	if err != nil {
		return nil, err
	}
	out := &v1.ListPoliciesResponse{NextPageToken: next}
	for _, p := range policies {
		out.Policies = append(out.Policies, policyToProto(st, p))
	}
	return out, nil
}

// DescribePolicy shows a policy.
func (s *Service) DescribePolicy(
	ctx context.Context, req *v1.DescribePolicyRequest,
) (*v1.DescribePolicyResponse, error) {
	st, p, err := s.policyOf(ctx, req.GetName())
	if err != nil {
		return nil, err
	}
	return &v1.DescribePolicyResponse{Policy: policyToProto(st, p)}, nil
}

// parsePolicyChange parses the settings that a request sets and unsets. It reports all errors
// together.
func parsePolicyChange(name string, set *v1.PolicySettings, unset []string) (root.Settings, error) {
	to, faults := parseSettings(set)
	for _, u := range unset {
		switch {
		case !slices.Contains(root.SettingNames(), u):
			faults = append(faults, fmt.Sprintf("unset: unknown setting %.40q", u))
		case to.Sets(u):
			faults = append(faults, u+" is both set and unset")
		}
	}
	if len(faults) > 0 {
		return to, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "policy %.250s: %s", name, strings.Join(faults, "; "))
	}
	return to, nil
}

// CreatePolicy creates a policy.
func (s *Service) CreatePolicy(ctx context.Context, req *v1.CreatePolicyRequest) (*v1.CreatePolicyResponse, error) {
	if err := metadata.ValidPolicyName(req.GetName()); err != nil {
		return nil, &rpc.Error{Reason: v1.Reason_INVALID_ARGUMENT, Cause: err}
	}
	set, err := parsePolicyChange(req.GetName(), req.GetSettings(), req.GetUnset())
	if err != nil {
		return nil, err
	}
	if err := s.allowNewBucket(req.GetSettings().GetTieringBucket()); err != nil {
		return nil, err
	}
	var nonce metadata.Nonce
	if req.GetNonce() != "" {
		nonce = nonceOf(req.GetName() + "\x00" + req.GetNonce()) // scope the nonce to this policy
	}
	reductions, err := s.changePolicy(ctx, controlplane.PolicyUpdate{
		Name: req.GetName(), Create: true, Settings: set, Unset: req.GetUnset(), Nonce: nonce,
		Confirmation: s.confirmation(req.GetConfirmDeletion(), false),
	}, req.GetPreviewed())
	if err != nil {
		return nil, err
	}
	p, err := s.describeChangedPolicy(req.GetName())
	return &v1.CreatePolicyResponse{Policy: p, Reductions: reductions}, err
}

// UpdatePolicy changes a policy.
func (s *Service) UpdatePolicy(ctx context.Context, req *v1.UpdatePolicyRequest) (*v1.UpdatePolicyResponse, error) {
	set, err := parsePolicyChange(req.GetName(), req.GetSettings(), req.GetUnset())
	if err != nil {
		return nil, err
	}
	if err := s.deps.Buckets.Allow(req.GetSettings().GetTieringBucket()); err != nil {
		return nil, err
	}
	reductions, err := s.changePolicy(ctx, controlplane.PolicyUpdate{
		Name: req.GetName(), ExpectVersion: req.GetExpectVersion(), Settings: set, Unset: req.GetUnset(),
		Confirmation: s.confirmation(req.GetConfirmDeletion(), req.GetDeclarative()),
	}, req.GetPreviewed())
	if err != nil {
		return nil, err
	}
	p, err := s.describeChangedPolicy(req.GetName())
	return &v1.UpdatePolicyResponse{Policy: p, Reductions: reductions}, err
}

// eachTopic calls f for every topic in name order. It fails if any metadata shard is unreadable.
func (s *Service) eachTopic(ctx context.Context, f func(*metadata.Topic)) error {
	for after, more := "", true; more; {
		var topics []*metadata.Topic
		var err error
		if topics, more, err = s.deps.ControlPlane.ListTopics(ctx, "", after, controlplane.MaxList, nil); err != nil {
			return err
		}
		for _, t := range topics {
			f(t)
			after = t.Name
		}
	}
	return nil
}

// DeletePolicy deletes an unused policy, or with force any policy but "default". If a metadata
// shard is unreadable, the policy counts as in use.
func (s *Service) DeletePolicy(ctx context.Context, req *v1.DeletePolicyRequest) (*v1.DeletePolicyResponse, error) {
	_, p, err := s.policyOf(ctx, req.GetName())
	if err != nil {
		return nil, err
	}
	if !req.GetForce() && p.Name != root.DefaultPolicy {
		var bound []string
		err := s.eachTopic(ctx, func(t *metadata.Topic) {
			if t.Policy == p.Name {
				bound = append(bound, t.Name)
			}
		})
		if err != nil {
			return nil, fmt.Errorf("delete policy %s: topics may be bound to it: %w", p.Name, err)
		}
		if n := len(bound); n > 0 {
			return nil, rpc.Fail(v1.Reason_CONFLICT, nil,
				"delete policy %s: topics are bound to it: %s (%d in all); move them with malachi topic bind",
				p.Name, strings.Join(bound[:min(n, 10)], ", "), n)
		}
	}
	if err := s.deps.Cluster.DeletePolicy(ctx, p.Name, req.GetExpectVersion()); err != nil {
		return nil, err
	}
	return &v1.DeletePolicyResponse{}, nil
}
