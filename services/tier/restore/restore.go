// Package restore recovers topics and policies from a bucket. Gather reads a topic's objects
// without writing. Plan, a pure function, combines them with the latest manifest and lists every
// hole. Service records the result in the metadata. Objects are read from the source until a
// background job has adopted them.
//
// Folded entries are compared with their pages and the bucket's listing, and restored as they are.
// Only segments that need a decision of their own, such as a hole, become plain entries.
//
// A restored range is never appended to, because consumers may have read past the uploaded data. It
// is sealed, and a successor on a new timeline takes its writes. Consumers past its end are
// notified of the loss. Deleted data stays deleted, unless the caller asks for a deleted topic.
//
// The source's watermarks show until when a plan is complete, which transactions may be torn, and
// where groups can resume without skipping input: see package watermark.
//
// A restore replaces a topic that has never held a record, and changes nothing for the other topics
// that exist. It never writes to the source's buckets. A restored topic gets overrides if it would
// otherwise not keep what it kept in the source.
//
// Cluster recovery uses the same plan: SurveyBuckets reads the cluster's own buckets, and
// Survey.Merge combines them with a surviving broker's state.
//
// RunAdoptions owns the only goroutines that outlive a call. All persistent state is in the
// metadata. Each topic is restored atomically, and so are the users.
package restore

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/services/tier/rebuild"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/services/tier/upload"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
	"github.com/malachilog/malachi/tiering/watermark"
)

// ControlPlane records what is restored.
type ControlPlane interface {
	ReadState(context.Context) (*root.State, error)
	controlplane.TopicReader
	Tier(context.Context, metadata.TierCommand) (*metadata.Segment, error)
	RestoreUsers(context.Context, root.RestoreUsers) error
	AdoptRawBytesTime(context.Context, storage.Time) error
	ReadAll(context.Context) (*metadata.Catalog, error)
	ReadGroups(
		ctx context.Context, topic, prefix, after string, limit int,
	) (groups []controlplane.NamedGroup, more bool, err error)
	EndDrain(context.Context, metadata.EndDrain) error
	NewNonce() (metadata.Nonce, error)
	UpdatePolicy(context.Context, controlplane.PolicyUpdate) (root.Policy, error)
	ChangeSchemas(context.Context, func(*registry.Table) (*registry.Table, error)) error
	ImportTopic(
		ctx context.Context, t *metadata.Topic, ranges []*metadata.Range, groups []metadata.GroupChange,
		refused func(group string, why error), sources ...storage.TopicUID,
	) (*metadata.Topic, error)
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Buckets      *buckets.Buckets
	Upload       *upload.Service
	Fold         *fold.Service
	Rebuild      *rebuild.Service
	ControlPlane ControlPlane
	// WriteManifest is manifests.Service.WriteTopic.
	WriteManifest func(ctx context.Context, name string, uid storage.TopicUID) (uint64, error)
	// HasOpenRecords reports whether any open segment of a topic holds committed records.
	HasOpenRecords func(context.Context, *metadata.Topic) (bool, error)
	// ReadTransactions is linearizable.
	ReadTransactions func(context.Context) (*transaction.Table, error)
	// Seal seals open segments of a topic, and waits for that.
	Seal    func(context.Context, *metadata.Topic, []storage.SegmentID) error
	AwaitAt AwaitAt
	Logger  *slog.Logger
}

// Service restores topics and policies into this cluster.
type Service struct {
	deps    Deps
	log     *slog.Logger
	topics  *topics.View
	buckets *buckets.Buckets

	policies atomic.Pointer[cachedPolicies] // the last that were read
	schemas  atomic.Pointer[sourceSchemas]

	watermarks watermarkCache
	listings   listingCache

	adoptions *adoptionQueue
	warnings  pause.Limiter
}

// New returns the service. It does no I/O.
func New(deps Deps) *Service {
	return &Service{
		deps: deps, log: deps.Logger, topics: deps.Topics, buckets: deps.Buckets, adoptions: newAdoptionQueue(),
	}
}

