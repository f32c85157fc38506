package rows

// This file says which type holds the values of two others, and converts cells to it.

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// widerKinds has the kind for the values of two kinds, if that is neither text nor JSON. A decimal
// here has no digits after the point.
var widerKinds = map[[2]shape.Kind]shape.Kind{
	{shape.Integer, shape.Double}:           shape.Double,
	{shape.Boolean, shape.Integer}:          shape.Integer,
	{shape.Boolean, shape.Unsigned}:         shape.Unsigned,
	{shape.Boolean, shape.Decimal}:          shape.Decimal,
	{shape.Integer, shape.Unsigned}:         shape.Decimal,
	{shape.Integer, shape.Decimal}:          shape.Decimal,
	{shape.Unsigned, shape.Decimal}:         shape.Decimal,
	{shape.String, shape.Bytes}:             shape.Bytes,
	{shape.Integer, shape.Date}:             shape.Date,
	{shape.Integer, shape.Time}:             shape.Time,
	{shape.Integer, shape.Timestamp}:        shape.Timestamp,
	{shape.Integer, shape.LocalTimestamp}:   shape.LocalTimestamp,
	{shape.LocalTimestamp, shape.Timestamp}: shape.Timestamp,
}

// suits reports whether a column takes the values of another without turning them into text.
func (c *Column) suits(other *Column) bool {
	leaf := c.findLeaf().Kind
	return c.takes(other) && ((leaf != shape.String && leaf != shape.JSON) || leaf == other.findLeaf().Kind)
}

// agrees reports whether the fields of two record types of a family can share a column.
func (c *Column) agrees(other *Column) bool {
	return c.IsNull || other.IsNull || c.classify() == other.classify()
}

// classify returns the same name for the types that keep their meaning in one column.
func (c *Column) classify() string {
	switch {
	case c.Items != nil:
		return string(c.Kind) + " of " + c.Items.classify()
	case c.isRecord():
		return "record"
	case c.Kind == shape.Integer || c.Kind == shape.Double:
		return "number"
	}
	return fmt.Sprint(c.describeType(), " ", c.Scale)
}

func (c *Column) isAnyJSON() bool { return c.Kind == shape.JSON && !c.IsEmpty && !c.IsNull }

func (c *Column) isRecord() bool { return c.Kind == shape.Record || c.IsEmpty }

func (c *Column) isScalar() bool { return c.Kind != shape.JSON && slices.Contains(leafKinds, c.Kind) }

// takes reports whether a column can hold the values of another. It ignores the fields of records.
func (c *Column) takes(other *Column) bool { return widen(c, other) == c }

// widen returns a type for the values of both columns, which is have itself if that will do. The
// result can share parts of its arguments, and a record in it has the fields of have.
func widen(have, want *Column) *Column {
	withItems := func(kind shape.Kind, items *Column) *Column {
		if kind == have.Kind && items == have.Items {
			return have
		}
		return &Column{Kind: kind, Items: items}
	}
	switch {
	case want.IsNull, have.IsNull && want.isAnyJSON():
		return have
	case have.IsNull:
		return want
	case have.isAnyJSON() && want.Kind == shape.String: // quotes would make its comparisons false
		return &Column{Kind: shape.String, IsText: true}
	case have.isAnyJSON():
		return have
	case have.Kind == want.Kind && have.Items != nil:
		return withItems(have.Kind, widen(have.Items, want.Items))
	case want.isAnyJSON(), have.Kind == shape.Map, want.Kind == shape.Map:
	case have.Kind == shape.List: // Protobuf reads a single value as a list
		return withItems(shape.List, widen(have.Items, want))
	case want.Kind == shape.List:
		return withItems(shape.List, widen(have, want.Items))
	case have.IsEmpty && want.Kind == shape.Record:
		return want
	case have.isRecord() && want.isRecord():
		return have
	case have.isScalar() && want.isScalar():
		return widenScalar(have, want)
	}
	return widenToText(have)
}

// widenToText returns a type for any value. After scalars, that is a string, because the quotes of
// JSON would make the comparisons of existing queries false.
func widenToText(have *Column) *Column {
	switch {
	case have.Kind == shape.String:
		return have
	case have.isScalar():
		return &Column{Kind: shape.String, IsText: true}
	}
	return &Column{Kind: shape.JSON}
}

func widenScalar(have, want *Column) *Column {
	if have.IsText || (have.Kind == want.Kind && have.Scale == want.Scale) {
		return have
	}
	wider := &Column{PerSecond: max(have.PerSecond, want.PerSecond)}
	if have.Scale == 0 && want.Scale == 0 {
		wider.Kind = cmp.Or(widerKinds[[2]shape.Kind{have.Kind, want.Kind}],
			widerKinds[[2]shape.Kind{want.Kind, have.Kind}])
	}
	hasNumbers := have.Kind == shape.Integer || want.Kind == shape.Integer
	lacksUnit := hasNumbers && timeLayouts[wider.Kind] != "" && wider.Kind != shape.Date && wider.PerSecond == 0
	switch {
	case wider.Kind == "" || lacksUnit:
		return widenToText(have)
	case wider.Kind == have.Kind:
		return have
	}
	return wider
}

// isPromotion reports whether only integers become doubles, which engines do as they read files.
func isPromotion(from, to *Column) bool {
	if from.Items != nil && from.Kind == to.Kind {
		return isPromotion(from.Items, to.Items)
	}
	return from.Kind == shape.Integer && to.Kind == shape.Double
}

