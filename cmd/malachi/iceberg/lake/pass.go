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
	// The pass is for the count erasures that follow the first done.
	done, count int64
	set         *ledger.ErasureSet
	// holds says of each data file that was examined whether it has erased rows.
	holds     map[string]bool
	rows      int64 // that were removed
	isBlocked bool

	// A call ends after its deadline, once it has made some progress.
	deadline  time.Time
	hasWorked bool
}

func (p *pass) isOutOfTime() bool { return p.hasWorked && time.Now().After(p.deadline) }

// examine reads a file's keys, unless it has done so before.
func (p *pass) examine(ctx context.Context, f iceberg.DataFile) (holds bool, _ error) {
	if holds, isKnown := p.holds[f.FilePath()]; isKnown {
		return holds, nil
	}
	for batch, err := range p.table.readRows(ctx, []table.FileScanTask{readWhole(f)}, p.table.State.LargestKey,
		rows.KeyColumn, rows.KeyBytesColumn, rows.SequenceColumn, rows.PartitionColumn, rows.AppendTimeColumn) {
		if err != nil {
			return false, err
		}
		holds = len(p.findErased(batch)) > 0
		batch.Release()
		if holds {
			break
		}
	}
	p.holds[f.FilePath()], p.hasWorked = holds, true
	return holds, nil
}

// findErased returns the ascending indexes of the erased rows.
func (p *pass) findErased(batch arrow.RecordBatch) (indexes []int64) {
	column := func(name string) arrow.Array { return batch.Column(batch.Schema().FieldIndices(name)[0]) }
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
// has had time for all.
func (p *pass) rewrite(ctx context.Context) (isClean bool, _ error) {
	r, err := p.table.beginRewrite(ctx, table.OpOverwrite)
	if err != nil {
		return false, err
	}
	isClean = true
	var removed int64
	for f, err := range p.table.listDataFiles(ctx, *r.base.CurrentSnapshot()) {
		if err != nil {
			return false, err
		}
		if p.isOutOfTime() {
			isClean = false
			break
		}
		holds, err := p.examine(ctx, f)
		if holds {
			p.hasWorked = true
			err = r.replace(
				ctx,
				[]iceberg.DataFile{f},
				func(all batches) batches { return p.dropErased(all, &removed) },
			)
		}
		if err != nil {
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
	p.rows += removed
	return isClean, nil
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

// findHoldingSnapshots returns the snapshots that hold erased rows, unless it runs out of time.
func (p *pass) findHoldingSnapshots(ctx context.Context) (holding map[int64]bool, isKnown bool, _ error) {
	t := p.table
	snapshots := t.current.Snapshots()
	for f, err := range t.listDataFiles(ctx, snapshots...) {
		if err != nil {
			return nil, false, err
		}
		if _, isExamined := p.holds[f.FilePath()]; !isExamined && p.isOutOfTime() {
			return nil, false, nil
		}
		if _, err := p.examine(ctx, f); err != nil {
			return nil, false, err
		}
	}
	if err := t.indexFiles(ctx); err != nil {
		return nil, false, err
	}
	listsHolder := map[string]bool{}
	for manifest, files := range t.index.files {
		listsHolder[manifest] = slices.ContainsFunc(files, func(location string) bool { return p.holds[location] })
	}
	holding = map[int64]bool{}
	for _, s := range snapshots {
		if slices.ContainsFunc(t.index.manifests[s.SnapshotID], func(m iceberg.ManifestFile) bool {
			return listsHolder[m.FilePath()]
		}) {
			holding[s.SnapshotID] = true
		}
	}
	return holding, true, nil
}