// Restorable describes what can be restored of a topic.
type Restorable struct {
	UID  storage.TopicUID
	Name string
	// CreateTime is when the source created the topic.
	CreateTime storage.Time
	// Plan is nil if the topic cannot be restored. Why then has the reason.
	Plan *Topic
	Why  string
	// Deleted is set if the source cluster deleted the topic.
	Deleted bool
	// Note holds warnings for the operator.
	Note string
	// Kept describes the retention and compaction of the restored data, and Notice explains how
	// they follow from the source's.
	Kept, Notice string
	// AlreadyRestored is set if an earlier restore has brought the topic here. A preview then has a
	// Notice only if Topic has schemas to add.
	AlreadyRestored bool
	// CompleteTime is 0, or a time before which Plan has every retained record (INV-B1).
	CompleteTime storage.Time
	// Limit is the latest Options.CompleteTime that this topic permits. Only Plans sets it.
	Limit storage.Time
	// RewindLimit is the same for Options.RewindTime.
	RewindLimit storage.Time
	// RewindRemarks names the groups that can skip input despite Options.RewindTime.
	RewindRemarks []GroupRisk
	// Risks is set if Options.CompleteTime is.
	Risks *Risks
	// extents is what the bucket has, even if this cluster refuses the topic.
	extents watermark.Extents
	// unreachable is set if a retry or WithoutUnreachable may help.
	unreachable bool
	// source is the manifest that was read, or nil.
	source *manifest.Topic
	// hasGroupBackup is set if a backup of the consumer groups was read, even an empty one.
	hasGroupBackup bool
}

// Options selects what to restore. The zero value restores everything under its original name.
type Options struct {
	Topic           string // only the one of this name; empty: all
	As              string // another name for it
	WithoutPolicies bool
	// WithoutUnreachable turns objects in other, unreachable buckets into holes. By default such
	// topics are not restored.
	WithoutUnreachable bool
	// IgnoreSchemaConflicts restores a topic even if its records can decode into wrong values here.
	IgnoreSchemaConflicts bool
	// Allow, if not nil, rejects buckets that the caller may not use, including those that
	// manifests or the source's policies name.
	Allow func(url string) error
	// OnOpen, if not nil, is called before another bucket is opened, and can prevent that with an
	// error. The caller closes the bucket with CloseSource. Allow and OnOpen may run concurrently.
	OnOpen func(ctx context.Context, url string) error
	// After and Limit paginate Plans in UID order. A zero Limit means no limit.
	After storage.TopicUID
	Limit int
	// CompleteTime, if not nil, is the lowest Limit of all topics and the summary of a preview.
	CompleteTime *storage.Time
	// RewindGroups resumes the consumer groups where they stood at CompleteTime.
	RewindGroups bool
	// RewindTime, if not nil, is the lowest RewindLimit of all topics and the summary of a preview.
	// Unless RewindGroups is set, the groups that had a position at that time resume there.
	RewindTime *storage.Time
	// WithoutAdoption keeps reading the source's objects. It does not apply with As.
	WithoutAdoption bool
	// WithDeleted restores a topic that the source has deleted. AcceptOlderState does so even if
	// the bucket may lack the topic's last trims and erasures.
	WithDeleted, AcceptOlderState bool
	// Accept has the words of package consent.
	Accept []string
	// RestoreID, if not empty, lets the calls that share it list each topic only once.
	RestoreID string

	history *history // if nil, planTopic ignores the watermarks
}

// Source selects the cluster to restore from a bucket: the named one, or else the only other
// cluster. Errors: storage.ErrInvalid (none or several), storage.ErrUnavailable.
func (s *Service) Source(ctx context.Context, url string, named storage.ClusterID) (storage.ClusterID, error) {
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return named, err
	}
	if !named.IsZero() { // each topic's restore asks, so avoid a search of the whole bucket
		if listed, err := b.List(ctx, named.String()+"/", "", 1); err == nil && len(listed.Objects) > 0 {
			return named, nil
		}
	}
	found, err := Clusters(ctx, b)
	if err != nil {
		return named, err
	}
	var others []storage.ClusterID
	for _, c := range found {
		if c == named {
			return c, nil
		}
		if c != s.buckets.Cluster {
			others = append(others, c)
		}
	}
	switch {
	case !named.IsZero():
		return named, fmt.Errorf("cluster %s has no data in %s; found clusters %v: %w",
			named, url, found, storage.ErrInvalid)
	case len(others) == 0 && len(found) > 0:
		return named, fmt.Errorf("%s holds only this cluster's data: to restore it, add --cluster %s, "+
			"and for a deleted topic also --topic and --as: %w",
			url, s.buckets.Cluster, storage.ErrInvalid)
	case len(others) == 0:
		return named, fmt.Errorf("no other cluster has data in %s: %w", url, storage.ErrInvalid)
	case len(others) > 1:
		return named, fmt.Errorf("several clusters have data in %s, select one of %v with --cluster: %w",
			url, others, storage.ErrInvalid)
	}
	return others[0], nil
}

