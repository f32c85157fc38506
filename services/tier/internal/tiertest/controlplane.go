package tiertest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// cached returns the broker's view of the metadata, which lags while stale is set. As on a real
// broker, a linearizable read or a proposal makes it catch up.
func (b *Broker) cached() *metadata.View {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.Stale != nil {
		return b.Stale
	}
	return b.Machine.View()
}

func (b *Broker) refresh() { b.Do(func() { b.Stale = nil }) }

// CachedTopics implements tier.ControlPlane.
func (b *Broker) CachedTopics(uint32) (out []*metadata.Topic) {
	b.cached().Topics(func(t *metadata.Topic) bool { out = append(out, t); return true })
	return out
}

// CachedActiveTopic implements tier.ControlPlane.
func (b *Broker) CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	return b.cached().ActiveTopic(uid)
}

// CachedTopicByUID implements tier.ControlPlane.
func (b *Broker) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	t := b.cached().TopicByUID(uid)
	return t, t != nil
}

// AbortImport implements tier.ControlPlane.
func (w *World) AbortImport(_ context.Context, t *metadata.Topic) error {
	_, err := w.Apply(&metadata.FinishImport{TopicName: t.Name, Topic: t.UID, Nonce: t.Nonce, Abort: true})
	return err
}

// ObsoleteReason implements tier.ControlPlane.
func (b *Broker) ObsoleteReason(n metadata.Name) (string, storage.Time) {
	return b.cached().ObsoleteReason(n)
}

// ReadTopic implements tier.ControlPlane.
func (b *Broker) ReadTopic(ctx context.Context, name string) (*metadata.Topic, error) {
	b.refresh()
	return b.World.ReadTopic(ctx, name)
}

// Tier implements tier.ControlPlane.
func (b *Broker) Tier(ctx context.Context, cmd metadata.TierCommand) (*metadata.Segment, error) {
	b.refresh()
	return b.World.Tier(ctx, cmd)
}

// Vnodes implements tier.ControlPlane.
func (w *World) Vnodes() []uint32 { return []uint32{0} }

// Leader implements tier.ControlPlane.
func (b *Broker) Leader(uint32) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.Coordinator == b.ID
}

// LeaderOf implements tier.ControlPlane.
func (w *World) LeaderOf(uint32) (storage.BrokerID, bool) { return w.CoordinatorOf(storage.TopicUID{}) }

// CoordinatorOf implements tier.ControlPlane.
func (w *World) CoordinatorOf(storage.TopicUID) (storage.BrokerID, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.Coordinator, true
}

// CachedTopics implements tier.ControlPlane.
func (w *World) CachedTopics(uint32) (out []*metadata.Topic) {
	w.View().Topics(func(t *metadata.Topic) bool { out = append(out, t); return true })
	return out
}

// CachedActiveTopic implements tier.ControlPlane.
func (w *World) CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	return w.View().ActiveTopic(uid)
}

// CachedTopicByUID implements tier.ControlPlane.
func (w *World) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	t := w.View().TopicByUID(uid)
	return t, t != nil
}

// ReadAll implements tier.ControlPlane.
func (w *World) ReadAll(context.Context) (*metadata.Catalog, error) {
	if w.VnodeDown.Load() {
		return nil, storage.ErrUnavailable
	}
	return metadata.NewCatalog(w.View())
}

// ReadTopic implements tier.ControlPlane.
func (w *World) ReadTopic(_ context.Context, name string) (*metadata.Topic, error) {
	t, outcome := w.View().Topic(name)
	if outcome != metadata.OutcomeOK {
		return nil, storage.ErrTopicNotFound
	}
	return t, nil
}

// Watch implements tier.ControlPlane.
func (w *World) Watch() *watch.Watcher { return w.changes.Watch() }

// Tier implements tier.ControlPlane.
func (w *World) Tier(_ context.Context, cmd metadata.TierCommand) (*metadata.Segment, error) {
	if w.BeforeTier != nil {
		if err := w.BeforeTier(cmd); err != nil {
			return nil, err
		}
	}
	r, err := w.Apply(cmd)
	return r.Segment, err
}

