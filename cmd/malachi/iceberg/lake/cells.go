package lake

import (
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/decimal128"

	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
)

// cellMap says which cell of a record each field of the table gets. The order of the two can
// differ, because other engines can move and add fields.
type cellMap struct {
	cell int // -1 if the field gets only nulls
	// children has the fields of a struct, or the one entry for the items of a list or a map.
	children []cellMap
}

// mapCells matches a type with the column that it was extended by.
func mapCells(t arrow.DataType, c *rows.Column) (children []cellMap) {
	switch t := t.(type) {
	case *arrow.StructType:
		positions := map[string]int{}
		for i, f := range c.Fields {
			positions[f.Name] = i
		}
		for _, f := range t.Fields() {
			child := cellMap{cell: -1}
			if i, isKnown := positions[f.Name]; isKnown {
				child = cellMap{i, mapCells(f.Type, c.Fields[i])}
			}
			children = append(children, child)
		}
	case *arrow.MapType:
		return []cellMap{{children: mapCells(t.ItemType(), c.Items)}}
	case *arrow.ListType:
		return []cellMap{{children: mapCells(t.Elem(), c.Items)}}
	}
	return children
}

// appendField appends the cell of a field. A record lacks the cells of the columns that are newer.
func (m *cellMap) appendField(b array.Builder, record []any) {
	if m.cell < 0 || m.cell >= len(record) {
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
	switch b := builder.(type) {
	case *array.StringBuilder:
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

// findDay returns the days since 1970, in UTC.
func findDay(t time.Time) int32 {
	const day = 24 * time.Hour
	return int32(t.Truncate(day).Unix() / int64(day/time.Second))
}
