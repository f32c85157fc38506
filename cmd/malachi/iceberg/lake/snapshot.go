package lake

import (
	"bytes"
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"
)

const (
	// A commit merges the manifests below smallManifestBytes once there are maxSmallManifests.
	smallManifestBytes = 256 << 10
	maxSmallManifests  = 16
)

// snapshotWriter collects the manifests of a new snapshot.
type snapshotWriter struct {
	attempt *Attempt
	id      int64
	files   *libraryIO
	// manifests has those that stay, and those that were written.
	manifests []iceberg.ManifestFile
	// carried has the entries of small manifests, which go into the manifest of the added files.
	carried []iceberg.ManifestEntry
	removed []iceberg.DataFile
}

// writeSnapshot stores the manifests and their list.
func (a *Attempt) writeSnapshot(ctx context.Context) (*table.Snapshot, error) {
	w := &snapshotWriter{
		attempt: a, id: 1 + rand.Int64N(math.MaxInt64), files: &libraryIO{ctx: ctx, place: a.base.place},
	}
	s := &table.Snapshot{SnapshotID: w.id, SequenceNumber: a.sequence, SchemaID: &a.schema.ID}
	parent := a.base.CurrentSnapshot()
	if parent != nil {
		s.ParentSnapshotID = &parent.SnapshotID
		if err := w.inherit(ctx, parent); err != nil {
			return nil, w.files.explain(err)
		}
	}
	if len(w.removed) != len(a.removed) {
		return nil, errors.New("the table lists a file twice, or lacks one that it listed")
	}
	spec := a.base.DefaultPartitionSpec()
	if err := w.writeManifest(ctx, iceberg.ManifestContentData, spec, w.carried, a.added); err != nil {
		return nil, err
	}
	var list bytes.Buffer
	err := iceberg.WriteManifestList(formatVersion, &list, w.id, s.ParentSnapshotID, &a.sequence, 0, w.manifests)
	if err != nil {
		return nil, err
	}
	key := a.metadataPrefix + "snap-" + strconv.FormatInt(w.id, 10) + ".avro"
	s.ManifestList, s.Summary = a.base.place.locate(key), w.summarize(parent)
	s.TimestampMs = max(time.Now().UnixMilli(), a.base.LastUpdatedMillis()) // catalogs refuse a step back
	return s, a.base.place.write(ctx, key, list.Bytes())
}