// readManifest reads the manifest ref. If ref has no version or is unreadable, it reads the topic's
// newest readable one.
func readManifest(
	ctx context.Context,
	b objectstore.Bucket,
	ref manifest.Ref,
) (_ *manifest.Topic, note string, _ error) {
	if ref.Version > 0 {
		if m, err := manifest.ReadTopic(ctx, b, ref); err == nil {
			return m, "", nil
		}
	}
	return manifest.NewestReadable(ctx, b, ref.Cluster, ref.Topic)
}

// planTopic plans one topic's restore, from the manifest that readManifest selects. For a topic
// that is filtered out, it only reads the name.
func (s *Service) planTopic(
	ctx context.Context, url string, ref manifest.Ref, newUID storage.TopicUID, want Options,
) (Restorable, error) {
	// A problem of this topic alone is returned in out.Why, with no plan and no error, so that a
	// preview or a restore can continue with the other topics.
	out := Restorable{UID: ref.Topic}
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return out, err
	}
	m, note, err := readManifest(ctx, b, ref)
	if errors.Is(err, storage.ErrCorrupt) || errors.Is(err, storage.ErrNewerFormat) {
		out.Why = err.Error()
		return out, nil
	}
	if err != nil {
		return out, err
	}
	out.Name, out.CreateTime = m.Name, m.CreateTime
	out.Deleted = m.State == manifest.TopicDeleting
	out.Note = note
	out.source = m
	if want.Topic != "" && m.Name != want.Topic {
		return out, nil
	}
	if out.Deleted {
		if out.Why, err = s.explainDeleted(ctx, b, url, m, want); out.Why != "" || err != nil {
			return out, err
		}
		m.State = manifest.TopicActive // only in this copy
	}
	// The manifest can precede the topic's first transaction, so the watermark adds its roles.
	if want.history != nil {
		m.Transactions |= topicconfig.Roles(want.history.newest.Find(m.UID).Transactions) &
			(topicconfig.Input | topicconfig.Output)
	}
	if needs, level := m.Level(), s.topics.CachedState().Level; level < needs {
		out.Why = (&controlplane.LevelError{Needs: needs, Cluster: level}).Error()
		return out, nil
	}
	in, err := Gather(ctx, Source{
		Bucket: b, URL: url, Open: s.secondaryOpener(want), WithoutUnreachable: want.WithoutUnreachable,
		restoreID: want.RestoreID, listings: &s.listings,
	}, m)
	if unreachable := (*Unreachable)(nil); errors.As(err, &unreachable) && ctx.Err() == nil {
		s.log.WarnContext(ctx, "a bucket with segments of a topic is not accessible",
			"topic", m.Name, "bucket", unreachable.Bucket, "error", unreachable.Err)
		out.unreachable = !errors.Is(err, errRefused)
		what := "retry when it is available"
		if !out.unreachable {
			what = "allow it"
		}
		out.Why = fmt.Sprintf("%v; %s, or restore the rest with --without-unreachable", unreachable, what)
		return out, nil
	}
	if errors.Is(err, storage.ErrNewerFormat) { // of a page
		out.Why = err.Error()
		return out, nil
	}
	if err != nil {
		return out, err
	}
	return s.planGathered(ctx, b, in, out, newUID, want)
}

// planGathered completes planTopic once the topic's objects are known.
func (s *Service) planGathered(
	ctx context.Context, b objectstore.Bucket, in Input, out Restorable, newUID storage.TopicUID, want Options,
) (_ Restorable, err error) {
	m := in.Manifest
	var timeline [8]byte
	if _, err := rand.Read(timeline[:]); err != nil {
		return out, fmt.Errorf("generate a timeline: %w", err)
	}
	in.Timeline, in.UID = storage.Timeline(binary.LittleEndian.Uint64(timeline[:])|1), newUID
	in.Now = s.topics.Now()
	if want.As != "" {
		in.Name = want.As
	}
	if in.Groups, err = readGroups(ctx, b, m, &out); err != nil {
		return out, err
	}
	m.Transactions |= findRoles(in)
	if out.Plan, err = Plan(in); err != nil {
		out.Why = err.Error()
		return out, nil
	}
	if out.Deleted {
		err = out.finishDeleted(in)
		return out, err
	}
	if want.history == nil {
		return out, nil
	}
	// A copy has lost nothing while this cluster still has the original.
	_, err = s.topics.CachedActiveTopic(m.UID)
	hasOriginal := want.history.isCopy && !errors.Is(err, storage.ErrTopicNotFound)
	err = want.history.compareTopic(ctx, in, &out, want, hasOriginal)
	return out, err
}

