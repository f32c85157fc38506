package restore

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/storage"
)

// schemaConflicts has the IDs that name other schemas in this cluster, for every subject of a
// source. It is empty if there are no such IDs.
type schemaConflicts map[string][]schema.ID

func (s *Service) findSchemaConflicts(
	ctx context.Context, url string, cluster storage.ClusterID, want Options,
) (schemaConflicts, error) {
	out := schemaConflicts{}
	local := registry.NewTable()
	err := s.deps.ControlPlane.ChangeSchemas(ctx, func(current *registry.Table) (*registry.Table, error) {
		local = current
		return current, nil
	})
	if err != nil && !errors.Is(err, storage.ErrTooLarge) {
		return out, err
	}
	if local.Version() == 0 || want.IgnoreSchemaConflicts {
		return out, nil
	}
	src, err := s.readSchemas(ctx, url, cluster)
	if err != nil {
		return out, err
	}
	_, merged, _ := local.Merge(src.table) // a lack of room does not change the conflicts
	if len(merged.Conflicts) == 0 {
		return out, nil
	}
	for subject := range src.table.Subjects() {
		var ids []schema.ID
		for _, v := range subject.Versions {
			if slices.Contains(merged.Conflicts, v.ID) {
				ids = append(ids, v.ID)
			}
		}
		out[subject.Name] = ids
	}
	return out, nil
}

// explain returns why a topic of the source must not be restored, or "". Only a scan could tell
// which schemas it uses. So only the subjects that are named after it count: other conflicts may
// not concern it, and restoreSchemas reports them.
func (c schemaConflicts) explain(r *Restorable) string {
	var ids []schema.ID
	for subject, conflicting := range c {
		// The rest is "key", "value" or the name of a record, which has no hyphen.
		rest, isNamed := strings.CutPrefix(subject, r.Name+"-")
		if isNamed && !strings.Contains(rest, "-") && r.Plan.Segments > 0 {
			ids = append(ids, conflicting...)
		}
	}
	if len(ids) == 0 {
		return ""
	}
	slices.Sort(ids)
	return "its records can decode into wrong values, because the schema IDs " + listSome(slices.Compact(ids)) +
		" name other schemas here; restore it into another cluster, or pass --ignore-schemas"
}
