package restore

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// sourcePolicies are the policies that a cluster backed up to a bucket. It may have none.
type sourcePolicies struct {
	all []manifest.Policy // "default" first, because the others inherit from it
	// state has their effective values in the source, except for policies that cannot be parsed.
	state *root.State
}

func (s *Service) readPolicies(ctx context.Context, url string, cluster storage.ClusterID) (sourcePolicies, error) {
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return sourcePolicies{}, err
	}
	if last := s.policies.Load(); last != nil && last.url == url && last.cluster == cluster {
		listed, err := manifest.Versions(ctx, b, manifest.Ref{Cluster: cluster})
		if err == nil && len(listed) > 0 && listed[len(listed)-1] == last.version {
			return last.sourcePolicies, nil
		}
	}
	m, err := manifest.NewestCluster(ctx, b, cluster)
	if errors.Is(err, objectstore.ErrNotFound) {
		m, err = &manifest.Cluster{}, nil
	}
	if err != nil {
		return sourcePolicies{}, err
	}
	read := &cachedPolicies{newSourcePolicies(m), url, cluster, m.Version}
	s.policies.Store(read)
	return read.sourcePolicies, nil
}

// cachedPolicies spares each topic of a restore the probes for a newer cluster manifest.
type cachedPolicies struct {
	sourcePolicies
	url     string
	cluster storage.ClusterID
	version uint64
}

func newSourcePolicies(m *manifest.Cluster) sourcePolicies {
	all := slices.Clone(m.Policies)
	if i := slices.IndexFunc(all, func(p manifest.Policy) bool { return p.Name == root.DefaultPolicy }); i > 0 {
		all[0], all[i] = all[i], all[0]
	}
	var updates []*root.UpdatePolicy
	for _, p := range all {
		settings, err := parseSettings(p, nil)
		if err == nil {
			updates = append(updates, &root.UpdatePolicy{Name: p.Name, Change: settings})
		} else if p.Name == root.DefaultPolicy {
			break
		}
	}
	state := &root.State{Level: m.Level}
	state.RaiseBuiltInFactor(m.BuiltInFactor)
	state.SetRawBytesTime(m.RawBytesTime)
	state = state.WithUpdates(updates)
	held := map[string][]*intrav1.HeldChange{}
	for _, p := range all {
		held[p.Name] = p.Held
	}
	for i, p := range state.Policies {
		state.Policies[i].SetHeld(held[p.Name])
	}
	return sourcePolicies{all, state}
}

// named returns the policy of this name, or nothing.
func (src sourcePolicies) named(name string) []manifest.Policy {
	i := slices.IndexFunc(src.all, func(p manifest.Policy) bool { return p.Name == name })
	if i < 0 {
		return nil
	}
	return src.all[i : i+1]
}

// missing returns a topic's policy, unless st has one of that name.
func (src sourcePolicies) missing(st *root.State, name string) []manifest.Policy {
	if _, exists := st.NamedPolicy(name); exists {
		return nil
	}
	return src.named(name)
}

// IsProtected reports whether the cluster that wrote to a bucket has enforced access control.
func (s *Service) IsProtected(ctx context.Context, url string, cluster storage.ClusterID) (bool, error) {
	return s.hasObject(ctx, url, tiering.ProtectedKey(cluster))
}