// readGroups reads a topic's consumer group backup. An unreadable backup only adds a note.
func readGroups(
	ctx context.Context, b objectstore.Bucket, m *manifest.Topic, r *Restorable,
) ([]manifest.GroupPosition, error) {
	g, note, err := manifest.NewestGroups(ctx, b, m.Cluster, m.UID)
	switch {
	case err == nil:
		r.addNote(note)
		r.hasGroupBackup = true
		return g.Groups, nil
	case errors.Is(err, objectstore.ErrNotFound):
		return nil, nil
	case errors.Is(err, storage.ErrCorrupt), errors.Is(err, storage.ErrNewerFormat):
		r.addNote("its consumer groups cannot be restored: " + err.Error())
		return nil, nil
	}
	return nil, err
}

// addNote appends a warning to r.Note.
func (r *Restorable) addNote(note string) {
	if r.Note != "" && note != "" {
		r.Note += "; "
	}
	r.Note += note
}

// importTopic writes a topic and its consumer groups to the metadata. Rejected groups are removed
// from the plan and noted.
func (s *Service) importTopic(
	ctx context.Context, t *metadata.Topic, ranges []*metadata.Range, r *Restorable, sources []storage.TopicUID,
) error {
	groups := make([]metadata.GroupChange, len(r.Plan.Groups))
	for i, g := range r.Plan.Groups {
		groups[i] = metadata.GroupChange{TopicName: t.Name, Topic: t.UID, Group: g.Name, Change: restoreGroup(g)}
	}
	refused, first := map[string]bool{}, error(nil)
	_, err := s.deps.ControlPlane.ImportTopic(ctx, t, ranges, groups, func(name string, why error) {
		refused[name] = true
		if first == nil {
			first = fmt.Errorf("the first, %.250q: %w", name, why)
		}
	}, sources...)
	if err != nil || first == nil {
		return err
	}
	r.Plan.Groups = slices.DeleteFunc(r.Plan.Groups, func(g manifest.GroupPosition) bool { return refused[g.Name] })
	r.addNote(fmt.Sprintf("%d of its consumer groups were not restored; %v", len(refused), first))
	return nil
}

// listOwnSources returns this cluster's topics whose manifest or objects a restore reads from a
// claimed bucket. A purge deletes nothing from other buckets, such as a backup.
func (s *Service) listOwnSources(url string, ref manifest.Ref, ranges []*metadata.Range) (uids []storage.TopicUID) {
	type source struct {
		bucket string
		topic  storage.TopicUID
	}
	sources := map[source]bool{}
	if ref.Cluster == s.buckets.Cluster { // after an early purge, the ranges have only holes
		sources[source{url, ref.Topic}] = true
	}
	for _, r := range ranges {
		for _, seg := range r.Sealed {
			if at := seg.Location(); at != nil && at.Origin != nil && at.Origin.Cluster == s.buckets.Cluster {
				sources[source{at.Bucket, at.Origin.Topic}] = true
			}
		}
	}
	for from := range sources {
		at := s.topics.Location(from.bucket).URL
		if slices.ContainsFunc(s.buckets.Claimed(), func(own string) bool { return bucketurl.SameLocation(own, at) }) {
			uids = append(uids, from.topic)
		}
	}
	return uids
}

func restoreGroup(g manifest.GroupPosition) group.Change {
	return group.Change{
		Kind: group.Restore, Start: g.Frontier.Positions, Offsets: g.Offsets, Generation: g.Generation,
		Time: g.Committed,
	}
}

// errRefused marks a bucket that the caller may not use.
var errRefused = errors.New("refused")

