package restore

import (
	"context"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/avro"
	"github.com/malachilog/malachi/internal/schema/formats"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
)

// rawBytes says how a restore keeps the meaning of values whose Avro schema is only bytes. Each
// cluster reads them by its own root.State.RawBytesTime. The zero value means that nothing changes.
type rawBytes struct {
	// adopt is the time that this cluster must take from the source first, or 0.
	adopt storage.Time
	// The two clusters can disagree on the records that were appended from this time.
	disagreeFrom storage.Time
	// schemas is the registry of the source, or nil if the clusters agree.
	schemas *registry.Table
}

func (s *Service) compareRawBytes(
	ctx context.Context, url string, cluster storage.ClusterID, src sourcePolicies, want Options,
) (rawBytes, error) {
	if cluster == s.buckets.Cluster {
		return rawBytes{}, nil
	}
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return rawBytes{}, err
	}
	here, there := st.RawBytesTime(), src.state.RawBytesTime()
	if here == there {
		return rawBytes{}, nil
	}
	if here == 0 {
		// Another time would change how the records of this cluster are read.
		hasRecords, err := s.hasRecords(ctx)
		if err != nil || !hasRecords {
			return rawBytes{adopt: min(there, s.topics.Now())}, err
		}
	}
	if want.IgnoreSchemaConflicts {
		return rawBytes{}, nil
	}
	schemas, err := s.readSchemas(ctx, url, cluster)
	if err != nil {
		return rawBytes{}, err
	}
	return rawBytes{disagreeFrom: min(here, there), schemas: schemas.table}, nil
}

// hasRecords reports whether any topic of this cluster has been used.
func (s *Service) hasRecords(ctx context.Context) (bool, error) {
	local, err := s.readTarget(ctx)
	if err != nil {
		return false, err
	}
	for _, t := range local.topics {
		if isUnused, err := s.isUnused(ctx, t); err != nil || !isUnused {
			return true, err
		}
	}
	return false, nil
}

// explain returns why a topic of the source must not be restored, or "". Its records can name
// the schemas of any subject.
func (b rawBytes) explain(r *Restorable) string {
	isDisputed := func(seg manifest.Segment) bool { return seg.SealTime >= b.disagreeFrom }
	hasDisputed := func(r manifest.Range) bool { return slices.ContainsFunc(r.Segments, isDisputed) }
	if b.schemas == nil || !slices.ContainsFunc(r.Plan.State.Ranges, hasDisputed) {
		return ""
	}
	for subject := range b.schemas.Subjects() {
		if slices.ContainsFunc(subject.Versions, b.isOnlyBytes) {
			return "its records can decode into wrong values, because the subject " + subject.Name + " is only " +
				"Avro's bytes, which this cluster and the source have stored differently; restore it into a new " +
				"cluster, or pass --ignore-schemas"
		}
	}
	return ""
}

// isOnlyBytes is false for a schema that cannot be read, because it decodes nothing.
func (b rawBytes) isOnlyBytes(v registry.Version) bool {
	entry, err := b.schemas.FindEntry(schema.Name{ID: v.ID})
	if err != nil || entry.Type != schema.Avro {
		return false
	}
	source, err := b.schemas.ReadSource(entry)
	if err != nil {
		return false
	}
	compiled, err := formats.Compile(source)
	return err == nil && avro.IsBytes(compiled)
}
