package rows

import (
	"slices"

	"github.com/malachilog/malachi/internal/schema/shape"
)

const (
	// DecimalDigits is the precision of all decimal columns. Larger decimals become strings.
	DecimalDigits = 38
	// DecimalBytes holds DecimalDigits.
	DecimalBytes = 16
)

// Column holds the values of a field. Exports and tables store it. A record's cells are in the
// order of its columns, so only FinishRewrite removes or moves a column that rows have.
type Column struct {
	Name string `json:"name,omitempty"`
	// Field is the newest name in the schemas.
	Field string     `json:"field,omitempty"`
	Kind  shape.Kind `json:"kind"`
	Scale int        `json:"scale,omitempty"`
	// PerSecond is the unit of a time that a version of the schema gives as a number.
	PerSecond int64 `json:"per_second,omitempty"`
	// IsEmpty marks the JSON of a record without fields, which Parquet has no type for.
	IsEmpty bool `json:"empty,omitempty"`
	// IsNull marks the JSON of a field that has only had the type null. Any other type replaces it.
	IsNull bool `json:"null,omitempty"`
	// IsText marks a string that also has values of other types. No wider type follows it.
	IsText bool      `json:"text,omitempty"`
	Fields []*Column `json:"fields,omitempty"`
	Items  *Column   `json:"items,omitempty"`
	// Enums has the symbols of a string, for each family whose field has been a Protobuf enum.
	Enums []*Enum `json:"enums,omitempty"`

	// ID is the field ID in an Iceberg table, or 0.
	ID int `json:"id,omitempty"`
	// IsTypeName marks the column that names the type of its record.
	IsTypeName bool `json:"type_name,omitempty"`
	// Sources are the fields of the schemas that the column holds. A column of 0.8.0 has none until
	// one of its schemas is met again.
	Sources []*Source `json:"sources,omitempty"`
	// Released is the name of the field for which 0.8.0 has made the column, if it has.
	Released string `json:"released,omitempty"`

	// IsPending means that earlier rows lack their cells until a rewrite has ended.
	IsPending bool `json:"pending,omitempty"`
	// Into, if not 0, is the position of another column of the same field in the record, counted
	// from 1. If IsRetired, a rewrite moves this column's cells there. Otherwise 0.8.0 has split
	// the field, and only a repair retires this column.
	Into      int  `json:"into,omitempty"`
	IsRetired bool `json:"retired,omitempty"`
	// Strays are the exceptions to Into, whose cells a rewrite moves to their own fields' columns.
	Strays []Stray `json:"strays,omitempty"`

	// reserved has the names of the fields that other engines have added to a table's record.
	reserved []string
	// wasUnclaimed means that only 0.8.0 had filled the column when the mapping was restored.
	wasUnclaimed bool
	// isNew means that no row has the column yet, so it can change freely.
	isNew bool
	// isRenamed means that the schema which is being bound has renamed the field of an export.
	isRenamed bool
}

var leafKinds = []shape.Kind{
	shape.Boolean, shape.Integer, shape.Unsigned, shape.Double, shape.Decimal, shape.String, shape.JSON, shape.Bytes,
	shape.Date, shape.Time, shape.Timestamp, shape.LocalTimestamp,
}

// isValid checks a stored column.
func (c *Column) isValid(families int) bool {
	if c == nil || slices.ContainsFunc(c.Sources, func(s *Source) bool { return !s.isValid(families) }) ||
		slices.ContainsFunc(c.Enums, func(e *Enum) bool { return !e.isValid(families) }) ||
		slices.ContainsFunc(c.Strays, func(s Stray) bool { return !s.isValid(families) }) {
		return false
	}
	switch c.Kind {
	case shape.Record:
		return len(c.Fields) > 0 && c.hasValidFields(families)
	case shape.List, shape.Map:
		return c.Items.isValid(families)
	default:
		const nanos = 1e9
		return c.Scale >= 0 && c.Scale <= DecimalDigits && c.PerSecond >= 0 && c.PerSecond <= nanos &&
			slices.Contains(leafKinds, c.Kind)
	}
}

func (c *Column) hasValidFields(families int) bool {
	return !slices.ContainsFunc(c.Fields, func(f *Column) bool {
		return !f.isValid(families) || f.Into < 0 || f.Into > len(c.Fields) || (f.IsRetired && f.Into == 0)
	})
}

// count returns the number of columns in and below c, without the retired ones.
func (c *Column) count() int {
	n := 1
	if c.Items != nil {
		n += c.Items.count()
	}
	for _, f := range c.Fields {
		if !f.IsRetired {
			n += f.count()
		}
	}
	return n
}

// findLeaf returns the column of the innermost items of a list or a map, and otherwise c.
func (c *Column) findLeaf() *Column {
	for c.Items != nil {
		c = c.Items
	}
	return c
}

// visitRecords calls visit for each record in and below c, outer ones first. prefix is the path of
// the record, with a dot at its end unless it is empty.
func (c *Column) visitRecords(prefix string, visit func(record *Column, prefix string)) {
	record := c.findLeaf()
	if record.Kind != shape.Record {
		return
	}
	visit(record, prefix)
	for _, f := range record.Fields {
		if f.findLeaf().Kind == shape.Record {
			f.visitRecords(prefix+f.Field+".", visit)
		}
	}
}

// isUnclaimed reports whether 0.8.0 has made the column, and no schema has been matched with it.
func (c *Column) isUnclaimed() bool { return len(c.Sources) == 0 && c.Into == 0 && !c.isNew }

// isRemoved reports whether the newest versions all lack the column's field.
func (c *Column) isRemoved() bool {
	return len(c.Sources) > 0 && !slices.ContainsFunc(c.Sources, func(s *Source) bool { return s.Until == 0 })
}

// listSources returns the sources that a record type has in the versions that were met.
func (c *Column) listSources(family int, record string) (sources []*Source) {
	for _, s := range c.Sources {
		if s.Family == family && s.Record == record && s.Since != 0 {
			sources = append(sources, s)
		}
	}
	return sources
}

// listDuplicates returns the positions of the columns into which 0.8.0 has split a record's field.
func (c *Column) listDuplicates(position int) (duplicates []int) {
	for i, f := range c.Fields {
		if f.Into == position+1 && !f.IsRetired {
			duplicates = append(duplicates, i)
		}
	}
	return duplicates
}

// dropRetired removes the retired columns of a record.
func (c *Column) dropRetired() { c.dropFields(func(f *Column) bool { return f.IsRetired }) }

func (c *Column) dropFields(isDropped func(*Column) bool) {
	positions, kept := make([]int, len(c.Fields)+1), []*Column{}
	for i, f := range c.Fields {
		if !isDropped(f) {
			kept = append(kept, f)
			positions[i+1] = len(kept)
		}
	}
	for _, f := range kept {
		f.Into = positions[f.Into]
	}
	c.Fields = kept
}
