package lake

import (
	"fmt"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/decimal128"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// cellMap says which cell of a record each field of the table has. The order of the two can differ,
// because other engines can move and add fields.
type cellMap struct {
	cell int
	// column is nil if another engine has added the field. Its cell then follows those of the
	// columns, so a new row lacks it.
	column *rows.Column
	// children has the fields of a struct, or the one entry for the items of a list or a map.
	children []cellMap
}

// foreignCell is a value in a field that another engine has added, which can have any type.
type foreignCell struct {
	array arrow.Array
	index int
}

// mapLayout adopts a layout, and returns the schema of its batches, and the cells of their fields.
func (a *Attempt) mapLayout(layout *rows.Column) (*arrow.Schema, []cellMap, error) {
	if err := a.adopt(layout); err != nil {
		return nil, nil, err
	}
	schema, err := table.SchemaToArrowSchema(a.schema, nil, true, false)
	if err != nil {
		return nil, nil, err
	}
	return schema, mapCells(arrow.StructOf(schema.Fields()...), layout), nil
}

// mapCells matches a type with the column that it was made for.
func mapCells(t arrow.DataType, c *rows.Column) (children []cellMap) {
	switch t := t.(type) {
	case *arrow.StructType:
		positions, nextForeign := map[string]int{}, len(c.Fields)
		for i, f := range c.Fields {
			positions[nameColumn(f, i)] = i
		}
		for _, f := range t.Fields() {
			if i, isKnown := positions[f.Name]; isKnown {
				children = append(children, cellMap{i, c.Fields[i], mapCells(f.Type, c.Fields[i])})
			} else {
				children = append(children, cellMap{cell: nextForeign})
				nextForeign++
			}
		}
	case *arrow.MapType:
		return []cellMap{{column: c.Items, children: mapCells(t.ItemType(), c.Items)}}
	case *arrow.ListType:
		return []cellMap{{column: c.Items, children: mapCells(t.Elem(), c.Items)}}
	}
	return children
}

// appendField appends the cell of a field. A record lacks the cells of the columns that are newer.
func (m *cellMap) appendField(b array.Builder, record []any) {
	if m.cell >= len(record) {
		b.AppendNull()
		return
	}
	m.appendCell(b, record[m.cell])
}

func (m *cellMap) appendCell(builder array.Builder, cell any) {
	if cell == nil {
		builder.AppendNull()
		return
	}
	if m.column == nil {
		cell.(foreignCell).appendTo(builder)
		return
	}
	switch b := builder.(type) {
	case *array.StringBuilder:
		if at, isTime := cell.(time.Time); isTime {
			cell = rows.FormatTimeOfDay(at)
		}
		b.Append(cell.(string))
	case *array.BinaryBuilder:
		b.Append(cell.([]byte))
	case *array.Int64Builder:
		b.Append(cell.(int64))
	case *array.Float64Builder:
		b.Append(cell.(float64))
	case *array.BooleanBuilder:
		b.Append(cell.(bool))
	case *array.TimestampBuilder:
		b.Append(arrow.Timestamp(cell.(time.Time).UnixMicro()))
	case *array.Date32Builder:
		b.Append(arrow.Date32(findDay(cell.(time.Time))))
	case *array.Decimal128Builder:
		if n, isUnsigned := cell.(uint64); isUnsigned {
			b.Append(decimal128.FromU64(n))
		} else {
			b.Append(decimal128.FromBigInt(cell.(rows.Decimal).Unscaled))
		}
	default:
		m.appendNested(builder, cell.([]any))
	}
}

func (m *cellMap) appendNested(builder array.Builder, cells []any) {
	switch b := builder.(type) {
	case *array.StructBuilder:
		b.Append(true)
		for i := range m.children {
			m.children[i].appendField(b.FieldBuilder(i), cells)
		}
	case *array.ListBuilder:
		b.Append(true)
		for _, item := range cells {
			m.children[0].appendCell(b.ValueBuilder(), item)
		}
	case *array.MapBuilder:
		b.Append(true)
		for ; len(cells) > 0; cells = cells[2:] {
			b.KeyBuilder().(*array.StringBuilder).Append(cells[0].(string))
			m.children[0].appendCell(b.ItemBuilder(), cells[1])
		}
	}
}

// appendTo takes a builder of the cell's own type, so the text always parses.
func (c foreignCell) appendTo(builder array.Builder) {
	text := c.array.ValueStr(c.index)
	if b, isText := builder.(*array.StringBuilder); isText { // it can be the text for null
		b.Append(text)
	} else if err := builder.AppendValueFromString(text); err != nil {
		panic(fmt.Sprintf("copy a value of the type %s: %v", c.array.DataType(), err))
	}
}

// readRecord returns the cells of a row or a struct. They share the memory of the arrays.
func readRecord(fields []cellMap, field func(int) arrow.Array, row int) []any {
	cells := make([]any, len(fields))
	for i := range fields {
		cells[fields[i].cell] = fields[i].readCell(field(i), row)
	}
	return cells
}

// readCell is the inverse of appendCell.
func (m *cellMap) readCell(from arrow.Array, i int) any {
	if from.IsNull(i) {
		return nil
	}
	if m.column == nil {
		return foreignCell{from, i}
	}
	switch a := from.(type) {
	case *array.String:
		if m.column.Kind == shape.Time {
			return rows.ParseTimeOfDay(a.Value(i))
		}
		return a.Value(i)
	case *array.Binary:
		return a.Value(i)
	case *array.Int64:
		return a.Value(i)
	case *array.Float64:
		return a.Value(i)
	case *array.Boolean:
		return a.Value(i)
	case *array.Timestamp:
		return time.UnixMicro(int64(a.Value(i))).UTC()
	case *array.Date32:
		return a.Value(i).ToTime()
	case *array.Decimal128:
		if m.column.Kind == shape.Unsigned {
			return a.Value(i).LowBits()
		}
		return rows.NewDecimal(a.Value(i).BigInt(), m.column.Scale)
	case *array.Struct:
		return readRecord(m.children, a.Field, i)
	}
	return m.readItems(from.(array.ListLike), i)
}

func (m *cellMap) readItems(from array.ListLike, row int) []any {
	cells := []any{}
	start, end := from.ValueOffsets(row)
	for i := int(start); i < int(end); i++ {
		if entries, isMap := from.(*array.Map); isMap {
			cells = append(cells, entries.Keys().(*array.String).Value(i), m.children[0].readCell(entries.Items(), i))
		} else {
			cells = append(cells, m.children[0].readCell(from.ListValues(), i))
		}
	}
	return cells
}

// findDay returns the days since 1970, in UTC.
func findDay(t time.Time) int32 {
	const day = 24 * time.Hour
	return int32(t.Truncate(day).Unix() / int64(day/time.Second))
}
