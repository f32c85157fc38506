package lake

// This file notices that a rollback has brought erased rows back.

import (
	"context"
	"slices"

	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
)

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

// checkWitnesses turns the purges into a gap if a rollback has brought their rows back. The later
// commits of the call fail if anyone changes the main branch after this check.
func (t *Table) checkWitnesses(ctx context.Context) error {
	returned, err := t.findWitnesses(ctx, t.State.Erasures.Witnesses)
	if err != nil || len(returned) == 0 {
		return err
	}
	a := t.Begin()
	a.operation = table.OpReplace
	a.State.AbandonPurges()
	return a.Commit(ctx)
}

// findWitnesses returns the rows of some witnesses that the current snapshot has, even if a delete
// file hides them.
func (t *Table) findWitnesses(ctx context.Context, witnesses []ledger.Witness) (map[int64]bool, error) {
	found, isWitness := map[int64]bool{}, map[int64]bool{}
	if len(witnesses) == 0 {
		return found, nil
	}
	for _, w := range witnesses {
		isWitness[w.Row] = true
	}
	var tasks []table.FileScanTask
	for f, err := range t.listDataFiles(ctx, *t.current.CurrentSnapshot()) {
		if err != nil {
			return nil, err
		}
		lowest, highest := t.readSequenceBounds(f)
		if slices.ContainsFunc(witnesses, func(w ledger.Witness) bool { return lowest <= w.Row && w.Row <= highest }) {
			tasks = append(tasks, readWhole(f))
		}
	}
	for batch, err := range t.readRows(ctx, tasks, 0, rows.SequenceColumn) {
		if err != nil {
			return nil, err
		}
		sequences := batch.Column(0).(*array.Int64)
		for i, sequence := range sequences.Values() {
			if sequences.IsValid(i) && isWitness[sequence] {
				found[sequence] = true
			}
		}
		batch.Release()
	}
	return found, nil
}
