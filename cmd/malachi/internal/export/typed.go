package export

import (
	"io"

	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/internal/schema"
)

// decoding holds what an export with --decode needs to make its converter.
type decoding struct {
	decoder *codec.Decoder
	say     func(format string, args ...any)
	// misfits counts the values that do not fit their columns.
	misfits int
}

// restoreMapping returns the columns of a commit, or false if they are damaged.
func (c *commit) restoreMapping() (_ *rows.Mapping, ok bool) {
	if c.Format == "jsonl" {
		return rows.RestoreMapping(rows.JSONLines, c.Columns, c.Families)
	}
	return rows.RestoreMapping(rows.Parquet, c.Columns, c.Families)
}

// newConverter returns a converter that continues with the columns of the last commit.
func (d *decoding) newConverter(last *commit) *rows.Converter {
	mapping, _ := last.restoreMapping() // loadCommit has checked it
	c, hasWarned := rows.NewConverter(mapping, d.decoder, last.Topic, d.say), false
	c.OnChange = func(id schema.ID, hadColumns bool) {
		if hadColumns && !hasWarned && c.Err() == nil {
			hasWarned = true
			d.say("schema %d changes the columns: match those of the files by name, as with DuckDB's union_by_name", id)
		}
	}
	warn := rows.NewMisfitWarner(d.say)
	c.OnMisfit = func(field string) {
		d.misfits++
		warn(field)
	}
	return c
}

// writeTypedRows encodes a file with all columns so far.
func (e *exporter) writeTypedRows(w io.Writer, last *commit, file []row) error {
	layout := e.typed.Layout()
	if last.Format != "jsonl" {
		return writeCellsAsParquet(w, layout, file)
	}
	var line []byte
	for _, r := range file {
		line = append(layout.AppendJSON(line[:0], r.cells), '\n')
		if _, err := w.Write(line); err != nil {
			return err
		}
	}
	return nil
}