// secondaryOpener returns a function that opens other buckets named in a manifest. Anyone with
// write access to the source can forge a manifest, so each bucket must be allowed for the caller or
// already used by this cluster.
func (s *Service) secondaryOpener(want Options) func(context.Context, string) (objectstore.Bucket, string, error) {
	return func(ctx context.Context, named string) (objectstore.Bucket, string, error) {
		// A manifest keeps the URL that a bucket had before this cluster moved it.
		named = s.topics.Location(named).URL
		url, err := bucketurl.ReadOnly(named) // it belongs to the other cluster
		if err != nil {
			return nil, url, err
		}
		if want.Allow != nil && !s.usesBucket(named) {
			if err := want.Allow(named); err != nil {
				return nil, url, fmt.Errorf("%w: %w", errRefused, err)
			}
		}
		if want.OnOpen != nil {
			if err := want.OnOpen(ctx, url); err != nil {
				return nil, url, err
			}
		}
		b, err := s.buckets.Get(ctx, url)
		return buckets.FailFast{Bucket: b}, url, err
	}
}

// usesBucket reports whether this cluster writes to a bucket, or has written to it.
func (s *Service) usesBucket(url string) bool {
	return slices.ContainsFunc(s.buckets.Claimed(), func(own string) bool {
		reading, err := bucketurl.ReadOnly(own)
		return s.topics.Location(own) == s.topics.Location(url) || (err == nil && reading == url)
	})
}

// Topic restores one topic. With want.As, it gets a new name and UID, and its objects are copied
// before Topic returns. A topic of this same cluster also gets a new UID, so that it cannot
// overwrite the objects it reads. A repeated call succeeds only if it has schemas to add. Errors:
// storage.ErrTopicExists, ErrConflict, ErrInvalid (not restorable), ErrUnavailable.
func (s *Service) Topic(
	ctx context.Context, url string, cluster storage.ClusterID, uid storage.TopicUID, want Options,
) (Restorable, error) {
	if _, err := s.deps.ControlPlane.ReadState(ctx); err != nil { // policies and the pause flag decide below
		return Restorable{}, err
	}
	newUID := uid
	if want.As != "" || cluster == s.buckets.Cluster {
		if _, err := rand.Read(newUID[:]); err != nil {
			return Restorable{}, fmt.Errorf("generate a uid: %w", err)
		}
	}
	if want.As != "" && s.topics.Paused() {
		return Restorable{}, fmt.Errorf("restore topic %s as %s: %w", uid, want.As, errPaused)
	}
	want.Topic = "" // uid selects the topic
	ref := manifest.Ref{Cluster: cluster, Topic: uid}
	var err error
	if want.history, err = s.readHistory(ctx, url, cluster, want); err != nil {
		return Restorable{}, err
	}
	// Planning writes nothing, so it is repeated if an interrupted restore has already chosen a
	// UID.
	r, err := s.planNewest(ctx, url, ref, newUID, want, want.As != "")
	if err == nil && r.Plan != nil && newUID != uid {
		if earlier, ok := s.findInterruptedImport(ctx, r.Plan.State, uid); ok {
			r, err = s.planNewest(ctx, url, ref, earlier, want, want.As != "")
		}
	}
	if err == nil && r.Plan != nil {
		err = s.completeSchemas(ctx, url, uid, want.As, &r)
	}
	if err != nil || r.AlreadyRestored {
		return r, err
	}
	if r.unreachable {
		return r, fmt.Errorf("%s: %w", r.Why, storage.ErrUnavailable)
	}
	if r.Plan == nil {
		return r, fmt.Errorf("%s: %w", r.Why, storage.ErrInvalid)
	}
	if why := s.topics.ClockFault(); why != "" { // retention starts at the restore time
		return r, fmt.Errorf("cannot restore while this broker's clock is untrusted, "+
			"because retention starts at the restore time: %s: %w", why, storage.ErrUnavailable)
	}
	if want.As == "" {
		if err := s.checkRestorable(ctx, r.Name, uid, newUID != uid); err != nil {
			return r, err
		}
	}
	conflicts, err := s.findSchemaConflicts(ctx, url, cluster, want)
	if err != nil {
		return r, err
	}
	if why := conflicts.explain(&r); why != "" {
		return r, fmt.Errorf("%s: %w", why, storage.ErrConflict)
	}
	if err := s.restoreDependencies(ctx, url, cluster, want, &r); err != nil {
		return r, err
	}
	r.noteSubjects(s.topics.CachedState(), want.As)
	t, ranges := toMetadata(r.Plan)
	t.RestoreTime = s.topics.Now()
	if want.As != "" || !want.WithoutAdoption {
		markForAdoption(t, ranges)
	}
	if err := s.checkNotErasing(ctx, uid, t); err != nil {
		return r, err
	}
	// The import takes several commands, and only the last makes the topic visible. After a crash,
	// a repeated call replaces the unfinished import.
	err = s.takeName(ctx, t, uid, func() error {
		return s.importTopic(ctx, t, ranges, &r, s.listOwnSources(url, ref, ranges))
	})
	if err != nil {
		return r, err
	}
	s.log.InfoContext(ctx, "topic restored", "topic", t.Name, "uid", t.UID.String(), "from", url,
		"segments", r.Plan.Segments, "holes", len(r.Plan.Holes), "groups", len(r.Plan.Groups), "kept", r.Kept)
	// The topic now reads its source's objects in place. The source of a copy may still be live and
	// delete them, so a copy gets its own objects immediately.
	if want.As != "" {
		if err = s.Adopt(ctx, t.Name, nil); err != nil {
			err = fmt.Errorf("%s is readable but still depends on its source; finish with malachi restore adopt: %w",
				t.Name, err)
		}
	}
	return r, err
}