func (s *Service) hasObject(ctx context.Context, url, key string) (bool, error) {
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return false, err
	}
	if _, err = b.Head(ctx, key); errors.Is(err, objectstore.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// BucketOf returns a policy's bucket URL, or "".
func BucketOf(p manifest.Policy) string {
	for _, s := range p.Settings {
		if s.Key == bucketSetting {
			return s.Text
		}
	}
	return ""
}

// RestoredPolicies is the result of restoring policies.
type RestoredPolicies struct {
	Created []string
	Kept    []string         // already existed and are unchanged
	Failed  map[string]error // by name; invalid for this cluster, or harmful to its topics
	Notices []string
}

// Policies restores a cluster's policies without their buckets, skipping names that exist. An
// unmodified "default" policy takes the backed-up settings, except placementSettings, if no topic
// depends on it. No existing topic keeps less afterwards. It restores the schemas too.
func (s *Service) Policies(ctx context.Context, url string, cluster storage.ClusterID) (RestoredPolicies, error) {
	src, err := s.readPolicies(ctx, url, cluster)
	if err != nil {
		return RestoredPolicies{}, err
	}
	notices, err := s.restoreSchemas(ctx, url, cluster, false)
	if err != nil {
		return RestoredPolicies{}, err
	}
	local, err := s.readTargetFor(ctx, url, cluster, src)
	if err != nil {
		return RestoredPolicies{}, err
	}
	result, err := s.createPolicies(ctx, local, src, src.all)
	result.Notices = append(result.Notices, notices...)
	return result, err
}

// restorePolicyOf restores a topic's policy if it does not exist. If that is not possible, it adds
// a note.
func (s *Service) restorePolicyOf(ctx context.Context, src sourcePolicies, r *Restorable) error {
	name := r.Plan.State.Policy
	if _, exists := s.topics.CachedState().NamedPolicy(name); exists {
		return nil
	}
	local, err := s.readTarget(ctx)
	if err != nil {
		return err
	}
	result, err := s.createPolicies(ctx, local, src, src.named(name))
	if _, exists := s.topics.CachedState().NamedPolicy(name); exists || err != nil {
		return err // a concurrent restore may have created it
	}
	if why := result.Failed[name]; why != nil {
		r.addNote(fmt.Sprintf("its policy %s was not restored: %v", name, why))
	} else {
		r.addNote(fmt.Sprintf("its policy %s is neither in this cluster nor in the bucket: "+
			"run `malachi policy create %[1]s`, or bind the topic to another policy", name))
	}
	return nil
}

// createPolicies restores the selected source policies.
func (s *Service) createPolicies(
	ctx context.Context, local target, src sourcePolicies, selected []manifest.Policy,
) (RestoredPolicies, error) {
	return src.restore(local.state, selected, func(u controlplane.PolicyUpdate) (*root.State, error) {
		u.Check = func(c root.Change) error { return checkNoReduction(c, u, local.listStaying()) }
		_, err := s.deps.ControlPlane.UpdatePolicy(ctx, u)
		return s.topics.CachedState(), err
	})
}

// target is the cluster that is restored into.
type target struct {
	state  *root.State
	topics []*metadata.Topic
	// replaced has those of the topics that the restore replaces.
	replaced map[storage.TopicUID]bool
	now      storage.Time
}

func (t target) listStaying() []*metadata.Topic {
	return slices.DeleteFunc(slices.Clone(t.topics), func(own *metadata.Topic) bool { return t.replaced[own.UID] })
}

func (s *Service) readTarget(ctx context.Context) (target, error) {
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return target{}, err
	}
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return target{}, err
	}
	// Any transactional client creates the staging topic, so it does not mean that the cluster is
	// in use.
	existing := slices.DeleteFunc(slices.Collect(all.Topics()), (*metadata.Topic).IsStaging)
	return target{state: st, topics: existing, now: s.topics.Now()}, nil
}

// withPolicies simulates createPolicies.
func (t target) withPolicies(src sourcePolicies, selected []manifest.Policy) (target, RestoredPolicies) {
	result, _ := src.restore(t.state, selected, func(u controlplane.PolicyUpdate) (*root.State, error) {
		next, err := dryRun(t.state, u)
		if err == nil {
			err = checkNoReduction(root.Change{Before: t.state, After: next, Time: t.now}, u, t.listStaying())
		}
		if err == nil {
			t.state = next
		}
		return t.state, err
	})
	return t, result
}

// dryRun returns the state after an update. Errors: storage.ErrInvalid.
func dryRun(st *root.State, u controlplane.PolicyUpdate) (*root.State, error) {
	cmd := &root.UpdatePolicy{Name: u.Name, Create: u.Create, ExpectVersion: st.PolicyVersion, Change: u.Settings}
	binary.BigEndian.PutUint64(cmd.Nonce[:], ^st.PolicyVersion)
	if level := root.LevelOf(cmd); level > st.Level {
		return nil, fmt.Errorf("it needs feature level %d: %w", level, storage.ErrInvalid)
	}
	next, res := st.DryRun(cmd)
	if res.Outcome != root.OutcomeOK {
		return nil, fmt.Errorf("%s: %w", res.Detail, storage.ErrInvalid)
	}
	return next, nil
}

// reductionError refuses a write of a policy because of an existing topic.
type reductionError struct{ effect string }

func (e *reductionError) Error() string { return e.effect }
func (e *reductionError) Unwrap() error { return storage.ErrConflict }

// checkNoReduction judges every policy that a restore writes (INV-F2). A new policy may resolve the
// bindings of existing topics, but "default" must not change any of their settings.
func checkNoReduction(c root.Change, u controlplane.PolicyUpdate, topics []*metadata.Topic) error {
	if less := c.Reductions(slices.Values(topics)); len(less) > 0 {
		first := less[0].Topic.Name
		if len(less) > 1 {
			return &reductionError{fmt.Sprintf("%d existing topics would keep less, such as %s", len(less), first)}
		}
		return &reductionError{"the existing topic " + first + " would keep less"}
	}
	if u.Create {
		return nil
	}
	for _, t := range topics {
		was, _ := c.Before.PolicyOf(t)
		will, _ := c.After.PolicyOf(t)
		will.Version = was.Version // only the settings are compared
		if will != was {
			return &reductionError{"the settings of the existing topic " + t.Name + " would change"}
		}
	}
	return nil
}