// UpdateReplicas implements tier.ControlPlane.
func (w *World) UpdateReplicas(_ context.Context, cmd metadata.UpdateReplicas) (*metadata.Segment, error) {
	r, err := w.Apply(&cmd)
	return r.Segment, err
}

// CachedState implements tier.ControlPlane.
func (w *World) CachedState() *root.State {
	w.mu.Lock()
	defer w.mu.Unlock()
	st := w.Root
	return &st
}

// ReadGroups implements tier.ControlPlane.
func (w *World) ReadGroups(
	_ context.Context, topic, _, _ string, _ int,
) (out []controlplane.NamedGroup, more bool, err error) {
	v := w.View()
	t, outcome := v.Topic(topic)
	if outcome != metadata.OutcomeOK {
		return nil, false, storage.ErrTopicNotFound
	}
	v.GroupsOf(t.UID, "", "", func(name string, g *group.Group) bool {
		out = append(out, controlplane.NamedGroup{Name: name, Topic: t, Group: g})
		return true
	})
	return out, false, nil
}

// CachedGroupsOf implements tier.ControlPlane.
func (w *World) CachedGroupsOf(uid storage.TopicUID) (out []controlplane.NamedGroup) {
	w.GroupReads.Add(1)
	v := w.View()
	v.GroupsOf(uid, "", "", func(name string, g *group.Group) bool {
		out = append(out, controlplane.NamedGroup{Name: name, Topic: v.TopicByUID(uid), Group: g})
		return true
	})
	return out
}

// WatchGroupsByTopic implements tier.ControlPlane.
func (w *World) WatchGroupsByTopic() *watch.Watcher { return w.groupChanges.Watch() }

// ReadState implements tier.ControlPlane.
func (w *World) ReadState(context.Context) (*root.State, error) {
	w.Do(func() {
		if w.CatchUp != nil {
			w.CatchUp()
		}
	})
	return w.CachedState(), nil
}

// ClaimBucket implements tier.ControlPlane.
func (w *World) ClaimBucket(_ context.Context, url string, last, next tiering.Claim) error {
	return w.try(&root.ClaimBucket{URL: url, Last: last, Next: next})
}

// SameBucket implements tier.ControlPlane.
func (w *World) SameBucket(_ context.Context, url, as string) error {
	return w.try(&root.ClaimBucket{URL: url, SameAs: as})
}

// MoveBucket implements tier.ControlPlane.
func (w *World) MoveBucket(_ context.Context, c root.MoveBucket) error { return w.try(&c) }

// PauseTiering implements tier.ControlPlane.
func (w *World) PauseTiering(_ context.Context, paused bool) error {
	return w.try(&root.PauseTiering{ExpectVersion: w.CachedState().TieringVersion, Paused: paused})
}

// RestoreUsers implements tier.ControlPlane.
func (w *World) RestoreUsers(_ context.Context, c root.RestoreUsers) error { return w.try(&c) }

// AdoptRawBytesTime implements restore.ControlPlane.
func (w *World) AdoptRawBytesTime(_ context.Context, to storage.Time) error {
	return w.try(&root.AdoptRawBytesTime{Time: to})
}

func (w *World) try(cmd root.Command) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	next, res := w.Root.DryRun(cmd)
	if res.Outcome != root.OutcomeOK {
		return fmt.Errorf("%s: %w", res.Detail, storage.ErrConflict)
	}
	w.Root = *next
	return nil
}

// UpdatePolicy implements tier.ControlPlane.
func (w *World) UpdatePolicy(_ context.Context, u controlplane.PolicyUpdate) (root.Policy, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if u.Name == w.Refused {
		return root.Policy{}, storage.ErrConflict
	}
	before := w.Root
	next, res := before.DryRun(&root.UpdatePolicy{
		Name: u.Name, Create: u.Create, Nonce: w.NextNonce(), ExpectVersion: before.PolicyVersion, Change: u.Settings,
	})
	if res.Outcome != root.OutcomeOK {
		return root.Policy{}, fmt.Errorf("%s: %w", res.Detail, storage.ErrInvalid)
	}
	if u.Check != nil {
		if err := u.Check(root.Change{Before: &before, After: next}); err != nil {
			return root.Policy{}, err
		}
	}
	w.Root = *next
	if w.LosePolicyResponse != nil && w.LosePolicyResponse() {
		return root.Policy{}, storage.ErrOutcomeUnknown
	}
	return root.Policy{}, nil
}