// inherit takes over the parent's manifests. It rewrites those that list a removed file, and those
// in which another engine describes a file that it has removed.
func (w *snapshotWriter) inherit(ctx context.Context, parent *table.Snapshot) error {
	a := w.attempt
	inherited, err := parent.Manifests(w.files)
	if err != nil {
		return err
	}
	isSmall := func(m iceberg.ManifestFile) bool {
		return m.Length() < smallManifestBytes && int(m.PartitionSpecID()) == a.base.DefaultPartitionSpec()
	}
	small := 0
	for _, m := range inherited {
		if isSmall(m) {
			small++
		}
	}
	merges := small >= maxSmallManifests || len(a.removed) > 0
	for _, m := range inherited {
		isMerged := merges && isSmall(m) && m.ManifestContent() == iceberg.ManifestContentData
		// The bounds of a deleted entry can be all that is left of an erased row (INV-I2).
		isOutdated := a.table.hasForeignDeletions(m)
		if !isMerged && !isOutdated && len(a.removed) == 0 {
			w.manifests = append(w.manifests, m)
			continue
		}
		entries, hasRemoved, err := w.readEntries(m)
		switch {
		case err != nil:
		case isMerged:
			w.carried = append(w.carried, entries...)
		case hasRemoved || isOutdated:
			err = w.writeManifest(ctx, m.ManifestContent(), int(m.PartitionSpecID()), entries, nil)
		default:
			w.manifests = append(w.manifests, m)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// readEntries returns the entries of a manifest that were not deleted before.
func (w *snapshotWriter) readEntries(m iceberg.ManifestFile) (all []iceberg.ManifestEntry, hasRemoved bool, _ error) {
	for entry, err := range m.Entries(w.files, true) {
		if err != nil {
			return nil, false, err
		}
		if f := entry.DataFile(); w.attempt.removed[f.FilePath()] {
			hasRemoved, w.removed = true, append(w.removed, f)
			// The entry would outlast the file, and carryEntry removes only a data file's bounds.
			if f.ContentType() != iceberg.EntryContentData || int(f.SpecID()) != w.attempt.base.DefaultPartitionSpec() {
				continue
			}
		}
		all = append(all, entry)
	}
	return all, hasRemoved, nil
}

func (w *snapshotWriter) writeManifest(
	ctx context.Context, content iceberg.ManifestContent, specID int, inherited []iceberg.ManifestEntry,
	added []iceberg.DataFile,
) error {
	a, spec := w.attempt, w.attempt.base.PartitionSpecByID(specID)
	if len(inherited)+len(added) == 0 {
		return nil
	}
	if spec == nil {
		return table.ErrPartitionSpecNotFound
	}
	var file bytes.Buffer
	out, err := iceberg.NewManifestWriter(formatVersion, &file, *spec, a.schema, w.id,
		iceberg.WithManifestWriterContent(content))
	if err != nil {
		return err
	}
	for _, entry := range inherited {
		if err := w.carryEntry(out, entry); err != nil {
			return err
		}
	}
	for _, f := range added {
		if err := out.Add(iceberg.NewManifestEntry(iceberg.EntryStatusADDED, &w.id, nil, nil, f)); err != nil {
			return err
		}
	}
	if err := out.Close(); err != nil {
		return err
	}
	key := a.metadataPrefix + "manifest-" + strconv.Itoa(len(w.manifests)) + ".avro"
	m, err := out.ToManifestFile(a.base.place.locate(key), int64(file.Len()))
	if err != nil {
		return err
	}
	w.manifests = append(w.manifests, m)
	return a.base.place.write(ctx, key, file.Bytes())
}

func (w *snapshotWriter) carryEntry(out *iceberg.ManifestWriter, entry iceberg.ManifestEntry) error {
	f := entry.DataFile()
	if !w.attempt.removed[f.FilePath()] {
		return out.Existing(entry)
	}
	// The entry outlasts the file, so it must lose any bounds that another engine has given it.
	f, err := w.attempt.describeFile(f, f.FilePath())
	if err != nil {
		return err
	}
	return out.Delete(iceberg.NewManifestEntry(
		iceberg.EntryStatusDELETED, &w.id, new(entry.SequenceNum()), entry.FileSequenceNum(), f))
}

// summarize returns the standard summary, from which engines estimate the size of a table.
func (w *snapshotWriter) summarize(parent *table.Snapshot) *table.Summary {
	var previous iceberg.Properties
	if parent != nil && parent.Summary != nil {
		previous = parent.Summary.Properties
	}
	out := iceberg.Properties{"engine-name": "malachi-iceberg"}
	count := func(added, removed, total string, measure func(iceberg.DataFile) int64) {
		var more, less int64
		for _, f := range w.attempt.added {
			more += measure(f)
		}
		for _, f := range w.removed {
			less += measure(f)
		}
		if added != "" {
			out[added] = strconv.FormatInt(more, 10)
		}
		if less > 0 {
			out[removed] = strconv.FormatInt(less, 10)
		}
		if before := previous.GetInt64(total, -1); parent == nil || before >= 0 {
			out[total] = strconv.FormatInt(max(before, 0)+more-less, 10)
		}
	}
	const (
		data      = iceberg.EntryContentData
		positions = iceberg.EntryContentPosDeletes
		values    = iceberg.EntryContentEqDeletes
	)
	one, rows := func(iceberg.DataFile) int64 { return 1 }, iceberg.DataFile.Count
	count("added-data-files", "deleted-data-files", "total-data-files", measureOnly(one, data))
	count("added-records", "deleted-records", "total-records", measureOnly(rows, data))
	count("added-files-size", "removed-files-size", "total-files-size", iceberg.DataFile.FileSizeBytes)
	count("", "removed-delete-files", "total-delete-files", measureOnly(one, positions, values))
	count("", "removed-position-deletes", "total-position-deletes", measureOnly(rows, positions))
	count("", "removed-equality-deletes", "total-equality-deletes", measureOnly(rows, values))
	return &table.Summary{Operation: w.attempt.operation, Properties: out}
}

// measureOnly returns a measure that is 0 for files with any other content.
func measureOnly(
	measure func(iceberg.DataFile) int64, contents ...iceberg.ManifestEntryContent,
) func(iceberg.DataFile) int64 {
	return func(f iceberg.DataFile) int64 {
		if !slices.Contains(contents, f.ContentType()) {
			return 0
		}
		return measure(f)
	}
}
