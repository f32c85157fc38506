package restore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// sourceSchemas is the schema registry that a cluster has backed up to a bucket.
type sourceSchemas struct {
	url      string
	cluster  storage.ClusterID
	versions []uint64
	table    *registry.Table
	notes    []string
}

// readSchemas keeps its last result, because the restore of each topic asks.
func (s *Service) readSchemas(ctx context.Context, url string, cluster storage.ClusterID) (*sourceSchemas, error) {
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return nil, err
	}
	backups, src := manifest.Schemas{Bucket: b, Cluster: cluster}, &sourceSchemas{url: url, cluster: cluster}
	if src.versions, err = backups.List(ctx); err != nil {
		return nil, err
	}
	last := s.schemas.Load()
	if last != nil && last.url == url && last.cluster == cluster && slices.Equal(last.versions, src.versions) {
		return last, nil
	}
	all, notes, err := backups.ReadAll(ctx, src.versions)
	if err != nil {
		return nil, err
	}
	table, merged := registry.Combine(all...)
	src.table, src.notes = table, append(notes, describeLeftOut(merged)...)
	s.schemas.Store(src)
	return src, nil
}

// restoreSchemas adds the source's schemas and subjects that this cluster lacks, unless it is a
// preview. It returns notices. Any record can name any schema, so a single topic needs them all.
func (s *Service) restoreSchemas(
	ctx context.Context, url string, cluster storage.ClusterID, isPreview bool,
) (notices []string, _ error) {
	src, err := s.readSchemas(ctx, url, cluster)
	if err != nil {
		return nil, err
	} else if src.table.Version() == 0 {
		return src.notes, nil
	}
	var merged registry.Merged
	err = s.deps.ControlPlane.ChangeSchemas(ctx, func(local *registry.Table) (next *registry.Table, err error) {
		next, merged, err = local.Merge(src.table)
		if isPreview {
			return local, err
		}
		return next, err
	})
	notices = slices.Concat(src.notes, describeLeftOut(merged))
	switch {
	case errors.Is(err, storage.ErrTooLarge):
		return append(
			notices,
			"the source's schemas are left out, and a later restore adds them: "+storage.Text(err),
		), nil
	case isPreview && merged.Subjects+merged.Schemas > 0:
		notices = append(notices, fmt.Sprintf("the restore adds to the schema registry: subjects: %d, schemas: %d",
			merged.Subjects, merged.Schemas))
	}
	if len(merged.Kept) > 0 {
		notices = append(notices, "these subjects keep the versions that they have here, and get the source's "+
			"other schemas as soft-deleted versions: "+listSome(merged.Kept))
	}
	return notices, err
}

// lacksSchemas reports whether restoreSchemas has anything to add, even if it cannot do so now.
func (s *Service) lacksSchemas(ctx context.Context, url string, cluster storage.ClusterID) (lacks bool, _ error) {
	src, err := s.readSchemas(ctx, url, cluster)
	if err != nil || src.table.Version() == 0 {
		return false, err
	}
	err = s.deps.ControlPlane.ChangeSchemas(ctx, func(local *registry.Table) (*registry.Table, error) {
		next, _, err := local.Merge(src.table)
		lacks = next != local
		return local, err
	})
	if errors.Is(err, storage.ErrTooLarge) {
		return true, nil
	}
	return lacks, err
}

// completeSchemas adds the missing schemas if an earlier restore has brought the topic here, and
// then sets r.AlreadyRestored. uid is that of the source.
func (s *Service) completeSchemas(
	ctx context.Context,
	url string,
	uid storage.TopicUID,
	as string,
	r *Restorable,
) error {
	planned := *r.Plan.State
	planned.UID = uid
	t, err := s.deps.ControlPlane.ReadTopic(ctx, planned.Name)
	if errors.Is(err, storage.ErrTopicNotFound) || (err == nil && !s.isRestoreOf(t, &planned, as != "")) {
		return nil
	} else if err != nil {
		return err
	}
	if lacks, err := s.lacksSchemas(ctx, url, planned.Cluster); err != nil || !lacks {
		return err
	}
	notices, err := s.restoreSchemas(ctx, url, planned.Cluster, false)
	r.addNote(strings.Join(notices, "; "))
	r.AlreadyRestored, r.Kept = true, describeKeptAndHeld(s.topics.CachedState(), t, r.Plan.Bytes, s.topics.Now())
	if err == nil && as != "" {
		err = s.Adopt(ctx, as, nil) // the earlier restore may have been interrupted
	}
	return err
}

// noteSubjects adds a notice if a bound topic validates, and gets the new name as.
func (r *Restorable) noteSubjects(st *root.State, as string) {
	p, _ := st.PolicyOf(&metadata.Topic{Settings: r.Plan.State.Settings})
	var subjects []string
	if p.ValidateKeys {
		subjects = append(subjects, as+"-key")
	}
	if p.ValidateValues {
		subjects = append(subjects, as+"-value")
	}
	if as == "" || as == r.Name || len(subjects) == 0 {
		return
	}
	if r.Notice != "" {
		r.Notice += "; "
	}
	r.Notice += "it validates records, and subjects keep their names, so writes need a schema in " +
		strings.Join(subjects, " and ") + ": see `malachi schema register`"
}

func describeLeftOut(m registry.Merged) (notices []string) {
	if len(m.Conflicts) > 0 {
		notices = append(notices, "these schema IDs name other schemas here, so the source's records that use them "+
			"can decode into wrong values; restore those into another cluster: "+listSome(m.Conflicts))
	}
	if len(m.Retired) > 0 {
		notices = append(notices, "these schemas were permanently deleted here, so their records do not decode "+
			"until they are registered again: "+listSome(m.Retired))
	}
	if m.Unmerged > 0 {
		notices = append(notices, "the registry has no room for the schemas that only its older backups have")
	}
	return notices
}

func listSome[T string | schema.ID | int32](all []T) string {
	const limit = 20
	if len(all) > limit {
		return fmt.Sprintf("%v and %d more", all[:limit], len(all)-limit)
	}
	return fmt.Sprint(all)
}

func (s *Survey) readSchemas(ctx context.Context, b objectstore.Bucket) error {
	backups := manifest.Schemas{Bucket: b, Cluster: s.survivor.Root.Cluster}
	versions, err := backups.List(ctx)
	if err != nil {
		return err
	}
	all, notes, err := backups.ReadAll(ctx, versions)
	s.schemas, s.notes = append(s.schemas, all...), append(s.notes, notes...)
	return err
}

// mergeSchemas gives the registry's shard the newest state of the registry, under a version that
// the lost brokers have not used.
func (m *merger) mergeSchemas(v *metadata.View, b *metadata.Rebuild) error {
	own := v.Schemas()
	if !v.Owns(metadata.SchemasName) || (own.Version() == 0 && len(m.schemas) == 0) {
		return nil
	}
	table, merged := registry.Combine(append([]*registry.Table{own}, m.schemas...)...)
	m.out.Notes = append(m.out.Notes, describeLeftOut(merged)...)
	if table.Version() > own.Version() {
		m.notef("the schema registry returns to the state of its newest backup")
	}
	table, err := table.ApplyEdit(table.PlanEdit(table, m.Now))
	if err == nil {
		b.SetSchemas(table)
	}
	return err
}
