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

// PoliciesIn names the policies that a cluster has in a bucket; none if it wrote none.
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

// BucketOf is the bucket that a policy names, or nothing.
func BucketOf(p manifest.Policy) string {
	for _, s := range p.Settings {
		if s.Key == "tiering_bucket" {
			return s.Text
		}
	}
	return ""
}

// RestoredPolicies tells what became of the policies of a restore.
type RestoredPolicies struct {
	Created []string
	Kept    []string         // there was one of that name, which stays as it is
	Failed  map[string]error // by name: what they want does not fit this cluster
}

// Policies creates the policies that a cluster has in a bucket, but for those whose names are taken here. "default" takes over what was set there, as long as
// nothing is set here: all but where copies lie and how many there are, which belongs to the brokers of a cluster.
func (s *Service) Policies(ctx context.Context, url string, cluster storage.ClusterID) (out RestoredPolicies, err error) {
	all, err := s.policiesInOrder(ctx, url, cluster)
	if err != nil {
		return out, err
	}
	return s.createPolicies(ctx, all)
}

// bringPolicy creates the policy that a topic is bound to, if there is none of its name here. One that does not fit this cluster is a note. One that names a bucket which the caller
// may not name is the error of want.Allow.
func (s *Service) bringPolicy(ctx context.Context, url string, cluster storage.ClusterID, r *Restorable, want Wanted) error {
	name := r.Plan.State.Policy
	if _, here := s.topics.CachedState().PolicyOf(name); here {
		return nil
	}
	all, err := s.policiesInOrder(ctx, url, cluster)
	if err != nil {
		return err
	}
	missing := lacking(s.topics.CachedState(), all, name)
	for _, p := range missing {
		if want.Allow == nil {
			break
		}
		if err := want.Allow(BucketOf(p)); err != nil {
			return fmt.Errorf("its policy %s is not here, and cannot be brought back; the topic can once there is one of that name: %w", name, err)
		}
	}
	did, err := s.createPolicies(ctx, missing)
	if why := did.Failed[name]; why != nil {
		r.addNote(fmt.Sprintf("its policy %s does not fit this cluster: %v", name, why))
	} else if err == nil && len(did.Created) == 0 {
		r.addNote(fmt.Sprintf("its policy %s is neither here nor in the bucket: malachi policy create, or bind it to another", name))
	}
	return err
}

func (r *Restorable) addNote(text string) {
	if r.Note != "" {
		text = r.Note + "; " + text
	}
	r.Note = text
}

// lacking is the policy of a name, if it is among those and not on record.
func lacking(st *root.State, all []manifest.Policy, name string) []manifest.Policy {
	i := slices.IndexFunc(all, func(p manifest.Policy) bool { return p.Name == name })
	if _, here := st.PolicyOf(name); here || i < 0 {
		return nil
	}
	return all[i : i+1]
}

func (s *Service) createPolicies(ctx context.Context, all []manifest.Policy) (out RestoredPolicies, err error) {
	out.Failed = map[string]error{}
	for _, p := range all {
		u, taken, err := updateOf(s.topics.CachedState(), p)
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

// policiesInOrder are the policies that a cluster has in a bucket, "default" first: the others inherit from it.
func (s *Service) policiesInOrder(ctx context.Context, url string, cluster storage.ClusterID) ([]manifest.Policy, error) {
	all, err := s.PoliciesIn(ctx, url, cluster)
	if i := slices.IndexFunc(all, func(p manifest.Policy) bool { return p.Name == root.DefaultPolicy }); i > 0 {
		all[0], all[i] = all[i], all[0]
	}
	return all, err
}

// updateOf is the change that brings a policy back, unless its name is taken.
func updateOf(st *root.State, p manifest.Policy) (u controlplane.PolicyUpdate, taken bool, err error) {
	here, there := st.NamedPolicy(p.Name)
	untouched := p.Name == root.DefaultPolicy && !slices.ContainsFunc(here.Settings.Texts(), func(t root.Text) bool { return !slices.Contains(ofBrokers, t.Name) })
	if there && !untouched {
		return u, true, nil
	}
	var skip []string
	if untouched {
		skip = ofBrokers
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

// withPolicies is a state as createPolicies would make it.
func withPolicies(st *root.State, all []manifest.Policy) *root.State {
	for i, p := range all {
		if u, taken, err := updateOf(st, p); err == nil && !taken {
			n := metadata.Nonce{1, byte(i >> 8), byte(i)}
			st, _ = st.Try(&root.UpdatePolicy{Name: u.Name, Create: u.Create, Nonce: n, ExpectVersion: st.PolicyVersion, Change: u.Settings})
		}
	}
	return st
}

// kept says how long retention keeps what comes back of a topic.
func kept(st *root.State, t *Topic) string {
	if t == nil {
		return ""
	}
	p, there := st.PolicyOf(t.State.Policy)
	out := "for ever"
	switch age := p.RetentionMaxAge; {
	case !there:
		return "for ever: there is no policy " + t.State.Policy
	case age.On:
		out = fmt.Sprintf("for %v from the restore on", age.Value)
	}
	if most := p.RetentionMaxBytes; most.On && t.Bytes > most.Value && (!p.RetentionMaxAge.On || p.RetentionMaxAge.Value > tiering.RestoredStay) {
		out += fmt.Sprintf(", what is beyond %d bytes for %v", most.Value, tiering.RestoredStay)
	}
	return out
}

// ofBrokers are the settings that say where copies lie.
var ofBrokers = []string{"replication_factor", "acks", "spread_by", "min_domains", "placement", "tiering_bucket"}
