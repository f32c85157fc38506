package export

import (
	"io"

	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/internal/schema"
)

// newConverter returns the converter of an export with --decode.
func newConverter(decoder *codec.Decoder, format string, say func(format string, args ...any)) *rows.Converter {
	c, hasWarned := rows.NewConverter(decoder, rows.Parquet), false
	if format == "jsonl" {
		c = rows.NewConverter(decoder, rows.JSONLines)
	}
	c.OnChange = func(id schema.ID, hadColumns bool) {
		if hadColumns && !hasWarned {
			hasWarned = true
			say("schema %d changes the columns: match those of the files by name, as with DuckDB's union_by_name", id)
		}
	}
	return c
}

// writeTypedRows encodes a file with all columns so far.
func (e *exporter) writeTypedRows(w io.Writer, last *commit, all []row) error {
	if last.Format == "jsonl" {
		return writeCellsAsJSON(w, e.typed.Layout(), all)
	}
	return writeCellsAsParquet(w, e.typed.Layout(), all)
}
