package lake

// Other engines copy parts of rows into bounds, statistics and delete files. A bound can be cut off
// and a statistic hashed, so no digest tells whose they are. An erasure removes all that can be of
// an erased row (INV-I2).

import (
	"bytes"
	"context"
	"errors"
	"path"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/tiering/objectstore"
)

// isOwnFile reports whether a writer of this table has created the file at a location.
func (t *Table) isOwnFile(location string) bool {
	key, _ := t.current.place.findKey(location)
	_, isOwn := t.findDirectories().FindAttempt(key)
	return isOwn
}

// hasForeignDeletions reports whether another engine has written a manifest that describes removed
// files. Their rows can no longer be examined. No commit inherits such a manifest as it is.
func (t *Table) hasForeignDeletions(m iceberg.ManifestFile) bool {
	return m.DeletedDataFiles() != 0 && !t.isOwnFile(m.FilePath())
}

// isHarmlessField reports whether a field is one of boundedColumns, or locates a deleted row.
func (t *Table) isHarmlessField(id int) bool {
	_, isPosition := iceberg.PositionalDeleteSchema.FindFieldByID(id)
	name, _ := t.current.CurrentSchema().FindColumnName(id)
	return isPosition || slices.Contains(boundedColumns[:], name)
}

// entryHasData reports whether a file's entry in a manifest can have a key or a value: as a bound,
// or as the value of an earlier partitioning.
func (t *Table) entryHasData(f iceberg.DataFile) bool {
	for _, bounds := range []map[int][]byte{f.LowerBoundValues(), f.UpperBoundValues()} {
		for id := range bounds {
			if !t.isHarmlessField(id) {
				return true
			}
		}
	}
	return int(f.SpecID()) != t.current.DefaultPartitionSpec() && len(f.Partition()) > 0
}

// deleteFileHasData is false only for a delete file that has nothing but the positions of rows.
func (t *Table) deleteFileHasData(ctx context.Context, f iceberg.DataFile) (bool, error) {
	if f.ContentType() != iceberg.EntryContentPosDeletes || f.FileFormat() != iceberg.ParquetFile {
		return true, nil
	}
	files := &libraryIO{ctx: ctx, place: t.current.place}
	opened, err := files.Open(f.FilePath())
	if err != nil {
		return false, files.explain(err)
	}
	reader, err := file.NewParquetReader(opened)
	if err != nil {
		return false, files.explain(err)
	}
	return reader.MetaData().Schema.NumColumns() > iceberg.PositionalDeleteSchema.NumFields(), reader.Close()
}

// listStatistics returns the locations of all statistics files, and the updates that remove them.
func (t *Table) listStatistics() (locations []string, removals []table.Update) {
	for f := range t.current.Statistics() {
		locations = append(locations, f.StatisticsPath)
		removals = append(removals, table.NewRemoveStatisticsUpdate(f.SnapshotID))
	}
	for f := range t.current.PartitionStatistics() {
		locations = append(locations, f.StatisticsPath)
		removals = append(removals, table.NewRemovePartitionStatisticsUpdate(f.SnapshotID))
	}
	return locations, removals
}

// removeStatistics removes all statistics from the table, and deletes their files. An engine can
// add to earlier statistics, so even those of a snapshot without the erased rows can describe them.
// If a file is outside the table's location, it changes nothing, and returns that file.
func (t *Table) removeStatistics(ctx context.Context) (outside string, _ error) {
	locations, removals := t.listStatistics()
	if len(locations) == 0 {
		return "", nil
	}
	keys, outside := t.findKeys(locations)
	if outside != "" {
		return outside, nil
	}
	a := t.Begin()
	a.operation, a.updates = table.OpReplace, removals
	if _, err := a.writeJSON(ctx, garbageName, keys); err != nil {
		return "", err
	}
	if err := a.Commit(ctx); err != nil || t.isMaintainedByCatalog() {
		return "", err
	}
	return "", t.sweep(ctx)
}

// findKeys returns the keys of some files, or else the first file outside the table's location.
func (t *Table) findKeys(locations []string) (keys []string, outside string) {
	for _, location := range locations {
		key, isInside := t.current.place.findKey(location)
		if !isInside {
			return nil, location
		}
		keys = append(keys, key)
	}
	return keys, ""
}

// orphanHasData reports whether someone else's file, which no snapshot lists, can have a key or a
// value.
func (t *Table) orphanHasData(ctx context.Context, key string) (bool, error) {
	extension := path.Ext(key)
	if extension != ".avro" || !strings.HasPrefix(key, "metadata/") {
		return slices.Contains([]string{".parquet", ".orc", ".avro", ".stats", ".puffin"}, extension), nil
	}
	if strings.HasPrefix(path.Base(key), "snap-") { // a manifest list
		return false, nil
	}
	data, err := t.current.place.read(ctx, key)
	if errors.Is(err, objectstore.ErrNotFound) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	// Only its list says which kind of manifest this is.
	for _, content := range []iceberg.ManifestContent{iceberg.ManifestContentData, iceberg.ManifestContentDeletes} {
		m := iceberg.NewManifestFile(formatVersion, key, 0, int32(t.current.DefaultPartitionSpec()), 0).Content(content)
		if entries, err := iceberg.ReadManifest(m.Build(), bytes.NewReader(data), false); err == nil {
			return slices.ContainsFunc(entries, func(e iceberg.ManifestEntry) bool {
				return t.entryHasData(e.DataFile())
			}), nil
		}
	}
	return true, nil
}
