package export

import (
	"io"
	"math/big"
	"slices"
	"time"

	"github.com/parquet-go/parquet-go"

	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// toLeafNode returns nil for a kind that is nested or unknown.
func toLeafNode(c *rows.Column) parquet.Node {
	switch c.Kind {
	case shape.Boolean:
		return parquet.Leaf(parquet.BooleanType)
	case shape.Integer:
		return parquet.Int(64)
	case shape.Unsigned:
		return parquet.Uint(64)
	case shape.Double:
		return parquet.Leaf(parquet.DoubleType)
	case shape.Decimal:
		return parquet.Decimal(c.Scale, rows.DecimalDigits, parquet.FixedLenByteArrayType(rows.DecimalBytes))
	case shape.String, shape.JSON:
		return parquet.String()
	case shape.Bytes:
		return parquet.Leaf(parquet.ByteArrayType)
	case shape.Date:
		return parquet.Date()
	case shape.Time:
		return parquet.TimeAdjusted(parquet.Microsecond, false)
	case shape.Timestamp, shape.LocalTimestamp:
		return parquet.TimestampAdjusted(parquet.Microsecond, c.Kind == shape.Timestamp)
	}
	return nil
}

// orderedGroup keeps the order of the schema, where a parquet.Group sorts by name.
type orderedGroup struct {
	parquet.Group
	fields []parquet.Field
}

// Fields implements parquet.Node.
func (g orderedGroup) Fields() []parquet.Field { return slices.Clone(g.fields) }

// toNode returns the type of a column. Everything in it is optional, except the keys of maps.
func toNode(c *rows.Column) parquet.Node {
	switch c.Kind {
	case shape.List:
		return parquet.List(parquet.Optional(toNode(c.Items)))
	case shape.Map:
		return parquet.Map(parquet.String(), parquet.Optional(toNode(c.Items)))
	case shape.Record:
		g := orderedGroup{Group: parquet.Group{}}
		for _, f := range c.Fields {
			g.Group[f.Name] = parquet.Optional(toNode(f))
			g.fields = append(g.fields, parquet.Group{f.Name: g.Group[f.Name]}.Fields()...)
		}
		return g
	}
	return toLeafNode(c)
}

func writeCellsAsParquet(w io.Writer, all *rows.Column, file []row) error {
	out := parquet.NewWriter(w, append(parquetOptions(), parquet.NewSchema("row", toNode(all)))...)
	var s shredder
	for _, r := range file {
		s.addFields(all, r.cells, levels{}, 0)
		if _, err := out.WriteRows([]parquet.Row{s.takeRow()}); err != nil {
			return err
		}
	}
	return out.Close()
}

// levels place a value in Parquet's encoding of nested data.
type levels struct {
	repetition, definition int
	// lists is the number of enclosing lists and maps.
	lists int
}

// shredder splits the cells of a row into the values of its leaf columns.
type shredder struct {
	leaves [][]parquet.Value
	row    parquet.Row
}

// takeRow returns the values, which are valid until the next row.
func (s *shredder) takeRow() parquet.Row {
	s.row = s.row[:0]
	for i, values := range s.leaves {
		s.row, s.leaves[i] = append(s.row, values...), values[:0]
	}
	return s.row
}

func (s *shredder) addValue(v parquet.Value, at levels, leaf int) (next int) {
	if leaf == len(s.leaves) {
		s.leaves = append(s.leaves, nil)
	}
	s.leaves[leaf] = append(s.leaves[leaf], v.Level(at.repetition, at.definition, leaf))
	return leaf + 1
}

func (s *shredder) addFields(c *rows.Column, cells []any, at levels, leaf int) (next int) {
	for i, f := range c.Fields {
		var cell any
		if i < len(cells) {
			cell = cells[i]
		}
		leaf = s.add(f, cell, at, leaf)
	}
	return leaf
}

// add takes the number of the column's first leaf, and returns that after its last.
func (s *shredder) add(c *rows.Column, cell any, at levels, leaf int) (next int) {
	if cell != nil {
		at.definition++
	}
	cells, _ := cell.([]any)
	switch {
	case c.Kind == shape.Record:
		return s.addFields(c, cells, at, leaf)
	case c.Kind != shape.List && c.Kind != shape.Map:
		return s.addValue(toParquet(c.Kind, cell), at, leaf)
	case len(cells) == 0:
		if c.Kind == shape.Map {
			leaf = s.addValue(parquet.NullValue(), at, leaf)
		}
		return s.add(c.Items, nil, at, leaf)
	}
	at.definition, at.lists = at.definition+1, at.lists+1
	for ; len(cells) > 0; cells, at.repetition = cells[1:], at.lists {
		next = leaf
		if c.Kind == shape.Map {
			next, cells = s.addValue(toParquet(shape.String, cells[0]), at, leaf), cells[1:]
		}
		next = s.add(c.Items, cells[0], at, next)
	}
	return next
}

func toParquet(kind shape.Kind, cell any) parquet.Value {
	switch v := cell.(type) {
	case nil:
		return parquet.NullValue()
	case int64:
		if kind == shape.Double { // the column was promoted since
			return parquet.DoubleValue(float64(v))
		}
		return parquet.Int64Value(v)
	case uint64:
		return parquet.Int64Value(int64(v))
	case rows.Decimal:
		n := v.Unscaled
		if n.Sign() < 0 { // two's complement
			n = new(big.Int).Add(n, new(big.Int).Lsh(big.NewInt(1), 8*rows.DecimalBytes))
		}
		return parquet.FixedLenByteArrayValue(n.FillBytes(make([]byte, rows.DecimalBytes)))
	case time.Time:
		if kind == shape.Date {
			return parquet.Int32Value(int32(v.Unix() / (24 * 60 * 60)))
		} else if kind == shape.Time {
			v = v.AddDate(1970, 0, 0)
		}
		return parquet.Int64Value(v.UnixMicro())
	}
	return parquet.ValueOf(cell)
}
