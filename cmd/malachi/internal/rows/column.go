package rows

import (
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/schema/shape"
)

// Schemas come from tenants, and a small one can describe a huge tree.
const (
	// maxColumns counts those at all levels. Further fields get none.
	maxColumns = 2000
	// maxColumnDepth is the level at which a value becomes JSON text.
	maxColumnDepth = 20
	// maxBindings bounds the fields that are looked at for one schema.
	maxBindings = 5 * maxColumns
	// maxNameBytes is the longest name of a field that gets a column.
	maxNameBytes = 255
	// DecimalDigits is the precision of all decimal columns. Larger decimals become strings.
	DecimalDigits = 38
	// DecimalBytes holds DecimalDigits.
	DecimalBytes = 16
	// unknownPrecision is what Kafka Connect declares for a decimal without a precision.
	unknownPrecision = 64
	// widestScale is the scale for decimals that each have their own. It leaves room for any 64-bit
	// integer before the point.
	widestScale = 18
)

// Column holds the values of a field. Exports and tables store it. Columns are never removed or
// reordered, and the only change of a kind is from Integer to Double.
type Column struct {
	Name string `json:"name,omitempty"`
	// Field is the name in the schemas. A field has several columns if its type has changed.
	Field  string     `json:"field,omitempty"`
	Kind   shape.Kind `json:"kind"`
	Scale  int        `json:"scale,omitempty"`
	Fields []*Column  `json:"fields,omitempty"`
	Items  *Column    `json:"items,omitempty"`
}

var leafKinds = []shape.Kind{
	shape.Boolean, shape.Integer, shape.Unsigned, shape.Double, shape.Decimal, shape.String, shape.JSON, shape.Bytes,
	shape.Date, shape.Time, shape.Timestamp, shape.LocalTimestamp,
}

// AreValid checks stored columns.
func AreValid(columns []*Column) bool {
	return !slices.ContainsFunc(columns, func(c *Column) bool {
		switch {
		case c == nil:
			return true
		case c.Kind == shape.Record:
			return len(c.Fields) == 0 || !AreValid(c.Fields)
		case c.Kind == shape.List || c.Kind == shape.Map:
			return !AreValid([]*Column{c.Items})
		}
		return c.Scale < 0 || c.Scale > DecimalDigits || !slices.Contains(leafKinds, c.Kind)
	})
}

// count returns the number of columns in and below c.
func (c *Column) count() int {
	n := 1
	if c.Items != nil {
		n += c.Items.count()
	}
	for _, f := range c.Fields {
		n += f.count()
	}
	return n
}

// binding says where the values of one type of one schema go.
type binding struct {
	column *Column
	kind   shape.Kind // of the values, which can differ from that of the column
	index  int        // of the column in its record
	items  *binding
	fields map[string]*binding
	// defaults are the fields whose absence means the cell absent.
	defaults []*binding
	absent   any
}

// binder fits the types of one schema into the columns, which it extends.
type binder struct {
	format   Format
	free     int // columns
	bindings int
	path     []*shape.Type // the enclosing types
	depth    int
	changed  bool
}

// resolve returns the type that a column needs, and the schema's own types that it stands for.
func (b *binder) resolve(c *Column, t *shape.Type) (*shape.Type, []*shape.Type) {
	alternatives := t.ListAlternatives()
	isRecursive := slices.ContainsFunc(alternatives, func(t *shape.Type) bool { return slices.Contains(b.path, t) })
	// A column that an earlier version made for a decimal keeps its kind, and so stays filled.
	mayBeDecimal := c.Kind == "" || c.Kind == shape.Decimal
	switch t = shape.Merge(alternatives); {
	case mayBeDecimal && t.IsDecimal:
		t = &shape.Type{Kind: shape.Decimal, Scale: widestScale}
	case mayBeDecimal && t.Kind == shape.Decimal && t.Precision == unknownPrecision && t.Scale <= widestScale:
	case t.Kind == shape.Decimal && t.Precision > DecimalDigits,
		t.Kind == shape.Time && b.format == Iceberg: // Spark cannot read a table that has such a column
		t = &shape.Type{Kind: shape.String}
	case isRecursive, t.Kind == shape.Record && len(t.Fields) == 0,
		b.depth >= maxColumnDepth && (t.Kind == shape.Record || t.Kind == shape.List || t.Kind == shape.Map):
		t = &shape.Type{Kind: shape.JSON}
	}
	return t, alternatives
}

