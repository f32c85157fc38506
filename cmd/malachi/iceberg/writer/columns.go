package writer

import (
	"context"
	"encoding/json"
	"fmt"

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
	var columns []*rows.Column
	if len(state.Columns) > 0 && (json.Unmarshal(state.Columns, &columns) != nil || !rows.AreValid(columns)) {
		return nil, fmt.Errorf("the columns in the table's property %s are damaged: set it to its last value: %w",
			ledger.Property, ledger.ErrUnfit)
	}
	m := &rowMaker{
		state: state, converter: rows.NewConverter(w.deps.Source.NewDecoder(ctx, e.undecoded), rows.Iceberg),
		hasNewColumns: true,
	}
	m.converter.Restore(columns)
	m.converter.OnChange = func(schema.ID, bool) { m.hasNewColumns = true }
	return m, nil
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
func (m *rowMaker) storeColumns() (err error) {
	if fields := m.converter.Fields(); len(fields) > 0 {
		m.state.Columns, err = json.Marshal(fields)
	}
	return err
}
