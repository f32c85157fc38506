package lake

// This file makes the earlier rows of a table follow a change of its columns.

import (
	"context"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
)

// filledFiles remembers the data files that need no rewrite. It is only a cache: a file's rows show
// what they need, so other engines can compact the table meanwhile.
type filledFiles struct {
	// The entries hold for one table and one set of pending columns.
	of        filledKey
	locations map[string]bool
}

type filledKey struct {
	table    string
	schemaID int
	before   int64
}

// filler replaces the files in which a rows.Filler changes a row.
type filler struct {
	*rewriter
	mapping *rows.Mapping
	rows    *rows.Filler
	batch   *arrow.Schema
	fields  []cellMap
	// changed counts the rows that were changed in the replaced files.
	changed int64
}

func (t *Table) beginFill(ctx context.Context, m *rows.Mapping, of *rows.Filler) (*filler, error) {
	r, err := t.beginRewrite(ctx, table.OpOverwrite)
	if err != nil {
		return nil, err
	}
	f := &filler{rewriter: r, mapping: m, rows: of}
	if f.State.RewriteAfter == 0 || m.HasNewRewrite() {
		f.State.RewriteAfter = t.findSequence()
	}
	f.batch, f.fields, err = r.mapLayout(m.Layout())
	return f, err
}

// Rewrite fills the pending columns until about the deadline. The commit that gives them their
// names requires the snapshot in which no row was found to lack a cell (INV-I4).
func (t *Table) Rewrite(ctx context.Context, deadline time.Time) error {
	err := t.fail(ctx, t.rewrite(ctx, deadline))
	if !t.State.IsRewriting() {
		t.filled = filledFiles{}
	}
	return err
}

func (t *Table) rewrite(ctx context.Context, deadline time.Time) error {
	m, err := t.ReadMapping()
	if err != nil {
		return err
	}
	f, err := t.beginFill(ctx, m, m.NewFiller())
	if err != nil {
		return err
	}
	if key := (filledKey{t.ID(), f.schema.ID, t.State.RewriteBefore}); t.filled.of != key {
		t.filled = filledFiles{key, map[string]bool{}}
	}
	isDone, hasWorked := true, false
	for file, err := range t.listDataFiles(ctx, *f.base.CurrentSnapshot()) {
		if err != nil {
			return err
		}
		if t.filled.locations[file.FilePath()] || f.hasOnlyLaterRows(file) {
			continue
		}
		if hasWorked && time.Now().After(deadline) {
			isDone = false
			break
		}
		if err := f.fillFile(ctx, file); err != nil {
			return err
		}
		t.filled.locations[file.FilePath()], hasWorked = !f.removed[file.FilePath()], true
	}
	for _, file := range f.added {
		t.filled.locations[file.FilePath()] = true
	}
	switch {
	case isDone:
		return f.finish(ctx)
	case len(f.removed) == 0:
		return nil
	}
	if err := f.storeMapping(m); err != nil {
		return err
	}
	return f.Commit(ctx)
}

// hasOnlyLaterRows reports whether a file's rows were all made for the present columns.
func (f *filler) hasOnlyLaterRows(file iceberg.DataFile) bool {
	lowest, _ := f.table.readSequenceBounds(file)
	return lowest >= f.State.RewriteBefore
}

// finish drops the retired columns, names the pending ones, and commits.
func (f *filler) finish(ctx context.Context) error {
	f.mapping.FinishRewrite()
	f.State.RewriteBefore, f.State.RewriteAfter = 0, 0
	if len(f.removed) == 0 {
		f.operation = table.OpReplace
	}
	if err := f.storeMapping(f.mapping); err != nil {
		return err
	}
	return f.Commit(ctx)
}

// needsRewrite reports whether a row of a file changes, or the file may lack the successor of a
// nested column. DuckDB reads a null struct as an empty one if the file has none of its present
// fields.
func (f *filler) needsRewrite(ctx context.Context, file iceberg.DataFile) (needsRewrite bool, _ error) {
	key, _ := f.base.place.findKey(file.FilePath())
	attempt, _ := f.table.findDirectories().FindAttempt(key) // 0 for another engine's file
	if attempt <= f.State.RewriteAfter && f.mapping.HasNestedRetired() {
		return true, nil
	}
	err := f.withRows(ctx, []iceberg.DataFile{file}, func(all batches) error {
		for batch, err := range all {
			if err != nil {
				return err
			}
			needsRewrite = f.changesRow(batch)
			batch.Release()
			if needsRewrite {
				break
			}
		}
		return nil
	})
	return needsRewrite, err
}

// fillFile replaces a file if it needs that.
func (f *filler) fillFile(ctx context.Context, file iceberg.DataFile) error {
	if needsRewrite, err := f.needsRewrite(ctx, file); err != nil || !needsRewrite {
		return err
	}
	return f.replace(ctx, []iceberg.DataFile{file}, func(all batches) batches {
		return func(yield func(arrow.RecordBatch, error) bool) {
			for batch, err := range all {
				if err != nil {
					yield(nil, err)
					return
				}
				for start := 0; start < int(batch.NumRows()); {
					part := f.fillRows(batch, start)
					start += int(part.NumRows())
					if !yield(part, nil) {
						return
					}
				}
				batch.Release()
			}
		}
	})
}

func (f *filler) changesRow(batch arrow.RecordBatch) bool {
	for i := range int(batch.NumRows()) {
		if _, outcome := f.rows.Fill(readRecord(f.fields, batch.Column, i)); outcome.HasChanged {
			return true
		}
	}
	return false
}

// fillRows returns the rows of a batch from start on, or fewer if their defaults are large.
func (f *filler) fillRows(batch arrow.RecordBatch, start int) arrow.RecordBatch {
	builder, end := array.NewRecordBuilder(memory.DefaultAllocator, f.batch), start
	for added := 0; end < int(batch.NumRows()) && added < bufferBytes; end++ {
		cells, outcome := f.rows.Fill(readRecord(f.fields, batch.Column, end))
		added += outcome.AddedBytes
		f.State.LargestRow = max(f.State.LargestRow, outcome.AddedBytes)
		if outcome.HasChanged {
			f.changed++
		}
		if outcome.HasMisfit {
			f.State.Misfits++
		}
		for i := range f.fields {
			if f.fields[i].column != nil {
				f.fields[i].appendField(builder.Field(i), cells)
			}
		}
	}
	columns := make([]arrow.Array, len(f.fields))
	for i := range f.fields {
		if f.fields[i].column != nil {
			columns[i] = builder.Field(i).NewArray()
		} else { // another engine has added it
			columns[i] = array.NewSlice(batch.Column(i), int64(start), int64(end))
		}
	}
	return array.NewRecordBatch(f.batch, columns, int64(end-start))
}
