package lake

import (
	"context"
	"slices"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"
	"github.com/google/uuid"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
)

// pass finds and removes the rows of some erasures. It is only a cache, which a restart loses.
type pass struct {
	table *Table
	id    uuid.UUID // of the table
	// erasures were all of the list when the pass began, except for some missing ones.
	erasures []ledger.Erasure
	set      *ledger.ErasureSet
	missing  int64
	// total and began are the table's number of erasures and its position at that time.
	total int64
	began ledger.Position
	// holds says of each file that was examined whether it can have data of an erased row.
	holds map[string]bool
	// erasedRow has the `_sequence` of one erased row, for each data file and manifest with any.
	erasedRow   map[string]int64
	isSuspended bool

	// A call ends after its deadline, once it has made some progress.
	deadline  time.Time
	hasWorked bool
}

func (p *pass) isOutOfTime() bool { return p.hasWorked && time.Now().After(p.deadline) }

// examine reads a data file or a delete file, unless it has done so before.
func (p *pass) examine(ctx context.Context, f iceberg.DataFile) (holds bool, err error) {
	if holds, isKnown := p.holds[f.FilePath()]; isKnown {
		return holds, nil
	}
	if f.ContentType() == iceberg.EntryContentData {
		holds, err = p.hasErasedRows(ctx, f)
	} else {
		holds, err = p.table.deleteFileHasData(ctx, f)
	}
	if err != nil {
		return false, err
	}
	p.holds[f.FilePath()], p.hasWorked = holds, true
	return holds, nil
}

func (p *pass) hasErasedRows(ctx context.Context, f iceberg.DataFile) (bool, error) {
	for batch, err := range p.table.readRows(ctx, []table.FileScanTask{readWhole(f)}, p.table.State.LargestKey,
		rows.KeyColumn, rows.KeyBytesColumn, rows.SequenceColumn, rows.PartitionColumn, rows.AppendTimeColumn) {
		if err != nil {
			return false, err
		}
		erased := p.findErased(batch)
		if len(erased) > 0 {
			p.erasedRow[f.FilePath()] = findColumn(batch, rows.SequenceColumn).(*array.Int64).Value(int(erased[0]))
		}
		batch.Release()
		if len(erased) > 0 {
			return true, nil
		}
	}
	return false, nil
}

// findErased returns the ascending indexes of the erased rows.
func (p *pass) findErased(batch arrow.RecordBatch) (indexes []int64) {
	column := func(name string) arrow.Array { return findColumn(batch, name) }
	texts, binaries := column(rows.KeyColumn).(*array.String), column(rows.KeyBytesColumn).(*array.Binary)
	sequences, partitions := column(rows.SequenceColumn).(*array.Int64), column(rows.PartitionColumn).(*array.Int64)
	times := column(rows.AppendTimeColumn).(*array.Timestamp)
	text, binary := []byte{}, []byte{} // an empty key is not nil
	for i := range texts.Len() {
		row := ledger.Row{Partition: -1, AppendTime: time.UnixMicro(int64(times.Value(i)))}
		if sequences.IsValid(i) {
			row.Sequence = sequences.Value(i)
		}
		if texts.IsValid(i) {
			text = append(text[:0], texts.Value(i)...)
			row.Text = text
		}
		if binaries.IsValid(i) {
			binary = append(binary[:0], binaries.Value(i)...)
			row.Bytes = binary
		}
		if partitions.IsValid(i) {
			row.Partition = partitions.Value(i)
		}
		if p.set.Removes(&row) {
			indexes = append(indexes, int64(i))
		}
	}
	return indexes
}

// rewrite replaces the files of the current snapshot that hold erased rows, and reports whether it
// has had time for all. It adds the rows that it has removed to a count.
func (p *pass) rewrite(ctx context.Context, count *int64) (isClean bool, _ error) {
	if len(p.erasures) == 0 {
		return true, nil
	}
	r, err := p.table.beginRewrite(ctx, table.OpOverwrite)
	if err != nil {
		return false, err
	}
	isClean = true
	var removed int64
	dropErased := func(all batches) batches { return p.dropErased(all, &removed) }
	for f, err := range p.table.listDataFiles(ctx, *r.base.CurrentSnapshot()) {
		if err != nil {
			return false, err
		}
		if p.isOutOfTime() {
			isClean = false
			break
		}
		// A delete file with data can go only after every file that it applies to.
		deletes := r.withDeletes[f.FilePath()]
		holds, err := p.examineAll(ctx, slices.Concat(deletes.DeleteFiles, deletes.EqualityDeleteFiles,
			[]iceberg.DataFile{f}))
		if holds {
			p.hasWorked = true
			err = r.replace(ctx, []iceberg.DataFile{f}, dropErased)
		}
		if err != nil {
			return false, err
		}
	}
	if isClean {
		if err := p.removeDeleteFiles(ctx, r.Attempt); err != nil {
			return false, err
		}
	}
	if len(r.removed) == 0 {
		return isClean, nil
	}
	if err := r.Commit(ctx); err != nil {
		return false, err
	}
	for _, f := range r.added {
		p.holds[f.FilePath()] = false
	}
	*count += removed
	return isClean, nil
}

// examineAll reports whether any of some files can have data of an erased row.
func (p *pass) examineAll(ctx context.Context, files []iceberg.DataFile) (bool, error) {
	for _, f := range files {
		if holds, err := p.examine(ctx, f); holds || err != nil {
			return holds, err
		}
	}
	return false, nil
}

