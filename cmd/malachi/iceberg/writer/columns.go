package writer

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/internal/schema"
)

// rowMaker converts the records of one commit, and keeps the columns in its state.
type rowMaker struct {
	state         *ledger.State
	converter     *rows.Converter
	hasNewColumns bool
}

func (w *Writer) newRowMaker(ctx context.Context, e *entry, state *ledger.State) (*rowMaker, error) {
	converter, err := w.newConverter(ctx, e)
	if err != nil {
		return nil, err
	}
	m := &rowMaker{state: state, converter: converter, hasNewColumns: true}
	converter.OnChange = func(schema.ID, bool) { m.hasNewColumns = true }
	converter.OnMisfit = e.warnOfMisfit
	converter.OnError = func() { state.Misfits++ }
	return m, nil
}

// newConverter returns a converter with the columns of the loaded table.
func (w *Writer) newConverter(ctx context.Context, e *entry) (*rows.Converter, error) {
	mapping, err := e.table.ReadMapping()
	if err != nil {
		return nil, err
	}
	return rows.NewConverter(mapping, w.deps.Source.NewDecoder(ctx, e.undecoded), e.topic, w.sayOf(e)), nil
}

// sayOf returns a function that prints a line about a topic.
func (w *Writer) sayOf(e *entry) func(format string, args ...any) {
	return func(format string, args ...any) { w.deps.Say("topic %s: %s", e.topic, fmt.Sprintf(format, args...)) }
}

// convert returns the table's next row. After an error, the record could be decoded later.
func (m *rowMaker) convert(record *client.Record) (lake.Row, error) {
	row := lake.Row{AppendTime: record.AppendTime}
	row.Cells, row.Bytes = m.converter.Convert(record, m.state.Rows)
	if m.hasNewColumns {
		row.Layout, m.hasNewColumns = m.converter.Layout(), false
	}
	return row, m.converter.Err()
}

// storeColumns updates the state for the commit.
func (m *rowMaker) storeColumns() error { return lake.StoreMapping(m.state, m.converter.Mapping) }

// rewrite makes the earlier rows follow a change of the columns.
func (w *Writer) rewrite(ctx context.Context, e *entry) (hasMore bool, _ error) {
	t := e.table
	if !t.State.IsRewriting() {
		return false, nil
	}
	if err := t.Rewrite(ctx, time.Now().Add(maxSlice)); err != nil {
		if needsRepair(err) { // it must not keep the table from being erased
			_ = t.Load(ctx) // a failure ends the visit
		}
		return false, err
	}
	if !t.State.IsRewriting() {
		w.sayOf(e)("the earlier rows are rewritten, and each field has its column again")
	}
	return t.State.IsRewriting(), nil
}
