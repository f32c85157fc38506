package rows

// This file decides which versions of a schema the columns are made for, and in which order.

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
	"github.com/malachilog/malachi/storage"
)

// maxEntries bounds the versions and sources of a mapping.
const maxEntries = 10 * maxColumns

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
	switch {
	case family >= 0:
	case c.countEntries() < maxEntries:
		family = c.adopt(v, message)
		c.adoptOtherMessages(s)
	default:
		c.err = cmp.Or(c.err, fmt.Errorf("the renames and defaults of schema %d cannot be applied, because the "+
			"schemas have over %d versions and fields: write the later records to a new destination: %w",
			s.ID, maxEntries, storage.ErrTooLarge))
	}
	// This comes last, because a later version can have replaced the columns.
	return c.runBinder(v, family, adoptsAll), family
}

// adopt makes the columns for a version that is met for the first time, and returns its family.
func (c *Converter) adopt(v *version, message string) (family int) {
	typeName := cmp.Or(message, schema.NameType(v.Schema, nil))
	h := c.findHistory(v.ID, typeName, c.listSchemas())
	h.relate(v)
	family = slices.IndexFunc(c.Families, func(f *Family) bool { return f.isRelated(v) })
	isFirst := family < 0
	if isFirst {
		family, c.Families = len(c.Families), append(c.Families, &Family{Type: v.Type, Names: slices.Clone(v.names)})
	}
	f := c.Families[family]
	known := slices.Clone(f.Schemas)
	adoptEach := func(ids iter.Seq2[int, schema.ID], how mode) {
		for _, id := range ids {
			if other := c.findRelative(f, h, id, message); other != nil && c.countEntries() < maxEntries {
				f.add(other, h)
				c.runBinder(other, family, how)
			}
		}
	}
	position := slices.Index(h.ids, v.ID)
	earlier, later := h.ids[:max(position, 0)], h.ids[position+1:] // a version that it lacks comes first
	if isFirst && c.mayHaveReleasedRows(f, v, h, earlier) {
		c.past = hasReleasedRows
		adoptEach(slices.All(earlier), claimsOnly) // 0.8.0 did not store which versions it has seen
	} else if isFirst && c.format != Iceberg {
		c.past = hasNoRows
	}
	// The versions between have no records, but their aliases can be the only link between two
	// names.
	isKnown := func(id schema.ID) bool { return slices.Contains(f.Schemas, id) }
	if last := lastIndex(earlier, isKnown); last >= 0 {
		adoptEach(slices.All(earlier[last+1:]), adoptsAll)
	} else if next := slices.IndexFunc(later, isKnown); next >= 0 {
		adoptEach(slices.Backward(later[:next]), adoptsAll)
	} else if !isFirst { // the subject has none of the known versions
		c.warnOfOrder(v.ID)
		if next := c.findRename(family, v); next >= 0 {
			f.Schemas = slices.Insert(f.Schemas, next, v.ID)
		} else {
			adoptEach(slices.All(earlier), adoptsAll)
		}
	}
	f.add(v, h)
	c.runBinder(v, family, adoptsAll)
	if c.past == hasReleasedRows && !c.isLearning {
		c.followReleasedFamily(f, v.ID)
	}
	// An export starts with the columns that later records will need, so that it need not stop.
	if isFirst && c.format != Iceberg && !c.hasRowsOf(family) {
		c.past = hasNoRows
		adoptEach(slices.All(later), adoptsAll)
		how := widensOnly
		if v.Type == schema.JSON && !hasFields(v.declared) { // its objects can have the earlier fields
			how = adoptsAll
		}
		adoptEach(slices.Backward(earlier), how)
	}
	c.root.visitRecords("", func(record *Column, _ string) {
		record.dropFields(func(f *Column) bool { return f.IsRetired && f.isNew })
	})
	c.past = hasRows
	if c.err != nil && !errors.Is(c.err, ErrNoHistory) && !c.isForeseen(v.ID, typeName, known) {
		c.err = fmt.Errorf("%w; %w", c.err, ErrNoHistory)
	}
	return family
}

func (c *Converter) warnOfOrder(id schema.ID) {
	if !c.hasWarnedOfOrder && c.Err() == nil {
		c.hasWarnedOfOrder = true
		c.say("warning: no visible subject has both schema %d and the other versions of its type, so they get "+
			"the order of their first records, unless an alias shows another", id)
	}
}

// followReleasedFamily assumes that 0.8.0 has written rows of all versions so far.
func (c *Converter) followReleasedFamily(f *Family, id schema.ID) {
	faults, hasRetired := c.followReleased(f.Schemas)
	c.hasChanged = c.hasChanged || hasRetired
	if hasRetired && c.format != Iceberg {
		c.err = cmp.Or(c.err, fmt.Errorf("schema %d renames symbols, so %s, and %w", id, faults[0], ErrFilesOutdated))
	}
}

// adoptOtherMessages lets the other known messages of a Protobuf file follow its version. Their
// rows need their type's name as soon as the file has several.
func (c *Converter) adoptOtherMessages(s schema.Compiled) {
	for _, f := range c.Families {
		if f.Type != schema.Protobuf || s.Type != schema.Protobuf || slices.Contains(f.Schemas, s.ID) {
			continue
		}
		if v := c.findRelative(f, history{}, s.ID, f.Names[0]); v != nil {
			c.adopt(v, f.Names[0])
		}
	}
}

func lastIndex(ids []schema.ID, is func(schema.ID) bool) int {
	for i, id := range slices.Backward(ids) {
		if is(id) {
			return i
		}
	}
	return -1
}

// hasRowsOf reports whether a family has claimed a column of 0.8.0.
func (m *Mapping) hasRowsOf(family int) bool {
	return slices.ContainsFunc(m.root.Fields, func(c *Column) bool {
		return slices.ContainsFunc(c.Sources, func(s *Source) bool { return s.Family == family && !s.isNew })
	})
}

// findRelative returns a version of a subject if it has the family's type, or else nil.
func (c *Converter) findRelative(f *Family, h history, id schema.ID, message string) *version {
	s, err := c.decoder.FindSchema(id)
	if err != nil { // an outage has also stopped the decoder
		return nil
	}
	v := describeVersion(c.wrapBranches(s), message)
	if v == nil {
		return nil
	}
	h.relate(v)
	if !f.isRelated(v) || (v.Type == schema.Protobuf && v.declared.Name == "") {
		return nil
	}
	return v
}

// add inserts a version. IDs are hashes, and so have no order. A version that the subject lacks
// precedes those that it has, and follows the others that it lacks.
func (f *Family) add(v *version, h history) {
	for _, name := range v.names {
		if !slices.Contains(f.Names, name) {
			f.Names = append(f.Names, name)
		}
	}
	if slices.Contains(f.Schemas, v.ID) {
		return
	}
	position := slices.Index(h.ids, v.ID)
	next := slices.IndexFunc(f.Schemas, func(other schema.ID) bool { return position < slices.Index(h.ids, other) })
	if next < 0 {
		next = len(f.Schemas)
	}
	f.Schemas = slices.Insert(f.Schemas, next, v.ID)
}

func (c *Converter) runBinder(v *version, family int, how mode) *binding {
	b := binder{Mapping: c.Mapping, id: v.ID, family: family, mode: how, past: c.past, say: c.say}
	if c.isLearning {
		b.past = hasReleasedRows
	}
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