// removeDeleteFiles makes an attempt remove the delete files that have data. No row returns,
// because the attempt replaces all data files that they still apply to.
func (p *pass) removeDeleteFiles(ctx context.Context, a *Attempt) error {
	for f, err := range p.table.listFiles(ctx, iceberg.ManifestContentDeletes, *a.base.CurrentSnapshot()) {
		if err != nil {
			return err
		}
		holds, err := p.examine(ctx, f)
		if err != nil {
			return err
		}
		if holds {
			a.removed[f.FilePath()] = true
		}
	}
	return nil
}

// dropErased yields the other rows, and counts those that it drops.
func (p *pass) dropErased(all batches, dropped *int64) batches {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for batch, err := range all {
			if err != nil {
				yield(nil, err)
				return
			}
			erased := p.findErased(batch)
			*dropped += int64(len(erased))
			if int64(len(erased)) == batch.NumRows() {
				continue
			}
			if len(erased) > 0 {
				batch, err = dropRows(batch, erased)
			}
			if !yield(batch, err) || err != nil {
				return
			}
		}
	}
}

// dropRows copies a batch without some of its rows. Arrow's filter cannot copy every nested type.
func dropRows(batch arrow.RecordBatch, ascending []int64) (arrow.RecordBatch, error) {
	columns := make([]arrow.Array, batch.NumCols())
	for i, column := range batch.Columns() {
		var parts []arrow.Array
		from := int64(0)
		for _, to := range append(slices.Clip(ascending), batch.NumRows()) {
			if to > from {
				parts = append(parts, array.NewSlice(column, from, to))
			}
			from = to + 1
		}
		var err error
		if columns[i], err = array.Concatenate(parts, memory.DefaultAllocator); err != nil {
			return nil, err
		}
	}
	return array.NewRecordBatch(batch.Schema(), columns, batch.NumRows()-int64(len(ascending))), nil
}

// planPurge examines the snapshots, unless it runs out of time. The current snapshot can be among
// the holding ones, but only for its deleted entries, which no commit inherits.
func (p *pass) planPurge(ctx context.Context) (purge ledger.Purge, isKnown bool, _ error) {
	t := p.table
	if len(p.erasures) == 0 {
		return t.State.Erasures.FindLastPurge(), true, nil
	}
	lineage := t.describeLineage()
	holding := t.State.Erasures.FindLastPurge().FindHolding(lineage)
	others := slices.DeleteFunc(slices.Clone(t.current.Snapshots()), func(s table.Snapshot) bool {
		return holding[s.SnapshotID]
	})
	if err := t.indexManifests(ctx, others); err != nil {
		return purge, false, err
	}
	for m := range t.listManifests(others) {
		if isKnown, err := p.examineManifest(ctx, m); err != nil || !isKnown {
			return purge, false, err
		}
	}
	holds := func(m iceberg.ManifestFile) bool { return p.holds[m.FilePath()] }
	for _, s := range others {
		if slices.ContainsFunc(t.index.manifests[s.SnapshotID], holds) {
			holding[s.SnapshotID] = true
		}
	}
	purge = ledger.NewPurge(lineage, holding)
	purge.Count, purge.AwaitsCatalog = int64(len(p.erasures)), t.isMaintainedByCatalog()
	return purge, true, nil
}

// chooseWitnesses follows planPurge.
func (p *pass) chooseWitnesses(ctx context.Context) ([]ledger.Witness, error) {
	t, erased := p.table, map[int64][]int64{}
	for _, s := range t.current.Snapshots() {
		for _, m := range t.index.manifests[s.SnapshotID] {
			if row, hasRow := p.erasedRow[m.FilePath()]; hasRow {
				erased[s.SequenceNumber] = append(erased[s.SequenceNumber], row)
			}
		}
	}
	chosen := ledger.ChooseWitnesses(erased)
	// A row proves nothing if it has stayed, because another engine has changed its key.
	hasStayed, err := t.findWitnesses(ctx, chosen)
	return slices.DeleteFunc(chosen, func(w ledger.Witness) bool { return hasStayed[w.Row] }), err
}

// examineManifest notes whether a manifest, or a file in it, can have data of an erased row, unless
// it runs out of time. The bounds of a live file without such rows are those of other rows.
func (p *pass) examineManifest(ctx context.Context, m iceberg.ManifestFile) (isKnown bool, _ error) {
	if _, isKnown := p.holds[m.FilePath()]; isKnown {
		return true, nil
	}
	t := p.table
	files, holds := &libraryIO{ctx: ctx, place: t.current.place}, false
	for entry, err := range m.Entries(files, !t.hasForeignDeletions(m)) {
		if err != nil {
			return false, files.explain(err)
		}
		f := entry.DataFile()
		_, isExamined := p.holds[f.FilePath()]
		switch {
		case entry.Status() == iceberg.EntryStatusDELETED:
			holds = holds || t.entryHasData(f)
			continue
		case !isExamined && p.isOutOfTime():
			return false, nil
		}
		fileHolds, err := p.examine(ctx, f)
		if err != nil {
			return false, err
		}
		if row, hasRow := p.erasedRow[f.FilePath()]; hasRow {
			p.erasedRow[m.FilePath()] = row
		}
		if fileHolds {
			holds = true
			break
		}
	}
	p.holds[m.FilePath()] = holds
	return true, nil
}
