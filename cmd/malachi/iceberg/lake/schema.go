package lake

import (
	"fmt"
	"slices"

	"github.com/apache/iceberg-go"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// unsignedDigits hold any unsigned integer of 64 bits. Iceberg has no such type.
const unsignedDigits = 20

// evolution adds columns to a schema. It never changes one, so it needs none of Iceberg's
// promotions.
type evolution struct{ lastID int }

func (e *evolution) takeID() int {
	e.lastID++
	return e.lastID
}

// extendFields returns the fields with the columns that they lack. Fields that others have added
// stay, and get nulls.
func (e *evolution) extendFields(fields []iceberg.NestedField, columns []*rows.Column) ([]iceberg.NestedField, error) {
	fields, positions := slices.Clone(fields), map[string]int{}
	for i, f := range fields {
		positions[f.Name] = i
	}
	for _, c := range columns {
		if _, exists := positions[c.Name]; !exists {
			positions[c.Name] = len(fields)
			fields = append(fields, iceberg.NestedField{ID: e.takeID(), Name: c.Name})
		}
	}
	for _, c := range columns {
		f := &fields[positions[c.Name]]
		var err error
		if f.Type, err = e.extendType(f.Type, c); err != nil {
			return nil, fmt.Errorf("column %s: %w", c.Name, err)
		}
	}
	return fields, nil
}

// extendType returns the type of a column, whose present type may be nil.
func (e *evolution) extendType(present iceberg.Type, c *rows.Column) (_ iceberg.Type, err error) {
	if present == nil {
		present = e.startType(c)
	}
	switch t := present.(type) {
	case *iceberg.StructType:
		if c.Kind == shape.Record {
			fields, err := e.extendFields(t.FieldList, c.Fields)
			return &iceberg.StructType{FieldList: fields}, err
		}
	case *iceberg.ListType:
		if list := *t; c.Kind == shape.List {
			list.Element, err = e.extendType(t.Element, c.Items)
			return &list, err
		}
	case *iceberg.MapType:
		if m := *t; c.Kind == shape.Map && t.KeyType.Equals(iceberg.PrimitiveTypes.String) {
			m.ValueType, err = e.extendType(t.ValueType, c.Items)
			return &m, err
		}
	default:
		if want := toPrimitive(c); want != nil && t.Equals(want) {
			return t, nil
		}
	}
	return nil, fmt.Errorf("the table has it as %s, which cannot hold values of the kind %s: rename it: %w",
		present.Type(), c.Kind, ledger.ErrUnfit)
}

// startType returns the type of a new column, without its children.
func (e *evolution) startType(c *rows.Column) iceberg.Type {
	switch c.Kind {
	case shape.Record:
		return &iceberg.StructType{}
	case shape.List:
		return &iceberg.ListType{ElementID: e.takeID()}
	case shape.Map:
		return &iceberg.MapType{KeyID: e.takeID(), KeyType: iceberg.PrimitiveTypes.String, ValueID: e.takeID()}
	}
	return toPrimitive(c)
}

// toPrimitive returns nil for a nested column.
func toPrimitive(c *rows.Column) iceberg.Type {
	types := iceberg.PrimitiveTypes
	switch c.Kind {
	case shape.Boolean:
		return types.Bool
	case shape.Integer:
		return types.Int64
	case shape.Unsigned:
		return iceberg.DecimalTypeOf(unsignedDigits, 0)
	case shape.Double:
		return types.Float64
	case shape.Decimal:
		return iceberg.DecimalTypeOf(rows.DecimalDigits, c.Scale)
	case shape.String, shape.JSON, shape.Time:
		return types.String
	case shape.Bytes:
		return types.Binary
	case shape.Date:
		return types.Date
	case shape.Timestamp:
		return types.TimestampTz
	case shape.LocalTimestamp:
		return types.Timestamp
	}
	return nil
}