// NewNonce implements tier.ControlPlane.
func (w *World) NewNonce() (metadata.Nonce, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.NextNonce(), nil
}

// ImportTopic implements tier.ControlPlane.
func (w *World) ImportTopic(
	_ context.Context, t *metadata.Topic, ranges []*metadata.Range, groups []metadata.GroupChange,
	refused func(string, error), _ ...storage.TopicUID,
) (*metadata.Topic, error) {
	var bare []*metadata.Range
	for _, r := range ranges {
		b := *r
		b.Sealed = nil
		bare = append(bare, &b)
	}
	_, err := w.Apply(&metadata.ImportTopic{Topic: t, Ranges: bare})
	for _, r := range ranges {
		for have := 0; err == nil && have < len(r.Sealed); have += 1000 {
			part := r.Sealed[have:min(have+1000, len(r.Sealed))]
			_, err = w.Apply(&metadata.ImportSegments{
				TopicName: t.Name, Topic: t.UID, Range: r.ID, Have: have, Segments: part,
			})
		}
	}
	if err == nil && len(groups) > 0 {
		var r metadata.Result
		r, err = w.Apply(&metadata.ChangeGroups{Changes: groups})
		for i, g := range r.Groups {
			if g.Outcome != metadata.OutcomeOK {
				refused(groups[i].Group, errors.New(g.Detail))
			}
		}
	}
	if err == nil {
		_, err = w.Apply(&metadata.FinishImport{TopicName: t.Name, Topic: t.UID, Nonce: t.Nonce})
	}
	return w.Topic(t.UID), err
}

// ObsoleteReason implements tier.ControlPlane.
func (w *World) ObsoleteReason(n metadata.Name) (string, storage.Time) {
	return w.View().ObsoleteReason(n)
}

// CachedKafkaGroup returns the membership of a Kafka group.
func (w *World) CachedKafkaGroup(name string) membership.Record { return w.View().KafkaGroup(name) }

// CachedSchemas returns the schema registry.
func (w *World) CachedSchemas() *registry.Table { return w.View().Schemas() }

// ReadSchemas returns the schema registry.
func (w *World) ReadSchemas(context.Context) (*registry.Table, error) { return w.CachedSchemas(), nil }

// ChangeSchemas applies a plan. It does not repeat it after a conflict.
func (w *World) ChangeSchemas(_ context.Context, plan func(*registry.Table) (*registry.Table, error)) error {
	current := w.CachedSchemas()
	next, err := plan(current)
	if err == nil && next != current {
		_, err = w.Apply(&metadata.EditSchemas{Edit: current.PlanEdit(next, storage.Time(time.Now().UnixNano()))})
	}
	return err
}

// CheckContact always succeeds.
func (*World) CheckContact(string) error { return nil }

// PurgeTopic implements sweep.ControlPlane.
func (w *World) PurgeTopic(_ context.Context, name string, uid storage.TopicUID) error {
	_, err := w.Apply(&metadata.PurgeTopic{Name: name, UID: uid})
	return err
}

// EndDrain implements tier.ControlPlane.
func (w *World) EndDrain(_ context.Context, cmd metadata.EndDrain) error {
	_, err := w.Apply(&cmd)
	return err
}

// CachedDeleting implements tier.ControlPlane.
func (w *World) CachedDeleting(uint32) []*metadata.Topic { return slices.Collect(w.View().Deleting) }

// CachedDrainingGroups implements tier.ControlPlane.
func (w *World) CachedDrainingGroups(uid storage.TopicUID) ([]controlplane.NamedGroup, bool) {
	if t := w.Topic(uid); t == nil || !t.IsDraining() {
		return nil, false
	}
	return w.CachedGroupsOf(uid), true
}
