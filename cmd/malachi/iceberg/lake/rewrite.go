package lake

import (
	"context"
	"fmt"
	"iter"
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/storage"
)

const (
	// batchBytes bounds the memory of the rows that are read at once, whatever their compression.
	batchBytes   = 16 << 20
	maxBatchRows = 4096
)

// batches yields rows, and then at most one error. The consumer releases each batch.
type batches = iter.Seq2[arrow.RecordBatch, error]

// readWhole returns the task that reads all rows of a file, even those that a delete file hides.
func readWhole(f iceberg.DataFile) table.FileScanTask {
	return table.FileScanTask{File: f, Length: f.FileSizeBytes()}
}

// readRows reads some columns, or all, in the table's current schema. A row of those columns has at
// most rowBytes.
func (t *Table) readRows(ctx context.Context, tasks []table.FileScanTask, rowBytes int, columns ...string) batches {
	return readVersion(ctx, t.current, tasks, rowBytes, columns...)
}

func readVersion(ctx context.Context, v *version, tasks []table.FileScanTask, rowBytes int, columns ...string) batches {
	return func(yield func(arrow.RecordBatch, error) bool) {
		files := &libraryIO{ctx: ctx, place: v.place}
		scan := table.New(nil, v.Metadata, "", files.load, nil).Scan(
			table.WithSelectedFields(columns...), table.WithMaxConcurrency(1),
			table.WithArrowBatchSize(min(maxBatchRows, 1+batchBytes/max(rowBytes, 1))))
		for i := range tasks { // one at a time, so that the library does not read ahead
			_, found, err := scan.ReadTasks(ctx, tasks[i:i+1])
			if err != nil {
				yield(nil, files.explain(err))
				return
			}
			missing := tasks[i].File.Count()
			for batch, err := range found {
				if err != nil {
					yield(nil, files.explain(err))
					return
				}
				missing -= batch.NumRows()
				if batch.NumRows() > 0 && !yield(batch, nil) {
					return
				}
			}
			if missing != 0 && !hasDeletes(tasks[i]) {
				yield(nil, files.explain(fmt.Errorf("%s does not have the rows that its manifest counts: %w",
					tasks[i].File.FilePath(), storage.ErrCorrupt)))
				return
			}
		}
		if ctx.Err() != nil { // the library can end a canceled scan early, and without an error
			yield(nil, context.Cause(ctx))
		}
	}
}

// readSequenceBounds returns the widest bounds if another engine has stored none.
func (t *Table) readSequenceBounds(f iceberg.DataFile) (lowest, highest int64) {
	field, _ := t.current.CurrentSchema().FindFieldByName(rows.SequenceColumn)
	read := func(bounds map[int][]byte, otherwise int64) int64 {
		literal, err := iceberg.LiteralFromBytes(field.Type, bounds[field.ID])
		if bound, isInteger := literal.(iceberg.Int64Literal); err == nil && isInteger {
			return int64(bound)
		}
		return otherwise
	}
	return read(f.LowerBoundValues(), 0), read(f.UpperBoundValues(), math.MaxInt64)
}

func findColumn(batch arrow.RecordBatch, name string) arrow.Array {
	return batch.Column(batch.Schema().FieldIndices(name)[0])
}

func hasDeletes(task table.FileScanTask) bool {
	return len(task.DeleteFiles)+len(task.EqualityDeleteFiles) > 0
}

// rewriter replaces data files in one attempt.
type rewriter struct {
	*Attempt
	// withDeletes has the tasks of the files that another engine's delete files apply to. A new
	// file has no deletes, so it must lack those rows.
	withDeletes map[string]table.FileScanTask
}

func (t *Table) beginRewrite(ctx context.Context, operation table.Operation) (*rewriter, error) {
	r := &rewriter{t.Begin(), map[string]table.FileScanTask{}}
	r.operation = operation
	current := t.current.CurrentSnapshot()
	if err := t.indexManifests(ctx, []table.Snapshot{*current}); err != nil {
		return nil, err
	}
	if !slices.ContainsFunc(t.index.manifests[current.SnapshotID], func(m iceberg.ManifestFile) bool {
		return m.ManifestContent() != iceberg.ManifestContentData
	}) {
		return r, nil
	}
	files := &libraryIO{ctx: ctx, place: t.current.place}
	tasks, err := table.New(nil, t.current.Metadata, "", files.load, nil).Scan().PlanFiles(ctx)
	for _, task := range tasks {
		if hasDeletes(task) {
			task.Start, task.Length = 0, task.File.FileSizeBytes() // the plan splits large files
			r.withDeletes[task.File.FilePath()] = task
		}
	}
	return r, files.explain(err)
}

// replace writes the rows of some files of one day, as change returns them, to a new file.
func (r *rewriter) replace(ctx context.Context, files []iceberg.DataFile, change func(batches) batches) error {
	schema, err := table.SchemaToArrowSchema(r.schema, nil, true, false)
	if err != nil {
		return err
	}
	for _, f := range files {
		r.removed[f.FilePath()] = true
	}
	return r.withRows(ctx, files, func(all batches) error { return r.writeFiles(ctx, r.schema, schema, change(all)) })
}

// withRows passes the rows of some files, in the attempt's schema, to use. It waits for the table's
// turn, because whole rows need much memory.
func (r *rewriter) withRows(ctx context.Context, files []iceberg.DataFile, use func(batches) error) error {
	if turn := r.table.Turn; turn != nil {
		select {
		case turn <- struct{}{}:
			defer func() { <-turn }()
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	var tasks []table.FileScanTask
	for _, f := range files {
		task, isPlanned := r.withDeletes[f.FilePath()]
		if !isPlanned {
			task = readWhole(f)
		}
		tasks = append(tasks, task)
	}
	staged, err := table.UpdateTableMetadata(r.base.Metadata, r.listSchemaUpdates(r.schema), "")
	if err != nil {
		return err
	}
	return use(readVersion(ctx, &version{Metadata: staged, place: r.base.place}, tasks, r.State.LargestRow))
}