// withType returns a new column for the same field as c, with a copy of another column's type.
func (c *Column) withType(t *Column) *Column {
	next := copyType(t)
	next.Name, next.Field, next.IsTypeName = c.Name, c.Field, c.IsTypeName
	next.Released, next.Into, next.isNew = c.Released, c.Into, c.isNew
	for _, s := range c.Sources {
		copied := *s
		if s.Default != "" {
			cell, _ := origin{s.Family, s.Since}.convertCell(readStored(c, s.Default), c, next)
			copied.Default = formatDefault(next, cell)
		}
		next.Sources = append(next.Sources, &copied)
	}
	return next
}

// copyType returns a column without a name. Nothing in it is retired, or has an ID.
func copyType(c *Column) *Column {
	copied := &Column{
		Kind: c.Kind, Scale: c.Scale, PerSecond: c.PerSecond, IsEmpty: c.IsEmpty, IsNull: c.IsNull, IsText: c.IsText,
	}
	if c.Items != nil {
		copied.Items = copyType(c.Items)
	}
	for _, e := range c.Enums {
		next := *e
		next.Unnamed = slices.Clone(e.Unnamed)
		copied.Enums = append(copied.Enums, &next)
	}
	for _, f := range c.Fields {
		field := f.withType(f)
		field.IsRetired = f.IsRetired
		copied.Fields = append(copied.Fields, field)
	}
	if c.Kind == shape.Record {
		copied.dropRetired()
	}
	return copied
}

// retire gives a record's field a new column. The old one keeps its cells until they are moved.
func (m *Mapping) retire(record *Column, position int, successor *Column) {
	old := record.Fields[position]
	old.Into, old.IsRetired = position+1, true
	record.Fields = append(record.Fields, old)
	record.Fields[position] = successor
	m.makePending(successor)
}

func (m *Mapping) makePending(c *Column) { c.IsPending, m.hasNewRewrite = true, true }

// origin is the version of the row that a cell is in. Its family is -1 if it is unknown.
type origin struct {
	family int
	id     schema.ID
}

// convertCell returns a cell for a column that takes its own. It is not exact if it was rounded, or
// is out of the new column's range.
func (o origin) convertCell(cell any, from, to *Column) (_ any, isExact bool) {
	switch {
	case cell == nil:
		return nil, true
	case to.Kind == shape.JSON:
		return string(appendCell(nil, from, cell, byField)), true
	case from.IsNull: // another engine has set the cell
		converted := readStored(to, cell.(string))
		return converted, converted != nil
	case to.Kind == shape.List && from.Kind != shape.List:
		if from.isImplicitZero(cell) {
			return []any{}, true
		}
		item, isExact := o.convertCell(cell, from, to.Items)
		return []any{item}, isExact
	case to.Items != nil:
		return o.convertItems(cell.([]any), from, to)
	case to.Kind == shape.Record:
		cells, _ := cell.([]any) // that of an empty record is JSON
		return o.convertFields(cells, from, to)
	}
	r := cellReader{in: newJSONDecoder(appendCell(nil, from, cell, byField))}
	converted := r.read(&binding{column: to, kind: from.Kind})
	if text, isText := converted.(string); isText && to.findEnum(o.family) != nil {
		converted = to.findEnum(o.family).translate(text, from.findEnum(o.family), o.id)
	}
	return converted, !r.isRounded && !r.hasMisfit
}

// isImplicitZero reports whether a cell stands for an absent Protobuf field.
func (c *Column) isImplicitZero(cell any) bool {
	text := formatDefault(c, cell)
	return slices.ContainsFunc(c.Sources, func(s *Source) bool { return s.Number != 0 && s.Default == text })
}

func (o origin) convertItems(cells []any, from, to *Column) (_ []any, isExact bool) {
	converted, isExact := slices.Clone(cells), true
	for i, cell := range cells {
		if isKey := to.Kind == shape.Map && i%2 == 0; !isKey {
			item, ok := o.convertCell(cell, from.Items, to.Items)
			converted[i], isExact = item, isExact && ok
		}
	}
	return converted, isExact
}

func (o origin) convertFields(cells []any, from, to *Column) (_ []any, isExact bool) {
	converted, isExact := make([]any, len(to.Fields)), true
	for i, f := range from.Fields {
		if i >= len(cells) || cells[i] == nil {
			continue
		}
		position := to.findCounterpart(f)
		if position < 0 || converted[position] != nil {
			isExact = false
			continue
		}
		cell, ok := o.convertCell(cells[i], f, to.Fields[position])
		converted[position], isExact = cell, isExact && ok
	}
	return converted, isExact
}

// findCounterpart returns the position of the column that takes the cells of a field of another
// record, or -1.
func (c *Column) findCounterpart(field *Column) int {
	for _, isSame := range []func(*Column) bool{
		func(f *Column) bool { return f.sharesSource(field, (*Source).isCopyOf) },
		func(f *Column) bool { return f.sharesSource(field, (*Source).hasKeyOf) },
		func(f *Column) bool { return f.Field == field.Field && f.Name == field.Name },
		func(f *Column) bool { return f.Field == field.Field },
	} {
		if i := slices.IndexFunc(c.Fields, func(f *Column) bool { return !f.IsRetired && isSame(f) }); i >= 0 {
			return i
		}
	}
	return -1
}

func (c *Column) sharesSource(other *Column, isSame func(a, b *Source) bool) bool {
	return slices.ContainsFunc(c.Sources, func(a *Source) bool {
		return slices.ContainsFunc(other.Sources, func(b *Source) bool { return isSame(a, b) })
	})
}

func (s *Source) hasKeyOf(other *Source) bool {
	return s.Family == other.Family && s.Record == other.Record && s.key() == other.key()
}

// isCopyOf tells apart the fields that have had the same name or number in different versions.
func (s *Source) isCopyOf(other *Source) bool { return s.hasKeyOf(other) && s.Since == other.Since }
