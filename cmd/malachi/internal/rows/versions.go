package rows

// This file decides which versions of a schema the columns are made for, and in which order.

import (
	"cmp"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

const (
	// maxEntries bounds the versions and sources of a mapping. The fields of further schemas are
	// matched only by their names.
	maxEntries = 10 * maxColumns
	// subjectName relates the JSON schemas of the topic's subject, whose titles can change freely.
	subjectName = "/"
)

// version is a type of value in one schema.
type version struct {
	schema.Compiled
	declared *shape.Type
	// names are those of Family.Names.
	names []string
}

// describeVersion returns nil for a schema without a shape.
func describeVersion(s schema.Compiled, message string) *version {
	describer, ok := s.Schema.(shape.Describer)
	if !ok {
		return nil
	}
	v := &version{Compiled: s, declared: describer.Describe(message)}
	switch s.Type {
	case schema.Protobuf:
		v.names = []string{message}
	case schema.JSON:
		v.names = []string{schema.NameType(s.Schema, nil)}
	default:
		for _, t := range v.declared.ListAlternatives() {
			for _, name := range append([]string{t.Name}, t.Aliases...) {
				if name != "" {
					v.names = append(v.names, cutNamespace(name))
				}
			}
		}
		if len(v.names) == 0 {
			v.names = []string{""}
		}
	}
	return v
}

func (f *Family) isRelated(v *version) bool {
	return f.Type == v.Type && slices.ContainsFunc(v.names, func(name string) bool {
		return slices.Contains(f.Names, name)
	})
}

// bindVersion returns the binding of a type of value, and the position of its family or -1.
func (c *Converter) bindVersion(s schema.Compiled, message string) (_ *binding, family int) {
	v := describeVersion(s, message)
	if v == nil {
		return nil, -1
	}
	defer c.settle()
	family = slices.IndexFunc(c.Families, func(f *Family) bool {
		return f.isRelated(v) && slices.Contains(f.Schemas, s.ID)
	})
	if family < 0 && c.countEntries() < maxEntries {
		family = c.adopt(v, message)
	}
	// This comes last, because a later version can have replaced the columns.
	return c.runBinder(v, family, false), family
}

// adopt makes the columns for a version that is met for the first time, and returns its family.
func (c *Converter) adopt(v *version, message string) (family int) {
	history := c.decoder.ListVersions(c.subject)
	position := slices.Index(history, v.ID)
	if v.Type == schema.JSON && position >= 0 {
		v.names = append(v.names, subjectName)
	}
	family = slices.IndexFunc(c.Families, func(f *Family) bool { return f.isRelated(v) })
	isFirst := family < 0
	if isFirst {
		family, c.Families = len(c.Families), append(c.Families, &Family{Type: v.Type, Names: slices.Clone(v.names)})
	}
	f := c.Families[family]
	adoptEach := func(ids []schema.ID, claimsOnly bool) {
		for _, id := range ids {
			if other := c.findRelative(f, id, message); other != nil && c.countEntries() < maxEntries {
				f.add(other, history)
				c.runBinder(other, family, claimsOnly)
			}
		}
	}
	if isFirst && position >= 0 && slices.ContainsFunc(c.root.Fields, (*Column).isUnclaimed) {
		adoptEach(history[:position], true) // 0.8.0 did not store which versions it has seen
	}
	if position >= 0 {
		adoptEach(f.listSkipped(history, position), false)
	}
	f.add(v, history)
	c.runBinder(v, family, false)
	// An export starts with the columns that later records will need, so that it need not stop.
	if isFirst && position >= 0 && c.format != Iceberg && !c.hasRowsOf(family) {
		adoptEach(history[position+1:], false)
	}
	return family
}

// hasRowsOf reports whether a family has claimed a column of 0.8.0.
func (m *Mapping) hasRowsOf(family int) bool {
	return slices.ContainsFunc(m.root.Fields, func(c *Column) bool {
		return slices.ContainsFunc(c.Sources, func(s *Source) bool { return s.Family == family && !s.isNew })
	})
}

// listSkipped returns the versions between a family's and the one at a position, the nearest to the
// family first. They have no records, but their aliases can be the only link between two names.
func (f *Family) listSkipped(history []schema.ID, position int) []schema.ID {
	isKnown := func(id schema.ID) bool { return slices.Contains(f.Schemas, id) }
	for i := position - 1; i >= 0; i-- {
		if isKnown(history[i]) {
			return history[i+1 : position]
		}
	}
	later := history[position+1:]
	skipped := slices.Clone(later[:max(slices.IndexFunc(later, isKnown), 0)])
	slices.Reverse(skipped)
	return skipped
}

// findRelative returns a version of the topic's subject if it has the family's type, or else nil.
func (c *Converter) findRelative(f *Family, id schema.ID, message string) *version {
	s, err := c.decoder.FindSchema(id)
	if err != nil { // an outage has also stopped the decoder
		return nil
	}
	v := describeVersion(s, message)
	if v != nil && v.Type == schema.JSON {
		v.names = append(v.names, subjectName)
	}
	if v == nil || !f.isRelated(v) || (v.Type == schema.Protobuf && v.declared.Name == "") {
		return nil
	}
	return v
}

// add inserts a version. One that the subject lacks is placed by its ID.
func (f *Family) add(v *version, history []schema.ID) {
	for _, name := range v.names {
		if !slices.Contains(f.Names, name) {
			f.Names = append(f.Names, name)
		}
	}
	if slices.Contains(f.Schemas, v.ID) {
		return
	}
	position := slices.Index(history, v.ID)
	next := slices.IndexFunc(f.Schemas, func(other schema.ID) bool {
		if i := slices.Index(history, other); i >= 0 && position >= 0 {
			return position < i
		}
		return v.ID < other
	})
	if next < 0 {
		next = len(f.Schemas)
	}
	f.Schemas = slices.Insert(f.Schemas, next, v.ID)
}

func (c *Converter) runBinder(v *version, family int, claimsOnly bool) *binding {
	b := binder{Mapping: c.Mapping, id: v.ID, family: family, claimsOnly: claimsOnly, say: c.say}
	bound := b.bindValue(v.declared)
	c.hasChanged, c.err = c.hasChanged || b.hasChanged, cmp.Or(c.err, b.err)
	return bound
}

// settle ends the time in which new columns can change freely, because a row follows.
func (m *Mapping) settle() {
	m.root.visitRecords("", func(record *Column, _ string) {
		for _, c := range record.Fields {
			c.isNew = false
			for _, s := range c.Sources {
				s.isNew = false
			}
		}
	})
}