// takes reports whether a column can hold the values of a type, if it is not a list or a map.
func (c *Column) takes(t *shape.Type) bool {
	isPair := func(a, b shape.Kind) bool { return (c.Kind == a && t.Kind == b) || (c.Kind == b && t.Kind == a) }
	return (c.Kind == t.Kind && c.Scale == t.Scale) ||
		isPair(shape.Integer, shape.Double) ||
		isPair(shape.Integer, shape.Unsigned) || isPair(shape.String, shape.Bytes)
}

// bind returns nil if the column cannot hold the type. A column without a kind is new.
func (b *binder) bind(c *Column, declared *shape.Type) *binding {
	if b.bindings++; b.bindings > maxBindings {
		return nil
	}
	t, alternatives := b.resolve(c, declared)
	switch {
	case c.Kind == "" && b.free <= 0, c.Kind != "" && !c.takes(t):
		return nil
	case c.Kind == "":
		c.Kind, c.Scale, b.free = t.Kind, t.Scale, b.free-1
	case c.Kind == shape.Integer && t.Kind == shape.Double:
		if b.format == Iceberg { // it cannot widen a long to a double
			return nil
		}
		c.Kind, b.changed = shape.Double, true
	}
	outer := b.path
	b.path, b.depth = append(b.path, alternatives...), b.depth+1
	defer func() { b.path, b.depth = outer, b.depth-1 }()
	out := &binding{column: c, kind: t.Kind}
	switch t.Kind {
	case shape.List, shape.Map:
		if c.Items == nil {
			c.Items = new(Column)
		}
		if out.items = b.bind(c.Items, t.Items); out.items == nil {
			return nil
		}
	case shape.Record:
		b.bindFields(out, t.Fields)
		if len(c.Fields) == 0 { // Parquet has no empty groups
			return nil
		}
	}
	return out
}

func (b *binder) bindFields(record *binding, fields []shape.Field) {
	record.fields = map[string]*binding{}
	for _, f := range fields {
		bound := b.bindField(record.column, f)
		if bound == nil {
			continue
		}
		record.fields[f.Name] = bound
		if f.Absent != "" {
			bound.absent = (&cellReader{in: newJSONDecoder([]byte(f.Absent))}).read(bound)
			record.defaults = append(record.defaults, bound)
		}
	}
}

// bindField uses the first column of the field that can hold its type, or else adds one.
func (b *binder) bindField(record *Column, f shape.Field) (bound *binding) {
	for i, c := range record.Fields {
		if c.Field != f.Name {
			continue
		}
		if bound = b.bind(c, f.Type); bound != nil {
			bound.index = i
			return bound
		}
	}
	c := &Column{Field: f.Name}
	if len(f.Name) > maxNameBytes {
		return nil
	} else if bound = b.bind(c, f.Type); bound != nil {
		c.Name, bound.index = b.chooseName(record, f.Name), len(record.Fields)
		record.Fields, b.changed = append(record.Fields, c), true
	}
	return bound
}

// chooseName returns a name that is free even for engines that ignore case. At the top, the columns
// of the record itself and the format's own names are taken.
func (b *binder) chooseName(record *Column, field string) string {
	taken := record.Fields
	if b.depth == 1 {
		taken = slices.Concat(taken, b.format.ListRecordColumns())
		for _, name := range b.format.listReservedNames() {
			taken = append(taken, &Column{Name: name})
		}
	}
	field = b.format.adaptName(field)
	name := field
	hasName := func(c *Column) bool { return strings.EqualFold(c.Name, name) }
	for n := 2; name == "" || slices.ContainsFunc(taken, hasName); n++ {
		name = fmt.Sprint(field, "_", n)
	}
	return name
}
