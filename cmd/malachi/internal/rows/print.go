package rows

import (
	"encoding/base64"
	"encoding/json/jsontext"
	"fmt"
	"math"
	"time"

	"github.com/malachilog/malachi/internal/schema/shape"
)

// naming chooses the name of a record's member in JSON.
type naming func(*Column) string

func byColumn(c *Column) string { return c.Name }

func byField(c *Column) string { return c.Field }

// AppendJSON appends a cell of the column, with the names of the columns in it.
func (c *Column) AppendJSON(b []byte, cell any) []byte { return appendCell(b, c, cell, byColumn) }

// formatDefault returns a value for Source.Default.
func formatDefault(c *Column, cell any) string {
	if cell == nil {
		return ""
	}
	return string(appendCell(nil, c, cell, byField))
}

func appendString(b []byte, text string) []byte {
	b, _ = jsontext.AppendQuote(b, text) // cells are UTF-8
	return b
}

func appendCell(b []byte, c *Column, cell any, name naming) []byte {
	switch v := cell.(type) {
	case nil:
		return append(b, "null"...)
	case []any:
		return appendCells(b, c, v, name)
	case string:
		if c.Kind == shape.JSON {
			return append(b, v...)
		}
		return appendString(b, v)
	case []byte:
		return appendString(b, base64.StdEncoding.EncodeToString(v))
	case time.Time:
		return appendString(b, v.Format(timeLayouts[c.Kind]))
	case Decimal:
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
func appendCells(b []byte, c *Column, cells []any, name naming) []byte {
	brackets := "{}"
	if c.Kind == shape.List {
		brackets = "[]"
	}
	b = append(b, brackets[0])
	start := len(b)
	for i := 0; i < len(cells); i++ {
		element := c.Items
		if c.Kind == shape.Record {
			if i >= len(c.Fields) { // another engine has added it
				break
			}
			element = c.Fields[i]
			// Another column can have the member of this name.
			if cells[i] == nil && (element.IsRetired || element.IsPending || name(element) != element.Name) {
				continue
			}
		}
		if len(b) > start {
			b = append(b, ',')
		}
		if c.Kind == shape.Record {
			b = append(appendString(b, name(element)), ':')
		} else if c.Kind == shape.Map {
			b = append(appendString(b, cells[i].(string)), ':')
			i++
		}
		b = appendCell(b, element, cells[i], name)
	}
	return append(b, brackets[1])
}
