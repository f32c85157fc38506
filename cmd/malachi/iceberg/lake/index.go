package lake

import (
	"context"
	"iter"
	"sync"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/internal/each"
)

// parallelReads is how many manifests are read at a time.
const parallelReads = 16

// index remembers which files the snapshots need. Manifests never change, so it cannot be stale.
type index struct {
	manifests map[int64][]iceberg.ManifestFile // by snapshot
	files     map[string][]string              // the locations of live files, by that of their manifest
}

// indexManifests reads the manifest lists that the index lacks.
func (t *Table) indexManifests(ctx context.Context, snapshots []table.Snapshot) error {
	if t.index.manifests == nil {
		t.index = index{map[int64][]iceberg.ManifestFile{}, map[string][]string{}}
	}
	var missing []table.Snapshot
	for _, s := range snapshots {
		if _, isKnown := t.index.manifests[s.SnapshotID]; !isKnown {
			missing = append(missing, s)
		}
	}
	var mu sync.Mutex
	return readEach(ctx, t.current.place, missing, func(files *libraryIO, s table.Snapshot) error {
		manifests, err := s.Manifests(files)
		if err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		t.index.manifests[s.SnapshotID] = manifests
		return nil
	})
}

// indexFiles reads all manifests that the index lacks.
func (t *Table) indexFiles(ctx context.Context) error {
	snapshots := t.current.Snapshots()
	if err := t.indexManifests(ctx, snapshots); err != nil {
		return err
	}
	var missing []iceberg.ManifestFile
	for m := range t.listManifests(snapshots) {
		if _, isKnown := t.index.files[m.FilePath()]; !isKnown {
			missing = append(missing, m)
		}
	}
	var mu sync.Mutex
	return readEach(ctx, t.current.place, missing, func(files *libraryIO, m iceberg.ManifestFile) error {
		var locations []string
		for entry, err := range m.Entries(files, true) {
			if err != nil {
				return err
			}
			locations = append(locations, entry.DataFile().FilePath())
		}
		mu.Lock()
		defer mu.Unlock()
		t.index.files[m.FilePath()] = locations
		return nil
	})
}

func readEach[T any](ctx context.Context, p Place, all []T, read func(*libraryIO, T) error) error {
	reads, ctx := each.WithContext(ctx)
	reads.SetLimit(parallelReads)
	files := &libraryIO{ctx: ctx, place: p}
	for _, one := range all {
		reads.Go(func() error { return read(files, one) })
	}
	return files.explain(reads.Wait())
}

// listManifests yields each manifest of some indexed snapshots once.
func (t *Table) listManifests(snapshots []table.Snapshot) iter.Seq[iceberg.ManifestFile] {
	return func(yield func(iceberg.ManifestFile) bool) {
		seen := map[string]bool{}
		for _, s := range snapshots {
			for _, m := range t.index.manifests[s.SnapshotID] {
				if !seen[m.FilePath()] && !yield(m) {
					return
				}
				seen[m.FilePath()] = true
			}
		}
	}
}

// listNeeded returns the keys of all files that some snapshots need, after indexFiles. It omits
// files outside the table's location, which are never deleted.
func (t *Table) listNeeded(snapshots []table.Snapshot) map[string]bool {
	keys, isListed := map[string]bool{}, map[int64]bool{}
	add := func(location string) {
		if key, isInside := t.current.place.findKey(location); isInside {
			keys[key] = true
		}
	}
	for _, s := range snapshots {
		isListed[s.SnapshotID] = true
		add(s.ManifestList)
	}
	for m := range t.listManifests(snapshots) {
		add(m.FilePath())
		for _, location := range t.index.files[m.FilePath()] {
			add(location)
		}
	}
	for f := range t.current.Statistics() {
		if isListed[f.SnapshotID] {
			add(f.StatisticsPath)
		}
	}
	for f := range t.current.PartitionStatistics() {
		if isListed[f.SnapshotID] {
			add(f.StatisticsPath)
		}
	}
	return keys
}

// listDataFiles yields the live data files of some snapshots. A file can appear several times.
func (t *Table) listDataFiles(ctx context.Context, snapshots ...table.Snapshot) iter.Seq2[iceberg.DataFile, error] {
	return t.listFiles(ctx, iceberg.ManifestContentData, snapshots...)
}

// listFiles is listDataFiles for data files or for delete files.
func (t *Table) listFiles(
	ctx context.Context, content iceberg.ManifestContent, snapshots ...table.Snapshot,
) iter.Seq2[iceberg.DataFile, error] {
	return func(yield func(iceberg.DataFile, error) bool) {
		if err := t.indexManifests(ctx, snapshots); err != nil {
			yield(nil, err)
			return
		}
		files := &libraryIO{ctx: ctx, place: t.current.place}
		for m := range t.listManifests(snapshots) {
			if m.ManifestContent() != content {
				continue
			}
			for entry, err := range m.Entries(files, true) {
				if err != nil {
					yield(nil, files.explain(err))
					return
				}
				if !yield(entry.DataFile(), nil) {
					return
				}
			}
		}
	}
}
