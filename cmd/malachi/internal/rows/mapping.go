package rows

import (
	"slices"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// Mapping says which column each field of the values' schemas has, in one export or table. It is
// not safe for concurrent use.
type Mapping struct {
	// Families is stored beside Columns.
	Families []*Family
	// LowersNames makes the names of new columns lower case.
	LowersNames bool

	format Format
	root   Column
	// hasNewRewrite means that a column has become pending since the mapping was restored.
	hasNewRewrite bool
}

// Family is a type of value, with the versions of its schema that the columns are made for.
type Family struct {
	Type schema.Type `json:"type"`
	// Names has those of the type in all versions. A union has several.
	Names []string `json:"names"`
	// Schemas is ordered by version, which IDs need not be.
	Schemas []schema.ID `json:"schemas"`
	// FirstNames has the Source.Record of each renamed record type, by its other names.
	FirstNames map[string]string `json:"first_names,omitempty"`
	// HasUndeclared means that a row has a member that its JSON schema does not declare.
	HasUndeclared bool `json:"undeclared,omitempty"`
}

// findFirstName returns the value of Source.Record for a record type. known has the candidates.
func (f *Family) findFirstName(name string, known []string) string {
	if first, isRenamed := f.FirstNames[name]; isRenamed && !slices.Contains(known, name) {
		return first
	}
	return name
}

// precedes reports whether a schema is an earlier version than another. Every version precedes 0.
func (f *Family) precedes(a, b schema.ID) bool {
	return b == 0 || (a != 0 && slices.Index(f.Schemas, a) < slices.Index(f.Schemas, b))
}

// findNeighbor returns the version before one for the step -1, and the version after it for 1. It
// returns 0 if there is none.
func (f *Family) findNeighbor(id schema.ID, step int) schema.ID {
	if i := slices.Index(f.Schemas, id) + step; i >= 0 && i < len(f.Schemas) {
		return f.Schemas[i]
	}
	return 0
}

// hasField reports whether a version has one of the sources of a column.
func (f *Family) hasField(sources []*Source, id schema.ID) bool {
	return id != 0 && slices.ContainsFunc(sources, func(s *Source) bool {
		return !f.precedes(id, s.Since) && f.precedes(id, s.Until)
	})
}

// findAddition returns the next of a column's sources after a version that has none of them, or
// nil.
func (f *Family) findAddition(sources []*Source, id schema.ID) (next *Source) {
	if f.hasField(sources, id) {
		return nil
	}
	for _, s := range sources {
		if f.precedes(id, s.Since) && (next == nil || f.precedes(s.Since, next.Since)) {
			next = s
		}
	}
	return next
}

// Source is a field of one record type of a family.
type Source struct {
	// Family is a position in Mapping.Families.
	Family int `json:"family,omitempty"`
	// Record is the name of the type that has the field, without its namespace.
	Record string `json:"record,omitempty"`
	Field  string `json:"field"`
	// Number identifies a Protobuf field. Any other field is identified by its name.
	Number int `json:"number,omitempty"`
	// Since is the earliest version that is known to have the field, or 0 if only an alias names
	// it. Until, if not 0, is the first later version that lacks its name or number.
	Since schema.ID `json:"since,omitempty"`
	Until schema.ID `json:"until,omitempty"`
	// IsAdded means that the version before Since is known to lack it.
	IsAdded bool `json:"added,omitempty"`
	// Default is the JSON of the cell in the versions before Since that lack the field.
	Default string `json:"default,omitempty"`
	// IsDefaultLost means that the default was too large to store, so those versions do not fit.
	IsDefaultLost bool `json:"default_lost,omitempty"`

	// ownDefaults has the JSON that 0.8.0 has stored as null, by the version that declares it.
	ownDefaults map[schema.ID]string
	// isNew means that no row has the field yet.
	isNew bool
}

func (s *Source) isValid(families int) bool { return s != nil && s.Family >= 0 && s.Family < families }

// RestoreMapping takes ownership of stored columns and families, which are empty for a new export
// or table. It returns false if they are damaged.
func RestoreMapping(format Format, columns []*Column, families []*Family) (_ *Mapping, ok bool) {
	m := &Mapping{Families: families, format: format, root: Column{Kind: shape.Record, Fields: columns}}
	isDamaged := func(f *Family) bool { return f == nil || len(f.Names) == 0 }
	if slices.ContainsFunc(families, isDamaged) || !m.root.hasValidFields(len(families)) {
		return m, false
	}
	m.markReleased()
	return m, true
}

// Columns returns the columns of the values' fields so far.
func (m *Mapping) Columns() []*Column { return m.root.Fields }

// Layout returns the record that describes the cells of a row. It shares the mapping's columns.
func (m *Mapping) Layout() *Column {
	return &Column{Kind: shape.Record, Fields: append(m.format.ListRecordColumns(), m.root.Fields...)}
}

// HasNewRewrite reports whether the rows so far have come to need a rewrite since RestoreMapping.
func (m *Mapping) HasNewRewrite() bool { return m.hasNewRewrite }

// HasNestedRetired reports whether a record below the row has a retired column.
func (m *Mapping) HasNestedRetired() (has bool) {
	m.root.visitRecords("", func(record *Column, _ string) {
		has = has ||
			(record != &m.root && slices.ContainsFunc(record.Fields, func(c *Column) bool { return c.IsRetired }))
	})
	return has
}

// FinishRewrite declares that a Filler has found nothing left to do in any row.
func (m *Mapping) FinishRewrite() {
	m.root.visitRecords("", func(record *Column, _ string) {
		record.dropRetired()
		for _, c := range record.Fields {
			c.IsPending = false
		}
	})
	m.hasNewRewrite = false
}

// listRecordTypes returns the types that a family has in a record column, earliest version first.
func (m *Mapping) listRecordTypes(record *Column, family int) (names []string) {
	var earliest schema.ID
	for _, c := range record.Fields {
		for _, s := range c.Sources {
			if s.Family != family || s.Since == 0 {
				continue
			}
			if s.Since != earliest && m.Families[family].precedes(s.Since, earliest) {
				earliest = s.Since
				names = slices.DeleteFunc(names, func(name string) bool { return name == s.Record })
				names = slices.Insert(names, 0, s.Record)
			} else if !slices.Contains(names, s.Record) {
				names = append(names, s.Record)
			}
		}
	}
	return names
}

// listSchemas returns the versions of all families.
func (m *Mapping) listSchemas() (ids []schema.ID) {
	for _, f := range m.Families {
		ids = append(ids, f.Schemas...)
	}
	return ids
}

// countEntries returns the number of versions and sources, which the stored state grows with.
func (m *Mapping) countEntries() (n int) {
	for _, f := range m.Families {
		n += len(f.Schemas) + len(f.Names) + len(f.FirstNames)
	}
	m.root.visitRecords("", func(record *Column, _ string) {
		for _, c := range record.Fields {
			n += len(c.Sources)
		}
	})
	return n
}
