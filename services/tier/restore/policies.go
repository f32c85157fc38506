package restore

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// PoliciesIn returns the policies that a cluster backed up to a bucket, if any.
func (s *Service) PoliciesIn(ctx context.Context, url string, cluster storage.ClusterID) ([]manifest.Policy, error) {
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return nil, err
	}
	m, err := manifest.NewestCluster(ctx, b, cluster)
	if errors.Is(err, objectstore.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return m.Policies, nil
}

// IsProtected reports whether the cluster that wrote to a bucket has enforced access control.
func (s *Service) IsProtected(ctx context.Context, url string, cluster storage.ClusterID) (bool, error) {
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return false, err
	}
	if _, err = b.Head(ctx, tiering.ProtectedKey(cluster)); errors.Is(err, objectstore.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// BucketOf returns a policy's bucket URL, or "".
func BucketOf(p manifest.Policy) string {
	for _, s := range p.Settings {
		if s.Key == "tiering_bucket" {
			return s.Text
		}
	}
	return ""
}

// RestoredPolicies is the result of restoring policies.
type RestoredPolicies struct {
	Created []string
	Kept    []string         // already existed and are unchanged
	Failed  map[string]error // by name; invalid for this cluster
}

// Policies restores a cluster's policies, skipping names that exist. An unmodified "default" policy
// takes the backed-up settings, except placementSettings.
func (s *Service) Policies(
	ctx context.Context, url string, cluster storage.ClusterID,
) (out RestoredPolicies, err error) {
	all, err := s.policiesInOrder(ctx, url, cluster)
	if err != nil {
		return out, err
	}
	return s.createPolicies(ctx, all)
}

// restorePolicyOf restores a topic's policy if it does not exist. A policy that is invalid for this
// cluster adds a note. One with a disallowed bucket fails with want.Allow's error.
func (s *Service) restorePolicyOf(
	ctx context.Context, url string, cluster storage.ClusterID, r *Restorable, want Options,
) error {
	name := r.Plan.State.Policy
	if _, here := s.topics.CachedState().NamedPolicy(name); here {
		return nil
	}
	all, err := s.policiesInOrder(ctx, url, cluster)
	if err != nil {
		return err
	}
	missing := findMissingPolicy(s.topics.CachedState(), all, name)
	for _, p := range missing {
		if want.Allow == nil {
			break
		}
		if err := want.Allow(BucketOf(p)); err != nil {
			return fmt.Errorf("its policy %s does not exist and cannot be restored; create a policy of that name, "+
				"then retry: %w", name, err)
		}
	}
	did, err := s.createPolicies(ctx, missing)
	if why := did.Failed[name]; why != nil {
		r.addNote(fmt.Sprintf("its policy %s is not valid for this cluster: %v", name, why))
	} else if err == nil && len(did.Created) == 0 {
		r.addNote(fmt.Sprintf("its policy %s is neither in this cluster nor in the bucket: "+
			"run `malachi policy create`, or bind the topic to another policy", name))
	}
	return err
}

// findMissingPolicy returns the named policy from all, unless the cluster already has it.
func findMissingPolicy(st *root.State, all []manifest.Policy, name string) []manifest.Policy {
	i := slices.IndexFunc(all, func(p manifest.Policy) bool { return p.Name == name })
	if _, here := st.NamedPolicy(name); here || i < 0 {
		return nil
	}
	return all[i : i+1]
}

func (s *Service) createPolicies(ctx context.Context, all []manifest.Policy) (out RestoredPolicies, err error) {
	out.Failed = map[string]error{}
	for _, p := range all {
		u, taken, err := policyUpdateFor(s.topics.CachedState(), p)
		if taken {
			out.Kept = append(out.Kept, p.Name)
			continue
		}
		if err == nil && !u.Create && u.Settings == (root.Settings{}) {
			continue
		}
		if err == nil {
			_, err = s.deps.ControlPlane.UpdatePolicy(ctx, u)
		}
		switch {
		case err == nil:
			out.Created = append(out.Created, p.Name)
		case errors.Is(err, storage.ErrInvalid), errors.Is(err, storage.ErrConflict):
			out.Failed[p.Name] = err
		default:
			return out, fmt.Errorf("restore policy %s: %w", p.Name, err)
		}
	}
	return out, nil
}

// policiesInOrder are the policies that a cluster has in a bucket, "default" first: the others
// inherit from it.
func (s *Service) policiesInOrder(
	ctx context.Context, url string, cluster storage.ClusterID,
) ([]manifest.Policy, error) {
	all, err := s.PoliciesIn(ctx, url, cluster)
	if i := slices.IndexFunc(all, func(p manifest.Policy) bool { return p.Name == root.DefaultPolicy }); i > 0 {
		all[0], all[i] = all[i], all[0]
	}
	return all, err
}

// policyUpdateFor returns the update that restores p, unless its name is taken.
func policyUpdateFor(st *root.State, p manifest.Policy) (u controlplane.PolicyUpdate, taken bool, err error) {
	here, there := st.NamedPolicy(p.Name)
	untouched := p.Name == root.DefaultPolicy && !slices.ContainsFunc(here.Settings.Texts(), func(t root.Text) bool {
		return !slices.Contains(placementSettings, t.Name)
	})
	if there && !untouched {
		return u, true, nil
	}
	var skip []string
	if untouched {
		skip = placementSettings
	}
	u.Name, u.Create = p.Name, !there
	u.Settings, err = parseSettings(p, skip)
	return u, false, err
}

// parseSettings returns the settings of p, except those named in skip.
func parseSettings(p manifest.Policy, skip []string) (root.Settings, error) {
	var texts []root.Text
	for _, t := range p.Settings {
		if !slices.Contains(skip, t.Key) {
			texts = append(texts, root.Text{Name: t.Key, Text: t.Text, Off: t.Off})
		}
	}
	return root.ParseSettings(texts)
}

// withPolicies simulates createPolicies on st.
func withPolicies(st *root.State, all []manifest.Policy) *root.State {
	for i, p := range all {
		if u, taken, err := policyUpdateFor(st, p); err == nil && !taken {
			n := metadata.Nonce{1, byte(i >> 8), byte(i)}
			st, _ = st.DryRun(&root.UpdatePolicy{
				Name: u.Name, Create: u.Create, Nonce: n, ExpectVersion: st.PolicyVersion, Change: u.Settings,
			})
		}
	}
	return st
}

// describeRetention describes how long a restored topic's data is retained.
func describeRetention(st *root.State, t *Topic) string {
	if t == nil {
		return ""
	}
	p, there := st.PolicyOf(&metadata.Topic{
		Policy: t.State.Policy, Overrides: t.State.Overrides, Partitions: t.State.Partitions,
	})
	out := "forever"
	switch age := p.RetentionMaxAge; {
	case !there:
		return "forever: there is no policy " + t.State.Policy
	case age.On:
		out = fmt.Sprintf("for %v after the restore", age.Value)
	}
	if most := p.RetentionMaxBytes; most.On && t.Bytes > most.Value &&
		(!p.RetentionMaxAge.On || p.RetentionMaxAge.Value > tiering.RestoreGrace) {
		out += fmt.Sprintf(", data over %d bytes for %v", most.Value, tiering.RestoreGrace)
	}
	return out
}

// placementSettings are specific to a cluster's brokers and buckets.
var placementSettings = []string{
	"replication_factor", "acks", "spread_by", "min_domains", "placement", "tiering_bucket",
}