// restoreDependencies restores the schemas and the policy of a planned topic, and binds the topic
// to a policy. This precedes the import, because consumers and retention act on the topic as soon
// as it is visible, and it must keep what it kept in the source (INV-F2).
func (s *Service) restoreDependencies(
	ctx context.Context, url string, cluster storage.ClusterID, want Options, r *Restorable,
) error {
	var rawBytes rawBytes
	src, err := s.readPolicies(ctx, url, cluster)
	if errors.Is(err, storage.ErrCorrupt) {
		r.addNote("the source's policies are unreadable: " + err.Error())
		src, err = newSourcePolicies(&manifest.Cluster{}), nil
	} else if err == nil {
		rawBytes, err = s.compareRawBytes(ctx, url, cluster, src, want)
	}
	if err != nil {
		return err
	}
	if why := rawBytes.explain(r); why != "" {
		return fmt.Errorf("%s: %w", why, storage.ErrConflict)
	}
	if rawBytes.adopt != 0 {
		if err := s.deps.ControlPlane.AdoptRawBytesTime(ctx, rawBytes.adopt); err != nil {
			return err
		}
	}
	notices, err := s.restoreSchemas(ctx, url, cluster, false)
	if err != nil {
		return err
	}
	r.addNote(strings.Join(notices, "; "))
	if err := s.restorePolicyOf(ctx, src, r); err != nil {
		return err
	}
	return s.bindTopic(s.topics.CachedState(), src, url, r)
}

// findInterruptedImport returns the UID that an unfinished restore gave to the copy of a source
// topic. Importing under it replaces that restore, which would otherwise stay in the metadata.
func (s *Service) findInterruptedImport(
	ctx context.Context, planned *manifest.Topic, source storage.TopicUID,
) (_ storage.TopicUID, ok bool) {
	local, _ := s.readTarget(ctx) // the restore does not depend on it
	for _, t := range local.topics {
		if t.State == metadata.TopicImporting && t.Name == planned.Name && t.CreateTime == planned.CreateTime &&
			t.UID != source {
			return t.UID, true
		}
	}
	return storage.TopicUID{}, false
}

// checkRestorable rejects a topic that was deleted in this cluster (storage.ErrConflict) or, if own
// is set, that still exists (storage.ErrTopicExists).
func (s *Service) checkRestorable(ctx context.Context, name string, uid storage.TopicUID, own bool) error {
	if own {
		_, err := s.deps.ControlPlane.ReadTopic(ctx, name)
		if err == nil {
			return fmt.Errorf("restore topic %s: %w", name, storage.ErrTopicExists)
		}
		if !errors.Is(err, storage.ErrTopicNotFound) {
			return err
		}
	}
	if why, _ := s.topics.ObsoleteReason(metadata.Name{
		Segment: storage.SegmentID{Range: storage.RangeID{Topic: uid}}, OfTopic: true,
	}); why != "" || s.topics.Draining(uid) != nil {
		return fmt.Errorf("restore topic %s: it was deleted in this cluster and can only be restored as a new topic: "+
			"add --topic %[1]s --as %[1]s, or a new name: %[2]w", name, storage.ErrConflict)
	}
	return nil
}