// restore calls write for each policy that st lacks, and reports the results. write returns the
// state afterwards.
func (src sourcePolicies) restore(
	st *root.State, selected []manifest.Policy, write func(controlplane.PolicyUpdate) (*root.State, error),
) (out RestoredPolicies, _ error) {
	out.Failed = map[string]error{}
	for _, p := range selected {
		u, taken, err := src.updateFor(st, p)
		if taken {
			out.Kept = append(out.Kept, p.Name)
			continue
		}
		changes := u.Create || u.Settings != root.Settings{}
		if err == nil && changes {
			st, err = write(u)
		}
		switch reduction, isReduction := errors.AsType[*reductionError](err); {
		case err == nil:
			if changes {
				out.Created = append(out.Created, p.Name)
			}
			if url := BucketOf(p); url != "" {
				out.Notices = append(out.Notices, fmt.Sprintf("policy %s is restored without its tiering_bucket %s, "+
					"which belongs to the source: its topics use this cluster's bucket", p.Name, url))
			}
		case isReduction && !u.Create:
			out.Kept = append(out.Kept, p.Name)
			out.Notices = append(out.Notices, fmt.Sprintf(
				"policy %s does not get the source's settings (%s), because %v",
				p.Name,
				formatSettings(u.Settings),
				reduction,
			))
		case errors.Is(err, storage.ErrInvalid), errors.Is(err, storage.ErrConflict):
			out.Failed[p.Name] = err
		default:
			return out, fmt.Errorf("restore policy %s: %w", p.Name, err)
		}
	}
	return out, nil
}

// updateFor returns the update that restores p, unless its name is taken. The update has no
// settings if p is "default" and st already agrees with it.
func (src sourcePolicies) updateFor(
	st *root.State, p manifest.Policy,
) (u controlplane.PolicyUpdate, taken bool, err error) {
	local, exists := st.NamedPolicy(p.Name)
	u.Name, u.Create, u.IsCopy = p.Name, !exists, true
	if exists {
		if p.Name != root.DefaultPolicy || isModified(local.Settings) {
			return u, true, nil
		}
		u.Settings, err = src.parseToCopy(p, placementSettings)
		if slices.Equal(local.Settings.Change(u.Settings, nil).Texts(), local.Settings.Texts()) {
			u.Settings = root.Settings{}
		}
		return u, false, err
	}
	u.Settings, err = src.parseToCopy(p, []string{bucketSetting})
	if err != nil || p.Name == root.DefaultPolicy {
		return u, false, err
	}
	u.Settings = src.skippedDefault(st).Change(u.Settings, nil)
	// No override could correct a shorter retention of tombstones that the policy inherits here.
	// Erase markers also have one if nothing is set.
	sourcePolicy, _ := src.state.NamedPolicy(p.Name)
	inherited := retainrules.Rules{Tombstones: st.Policy.TombstoneRetention}
	losesChoice := sourcePolicy.Tiers().SetsTombstones && !st.Policy.Tiers().SetsTombstones
	if losesChoice || inherited.KeepsLessThan(retainrules.Rules{Tombstones: sourcePolicy.TombstoneRetention}) {
		u.TombstoneRetention = &sourcePolicy.TombstoneRetention
	}
	return u, false, nil
}

// parseToCopy is parseSettings without a min_replicas that the source's replication factor has
// outgrown. It had no effect there, and no update may set it.
func (src sourcePolicies) parseToCopy(p manifest.Policy, skip []string) (root.Settings, error) {
	settings, err := parseSettings(p, skip)
	if inSource, exists := src.state.NamedPolicy(p.Name); exists && inSource.MinReplicas == 0 {
		settings.MinReplicas = nil
	}
	return settings, err
}

// skippedDefault returns the settings of the source's "default" if only existing topics, or the
// restore of a single topic, have kept them from st. New policies cannot inherit them then.
func (src sourcePolicies) skippedDefault(st *root.State) root.Settings {
	for _, p := range src.named(root.DefaultPolicy) {
		if u, taken, err := src.updateFor(st, p); err == nil && !taken && u.Settings != (root.Settings{}) {
			if _, err := dryRun(st, u); err == nil {
				return u.Settings
			}
		}
	}
	return root.Settings{}
}

// isModified reports whether "default" has a setting that a new cluster cannot have.
func isModified(s root.Settings) bool {
	return slices.ContainsFunc(s.Texts(), func(t root.Text) bool {
		return !slices.Contains(placementSettings, t.Name) && !slices.Contains(bootstrapSettings, t.Name)
	})
}

func formatSettings(s root.Settings) string {
	var all []string
	for _, t := range s.Texts() {
		all = append(all, t.Name+" "+cmp.Or(t.Text, "off"))
	}
	return strings.Join(all, ", ")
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

const bucketSetting = "tiering_bucket"

var (
	// placementSettings are specific to a cluster's brokers and buckets.
	placementSettings = []string{"replication_factor", "acks", "spread_by", "min_domains", "placement", bucketSetting}
	// bootstrapSettings are copied from the brokers' configuration to a new cluster's "default".
	bootstrapSettings = []string{"segment_max_bytes", "segment_max_age"}
)
