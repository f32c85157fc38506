package lake

// This file finds single rows of the current snapshot.

import (
	"context"
	"math"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
)

// findSequences returns the `_sequence` of the rows with some IDs, of those from first on.
func (t *Table) findSequences(ctx context.Context, ids map[string]bool, first int64) (map[string]int64, error) {
	sequences := map[string]int64{}
	if len(ids) == 0 {
		return sequences, nil
	}
	isWanted := func(_, highest int64) bool { return highest >= first }
	return sequences, t.visitRows(ctx, isWanted, func(id string, sequence int64) {
		// The duplicates of a producer's retries share an ID, and can be on both sides of a marker.
		if ids[id] && sequence >= first {
			sequences[strings.Clone(id)] = max(sequences[id], sequence)
		}
	})
}

// findWitnesses returns the rows of some witnesses that the current snapshot has.
func (t *Table) findWitnesses(ctx context.Context, witnesses []ledger.Witness) (map[int64]bool, error) {
	found := map[int64]bool{}
	if len(witnesses) == 0 {
		return found, nil
	}
	isWanted := func(lowest, highest int64) bool {
		return slices.ContainsFunc(witnesses, func(w ledger.Witness) bool {
			return lowest <= w.Row && w.Row <= highest
		})
	}
	isWitness := map[int64]bool{}
	for _, w := range witnesses {
		isWitness[w.Row] = true
	}
	return found, t.visitRows(ctx, isWanted, func(_ string, sequence int64) {
		if isWitness[sequence] {
			found[sequence] = true
		}
	})
}

// visitRows reads the data files whose bounds of `_sequence` are wanted. It includes the rows that
// a delete file hides. An ID is valid only during its visit.
func (t *Table) visitRows(
	ctx context.Context, isWanted func(lowest, highest int64) bool, visit func(id string, sequence int64),
) error {
	var tasks []table.FileScanTask
	for f, err := range t.listDataFiles(ctx, *t.current.CurrentSnapshot()) {
		if err != nil {
			return err
		}
		if isWanted(t.readSequenceBounds(f)) {
			tasks = append(tasks, readWhole(f))
		}
	}
	for batch, err := range t.readRows(ctx, tasks, 0, rows.IDColumn, rows.SequenceColumn) {
		if err != nil {
			return err
		}
		ids := findColumn(batch, rows.IDColumn).(*array.String)
		sequences := findColumn(batch, rows.SequenceColumn).(*array.Int64)
		for i := range sequences.Len() {
			if sequences.IsValid(i) { // another engine can have inserted the row
				visit(ids.Value(i), sequences.Value(i))
			}
		}
		batch.Release()
	}
	return nil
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