// CloseSource closes a restore's source bucket; see buckets.Buckets.CloseSource.
func (s *Service) CloseSource(ctx context.Context, url string) error {
	return s.buckets.CloseSource(ctx, url)
}

// toMetadata converts a plan to metadata types.
func toMetadata(p *Topic) (*metadata.Topic, []*metadata.Range) {
	m := p.State
	t := &metadata.Topic{
		UID:           m.UID,
		Name:          m.Name,
		CreateTime:    m.CreateTime,
		Settings:      m.Settings,
		InitialRanges: m.InitialRanges,
		Compaction:    m.Compaction,
		Partitions:    m.Partitions,
	}
	if c := &t.Compaction; c.Attempt > 0 {
		c.Attempt += min(passLeap, math.MaxUint32-c.Attempt)
	}
	var ranges []*metadata.Range
	for i := range m.Ranges {
		r := &m.Ranges[i]
		out := &metadata.Range{
			ID:           r.ID,
			Slice:        r.Slice,
			State:        metadata.RangeActive,
			Start:        r.Start,
			Trimmed:      r.Trimmed,
			ExpiredUntil: r.ExpiredUntil,
			SealedEnd:    r.SealedEnd,
			NextSegment:  r.NextSegment,
			Restored:     r.Restored,
			Compaction:   r.Compaction,
			Partition:    r.Partition,
		}
		if r.State.HasFinalEnd() {
			out.State = metadata.RangeSealed
		}
		for _, pa := range r.Parents {
			out.Parents = append(out.Parents, metadata.Parent(pa))
		}
		for k := range r.Segments {
			out.Sealed = append(out.Sealed, restoredSegment(r, &r.Segments[k]))
		}
		ranges = append(ranges, out)
	}
	return t, ranges
}

func restoredSegment(r *manifest.Range, s *manifest.Segment) *metadata.Segment {
	if s.Folded != nil {
		return foldedEntry(r.ID, s)
	}
	out, more := metadata.Segment{
		ID:                storage.SegmentID{Range: r.ID, Seq: s.Seq},
		State:             metadata.SegmentSealed,
		Base:              s.Base,
		Quorum:            1,
		ReplicationFactor: 1,
		End:               s.End,
		DataBytes:         s.Bytes,
		Digest:            s.Digest,
		SealTime:          s.SealTime,
		SealReason:        metadata.SealSize,
	}, metadata.Details{Compacted: s.Compacted, Unused: s.Unused}
	if l := s.Loss; l != nil {
		more.Loss = &metadata.Loss{From: l.From, DataBytes: l.Bytes, Digest: l.Digest, Time: l.Time}
		if l.CountUnknown {
			out.SealReason = metadata.SealOperator
		}
	}
	if o := s.Object; o != nil {
		out.Object = &metadata.Object{Attempt: o.Attempt, Bytes: o.Bytes, Time: o.Time,
			Location: &metadata.Location{
				Bucket: o.Bucket, Origin: &metadata.Origin{Cluster: o.Origin.Cluster, Topic: o.Origin.Topic},
			}}
	}
	return out.With(more)
}

// checkNotErasing refuses to copy a topic of this cluster from a manifest that precedes one of its
// erasures, because that deletes objects without a grace period.
func (s *Service) checkNotErasing(ctx context.Context, uid storage.TopicUID, planned *metadata.Topic) error {
	source := s.topics.Active(uid)
	if source == nil {
		return nil
	}
	source, err := s.deps.ControlPlane.ReadTopic(ctx, source.Name)
	if errors.Is(err, storage.ErrTopicNotFound) || (err == nil && source.UID != uid) {
		return nil
	}
	if err != nil {
		return err
	}
	all := source.Compaction.Erasures
	if len(all) > 0 && !slices.ContainsFunc(planned.Compaction.Erasures, func(e compaction.Erasure) bool {
		return e.Rewritten && e.ID == all[len(all)-1].ID
	}) {
		return fmt.Errorf("the manifest of topic %s precedes an erasure: restore from the topic's current bucket "+
			"once the erasure is complete: %w", source.Name, storage.ErrConflict)
	}
	return nil
}
