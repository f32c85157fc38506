package lake

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/apache/iceberg-go"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// unsignedDigits hold any unsigned integer of 64 bits. Iceberg has no such type.
const unsignedDigits = 20

// During a rewrite, no column has the field's name. A query of the field then fails, instead of
// omitting the rows that are in the other column (INV-I4).
const (
	pendingPrefix = rows.RewritePrefix + "new_"
	retiredPrefix = rows.RewritePrefix + "old_"
)

// docPrefix starts the doc of a column that does not have its field's name.
const docPrefix = "Holds the field "

// nameColumn returns the name that the column at a position of its record has in the table.
func nameColumn(c *rows.Column, position int) string {
	switch {
	case c.IsRetired:
		return fmt.Sprint(retiredPrefix, position, "_", c.Name)
	case c.IsPending:
		return pendingPrefix + c.Name
	}
	return c.Name
}

// adopt makes the attempt's schema that of a layout, and gives each column its field ID.
func (a *Attempt) adopt(layout *rows.Column) error {
	fields, err := a.evolution.extendFields(a.schema.Fields(), layout.Fields)
	if err != nil {
		return err
	}
	next := iceberg.NewSchemaWithIdentifiers(0, a.schema.IdentifierFieldIDs, fields...)
	if next.Equals(a.schema) {
		return nil
	}
	a.schema = next
	for _, s := range a.base.Schemas() {
		if next.Equals(s) { // a catalog would not add it again
			next.ID = s.ID
			break
		}
		next.ID = max(next.ID, s.ID+1)
	}
	return nil
}

// evolution adds, renames and drops the fields of a schema. It never changes a type, so it needs
// none of Iceberg's promotions.
type evolution struct{ lastID int }

func (e *evolution) takeID() int {
	e.lastID++
	return e.lastID
}

// extendFields returns the fields for some columns. Fields that others have added stay, and get
// nulls.
func (e *evolution) extendFields(fields []iceberg.NestedField, columns []*rows.Column) ([]iceberg.NestedField, error) {
	fields, err := renameFields(fields, columns)
	if err != nil {
		return nil, err
	}
	next := 0 // a new field follows that of the previous column, so a successor keeps its position
	for i, c := range columns {
		name := nameColumn(c, i)
		position := slices.IndexFunc(fields, func(f iceberg.NestedField) bool { return f.Name == name })
		if position < 0 {
			position = next
			added := iceberg.NestedField{ID: e.takeID(), Name: name, Doc: findFormerDoc(fields, columns, c)}
			fields = slices.Insert(fields, position, added)
		}
		if !c.IsRetired {
			next = position + 1
		}
		f := &fields[position]
		c.ID, f.Doc = f.ID, describeColumn(c, f.Doc)
		if f.Type, err = e.extendType(f.Type, c); err != nil {
			return nil, fmt.Errorf("column %s: %w", c.Name, err)
		}
		if !c.IsRetired {
			continue
		}
		if foreign := findForeignField(f.Type, c); foreign != "" {
			return nil, fmt.Errorf("column %s must be replaced, which would lose its field %s that another engine has "+
				"added: copy that field to a new top-level column, and drop it: %w", c.Name, foreign, ledger.ErrUnfit)
		}
	}
	return fields, nil
}

// findFormerDoc returns the comment on a field that a column replaces, or "".
func findFormerDoc(fields []iceberg.NestedField, columns []*rows.Column, successor *rows.Column) string {
	columns = slices.DeleteFunc(slices.Clone(columns), isRecordColumn) // Into does not count them
	position := slices.Index(columns, successor)
	for _, c := range columns {
		if !c.IsRetired || c.Into != position+1 {
			continue
		}
		for _, f := range fields {
			if f.ID == c.ID && f.Doc != "" && !strings.HasPrefix(f.Doc, docPrefix) {
				return f.Doc
			}
		}
	}
	return ""
}

// findForeignField returns the path of a field in a column's type that has no column, or "".
func findForeignField(t iceberg.Type, c *rows.Column) string {
	switch t := t.(type) {
	case *iceberg.ListType:
		return findForeignField(t.Element, c.Items)
	case *iceberg.MapType:
		return findForeignField(t.ValueType, c.Items)
	case *iceberg.StructType:
		for _, f := range t.FieldList {
			i := slices.IndexFunc(c.Fields, func(c *rows.Column) bool { return c.ID == f.ID })
			if i < 0 {
				return f.Name
			}
			if path := findForeignField(f.Type, c.Fields[i]); path != "" {
				return f.Name + "." + path
			}
		}
	}
	return ""
}

// renameFields returns a copy of the fields with the names of their columns, and without the
// retired fields whose columns are gone.
func renameFields(fields []iceberg.NestedField, columns []*rows.Column) (renamed []iceberg.NestedField, _ error) {
	names, isTaken := map[int]string{}, map[string]bool{}
	for i, c := range columns {
		names[c.ID] = nameColumn(c, i)
		if c.IsPending && !c.IsRetired { // a query of that name must fail
			isTaken[c.Name] = true
		}
	}
	for _, f := range fields {
		name, hasColumn := names[f.ID]
		if !hasColumn && strings.HasPrefix(f.Name, retiredPrefix) {
			continue
		}
		if f.Name = cmp.Or(name, f.Name); isTaken[f.Name] {
			return nil, fmt.Errorf("a field is now named %s, like a column that another engine has added: "+
				"rename that column: %w", f.Name, ledger.ErrUnfit)
		}
		renamed, isTaken[f.Name] = append(renamed, f), true
	}
	return renamed, nil
}

// isRecordColumn reports whether a column is one of the record's own, which have no field.
func isRecordColumn(c *rows.Column) bool { return c.Field == "" && len(c.Sources) == 0 }

// describeColumn returns the doc of a column. It keeps one that someone else has written.
func describeColumn(c *rows.Column, doc string) string {
	switch {
	case doc != "" && !strings.HasPrefix(doc, docPrefix):
		return doc
	case c.Name == c.Field || isRecordColumn(c):
		return ""
	}
	return docPrefix + `"` + c.Field + `".`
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
	return nil, fmt.Errorf("the table has it as %s, which cannot hold values of the kind %s: "+
		"rename it if another engine has added it, or else drop it: %w", present.Type(), c.Kind, ledger.ErrUnfit)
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
