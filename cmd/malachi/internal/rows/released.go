package rows

// This file finds the cells of 0.8.0 whose meaning depends on their row's version. That release
// chose a column by the field's name, and gave each row the symbols of its own version.

import (
	"fmt"
	"maps"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/avro"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// Stray is a field whose cells 0.8.0 has put into another field's column, in the rows of a version.
type Stray struct {
	// Family is a position in Mapping.Families.
	Family  int       `json:"family,omitempty"`
	Version schema.ID `json:"version"`
	Field   string    `json:"field"`
	Number  int       `json:"number,omitempty"`
}

func (s Stray) isValid(families int) bool { return s.Family >= 0 && s.Family < families }

// markReleased notes which columns 0.8.0 has made, before schemas are matched with them.
func (m *Mapping) markReleased() {
	m.root.visitRecords("", func(record *Column, _ string) {
		for _, c := range record.Fields {
			if c.isUnclaimed() {
				c.Released, c.wasUnclaimed = c.Field, true
			}
		}
	})
}

// wrapBranches gives the records of a union their columns, even if it also has other types. 0.8.0
// has put such a union into valueField, where it stays if that is the only column.
func (c *Converter) wrapBranches(s schema.Compiled) schema.Compiled {
	columns := c.root.Fields
	if len(columns) != 1 || columns[0].Released != valueField || !columns[0].isAnyJSON() {
		s.Schema = avro.WrapBranches(s.Schema)
	}
	return s
}

// mayHaveReleasedRows reports whether 0.8.0 can have written rows of a family that is met for the
// first time, in a version or in the earlier ones.
func (c *Converter) mayHaveReleasedRows(f *Family, v *version, h history, earlier []schema.ID) bool {
	isTypeName := func(f shape.Field) bool { return f.IsTypeName }
	isOneOfSeveral := v.Type == schema.Protobuf && slices.ContainsFunc(v.declared.Fields, isTypeName)
	if c.format == Iceberg || !isOneOfSeveral || !slices.Contains(h.ids, v.ID) {
		return slices.ContainsFunc(c.root.Fields, (*Column).isUnclaimed)
	}
	// The messages of a file share columns, but 0.8.0 has made one for every field that it has met.
	isReleased := map[string]bool{}
	for _, column := range c.root.Fields {
		isReleased[column.Released] = true
	}
	hasColumns := func(v *version) bool {
		return v != nil && !slices.ContainsFunc(v.declared.Fields, func(f shape.Field) bool {
			return !isReleased[f.Name] && !f.IsTypeName
		})
	}
	delete(isReleased, "")
	return len(isReleased) > 0 && (hasColumns(v) || slices.ContainsFunc(earlier, func(id schema.ID) bool {
		return hasColumns(c.findRelative(f, h, id, v.names[0]))
	}))
}

// tookInRelease reports whether 0.8.0 has put the values of a type into a table's column.
func (c *Column) tookInRelease(want *Column) bool {
	isPair := func(a, b shape.Kind) bool { return (c.Kind == a && want.Kind == b) || (c.Kind == b && want.Kind == a) }
	if c.Items != nil && c.Kind == want.Kind {
		return c.Items.tookInRelease(want.Items)
	}
	return (c.Kind == want.Kind && c.Scale == want.Scale) || (c.Kind == shape.Double && want.Kind == shape.Integer) ||
		isPair(shape.Integer, shape.Unsigned) || isPair(shape.String, shape.Bytes)
}

// learnMarks notes what the JSON in a column of 0.8.0 stands for, which that release did not store.
func (c *Column) learnMarks(want *Column) {
	if c.isUnclaimed() && c.tookInRelease(want) {
		leaf := c.findLeaf()
		leaf.IsEmpty, leaf.IsNull = want.findLeaf().IsEmpty, want.findLeaf().IsNull
	}
}

// listReleasedJSON returns the fields of a record for which 0.8.0 has made a column of any JSON.
func (c *Column) listReleasedJSON() map[string]bool {
	names := map[string]bool{}
	for _, f := range c.Fields {
		if f.Released != "" && f.findLeaf().isAnyJSON() {
			names[f.Released] = true
		}
	}
	return names
}

// noteStrays finds the fields of a bound record whose names lead to other fields' columns.
func (m *matcher) noteStrays(record *binding) {
	for _, f := range m.declared.Fields {
		bound := record.fields[f.Name]
		used := slices.IndexFunc(m.record.Fields, func(c *Column) bool {
			return c.wasUnclaimed && c.Released == f.Name && c.tookInRelease(m.sketchFor(c, f.Type))
		})
		if bound == nil || used < 0 || m.findPrimary(used) == m.findPrimary(bound.index) {
			continue
		}
		c, stray := m.record.Fields[used], Stray{Family: m.family, Version: m.id, Field: f.Name, Number: f.Number}
		if !c.isUnclaimed() && !slices.Contains(c.Strays, stray) {
			c.Strays = append(c.Strays, stray)
		}
	}
}

// findOwner returns the position of a stray field's own column in a record, or -1.
func (m *Mapping) findOwner(record *Column, stray Stray) int {
	return slices.IndexFunc(record.Fields, func(c *Column) bool {
		return c.Into == 0 && slices.ContainsFunc(c.Sources, func(s *Source) bool {
			return s.Family == stray.Family && s.key() == newKey(stray.Field, stray.Number) && s.Since != 0 &&
				m.Families[s.Family].hasField([]*Source{s}, stray.Version)
		})
	})
}

// followReleased ends the matching of the versions that 0.8.0 has written rows of. It retires the
// columns whose cells depend on their versions, and describes the faults of the rows.
func (m *Mapping) followReleased(versions []schema.ID) (faults []string, hasRetired bool) {
	m.root.visitRecords("", func(record *Column, prefix string) {
		for position, c := range record.Fields {
			c.Strays = slices.DeleteFunc(c.Strays, func(s Stray) bool { return !slices.Contains(versions, s.Version) })
			for _, stray := range c.Strays {
				if owner := m.findOwner(record, stray); owner >= 0 {
					m.makePending(record.Fields[owner])
					faults = append(faults, fmt.Sprintf("the column of the field %q also has the field %q of schema %d",
						prefix+c.Field, prefix+stray.Field, stray.Version))
				}
			}
			hasOtherSymbols, hasRenamedSymbols := c.findLeaf().compareReleased(versions)
			if c.IsRetired {
				continue
			}
			if hasOtherSymbols {
				faults = append(faults, fmt.Sprintf("older rows can lack the newest symbols of the field %q",
					prefix+c.Field))
			}
			if hasRenamedSymbols || len(c.Strays) > 0 {
				m.retire(record, position, c.withType(c))
				hasRetired = true
			} else if len(c.findLeaf().Enums) > 0 {
				c.Sources = c.withType(c).Sources // the defaults can have earlier symbols
			}
			for _, e := range record.Fields[position].findLeaf().Enums {
				e.Released = nil
			}
		}
	})
	return faults, hasRetired
}

// compareReleased reports whether one of some versions has other symbols than a column, and whether
// it has another symbol for a number. It reduces each Enum.Released to such symbols.
func (c *Column) compareReleased(versions []schema.ID) (hasOther, hasRenamed bool) {
	for _, e := range c.Enums {
		differences := map[schema.ID]map[int32]string{}
		for id, symbols := range e.Released {
			renamed := maps.Clone(symbols)
			maps.DeleteFunc(renamed, func(number int32, symbol string) bool { return e.Symbols[number] == symbol })
			if len(renamed) > 0 {
				differences[id] = renamed
			}
			if slices.Contains(versions, id) {
				hasOther = hasOther || !maps.Equal(symbols, e.Symbols)
				hasRenamed = hasRenamed || len(renamed) > 0
			}
		}
		e.Released = differences
	}
	return hasOther, hasRenamed
}
