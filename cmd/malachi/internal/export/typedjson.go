package export

import (
	"encoding/base64"
	"encoding/json/jsontext"
	"fmt"
	"io"
	"math"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/internal/schema/shape"
)

func writeCellsAsJSON(w io.Writer, all *rows.Column, file []row) error {
	var line []byte
	for _, r := range file {
		line = append(appendCell(line[:0], all, r.cells), '\n')
		if _, err := w.Write(line); err != nil {
			return err
		}
	}
	return nil
}

func appendString(b []byte, text string) []byte {
	b, _ = jsontext.AppendQuote(b, text) // cells are UTF-8
	return b
}

func appendCell(b []byte, c *rows.Column, cell any) []byte {
	switch v := cell.(type) {
	case nil:
		return append(b, "null"...)
	case []any:
		return appendCells(b, c, v)
	case string:
		if c.Kind == shape.JSON {
			return append(b, v...)
		}
		return appendString(b, v)
	case []byte:
		return appendString(b, base64.StdEncoding.EncodeToString(v))
	case time.Time:
		return appendString(b, rows.FormatTime(c.Kind, v))
	case rows.Decimal:
		return append(b, v.Text...)
	case float64:
		if math.IsNaN(v) || math.IsInf(v, 0) {
			return appendString(b, jsontext.Float(v).String())
		}
		return jsontext.AppendFloat(b, v, 64)
	}
	return fmt.Append(b, cell)
}

// appendCells appends a list, a map or a record.
func appendCells(b []byte, c *rows.Column, cells []any) []byte {
	brackets := "{}"
	if c.Kind == shape.List {
		brackets = "[]"
	}
	b = append(b, brackets[0])
	for i := 0; i < len(cells); i++ {
		if i > 0 {
			b = append(b, ',')
		}
		element := c.Items
		if c.Kind == shape.Record {
			element = c.Fields[i]
			b = append(appendString(b, element.Name), ':')
		} else if c.Kind == shape.Map {
			b = append(appendString(b, cells[i].(string)), ':')
			i++
		}
		b = appendCell(b, element, cells[i])
	}
	return append(b, brackets[1])
}
