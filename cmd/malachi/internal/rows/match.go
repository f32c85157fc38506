package rows

// This file follows a field through the versions of its schema.

import (
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// A mapping stores every small default, and larger ones up to a total size.
const (
	smallDefaultBytes    = 4 << 10
	maxLargeDefaultBytes = 256 << 10
)

// fieldKey identifies a field in one version of a record type.
type fieldKey struct {
	name   string
	number int
}

func newKey(name string, number int) fieldKey {
	if number != 0 {
		return fieldKey{number: number}
	}
	return fieldKey{name: name}
}

func (s *Source) key() fieldKey { return newKey(s.Field, s.Number) }

// matcher finds the columns for the fields of one record type of a schema.
type matcher struct {
	*binder
	record   *Column
	declared *shape.Type
	// typeName is the value of Source.Record.
	typeName string
	// byKey has the positions of the columns that the type has had for a key, and byName those of
	// all columns that have had a field of a name.
	byKey     map[fieldKey][]int
	byName    map[string][]int
	isClaimed map[int]bool
	// hasEarlierRows means that rows of an earlier version of the type may be stored.
	hasEarlierRows bool
}

func cutNamespace(name string) string { return name[strings.LastIndexByte(name, '.')+1:] }

func (b *binder) newMatcher(record *Column, declared *shape.Type, isOnlyType bool) *matcher {
	m := &matcher{
		binder: b, record: record, declared: declared, typeName: cutNamespace(declared.Name),
		byKey: map[fieldKey][]int{}, byName: map[string][]int{}, isClaimed: map[int]bool{},
	}
	if b.family >= 0 {
		m.followTypeName(isOnlyType)
	}
	for i, c := range record.Fields {
		if c.Into != 0 {
			continue
		}
		m.byName[c.Field] = append(m.byName[c.Field], i)
		for _, s := range c.Sources {
			if s.Field != c.Field && s.Until == 0 {
				m.byName[s.Field] = append(m.byName[s.Field], i)
			}
			if m.owns(s) {
				m.byKey[s.key()] = append(m.byKey[s.key()], i)
				m.hasEarlierRows = m.hasEarlierRows || (!s.isNew && m.versions().precedes(s.Since, b.id))
			}
		}
	}
	return m
}

// followTypeName finds the name under which a renamed type was first met, which its sources keep.
func (m *matcher) followTypeName(isOnlyType bool) {
	family, known := m.versions(), m.listRecordTypes(m.record, m.family)
	names := []string{m.typeName}
	for _, alias := range m.declared.Aliases {
		names = append(names, cutNamespace(alias))
	}
	for _, name := range names {
		if first := family.findFirstName(name, known); slices.Contains(known, first) {
			m.typeName = first
			break
		}
	}
	if isOnlyType && len(known) == 1 {
		m.typeName = known[0]
	}
	for _, name := range names {
		if name == m.typeName {
			continue
		}
		if family.FirstNames == nil {
			family.FirstNames = map[string]string{}
		}
		family.FirstNames[name] = m.typeName
	}
}

func (m *matcher) owns(s *Source) bool { return s.Family == m.family && s.Record == m.typeName }

func (m *matcher) listOwn(c *Column) []*Source { return c.listSources(m.family, m.typeName) }

func (b *binder) versions() *Family { return b.Families[b.family] }

func (b *binder) isNewest() bool { return b.versions().findNeighbor(b.id, 1) == 0 }

// findSource returns what a key means in the schema, and the position of its column. A key can have
// had several meanings, of which the first one that has not ended counts.
func (m *matcher) findSource(key fieldKey) (found *Source, position int) {
	position = -1
	for _, i := range m.byKey[key] {
		for _, s := range m.record.Fields[i].Sources {
			if !m.owns(s) || s.key() != key || !m.isWithin(s) {
				continue
			}
			if found == nil || (s.Until != 0 && m.versions().precedes(s.Until, found.Until)) {
				found, position = s, i
			}
		}
	}
	return found, position
}

// isWithin reports whether the schema can be one of the versions that have a source.
func (m *matcher) isWithin(s *Source) bool {
	isTooEarly := s.IsAdded && m.versions().precedes(m.id, s.Since)
	return !isTooEarly && m.versions().precedes(m.id, s.Until)
}

// match returns the position of each field's column, or -1. A field's own name or number counts
// before its aliases, and those before the name of another field.
func (m *matcher) match(groups map[*shape.Field]*fieldGroup) []int {
	positions := slices.Repeat([]int{-1}, len(m.declared.Fields))
	for _, find := range []func(*shape.Field) int{
		m.findByKey, m.followAlias, m.undoRename,
		func(f *shape.Field) int { return m.takeByName(f, groups[f].declared) },
	} {
		for i := range positions {
			if positions[i] >= 0 {
				continue
			}
			if position := find(&m.declared.Fields[i]); position >= 0 && !m.isClaimed[position] {
				positions[i], m.isClaimed[position] = position, true
			}
		}
	}
	return positions
}

func (m *matcher) findByKey(f *shape.Field) int {
	_, position := m.findSource(newKey(f.Name, f.Number))
	return position
}

// followAlias also ends the former name.
func (m *matcher) followAlias(f *shape.Field) int {
	for _, alias := range f.Aliases {
		if s, position := m.findSource(fieldKey{name: alias}); s != nil && !m.isClaimed[position] {
			s.Until = m.id
			return position
		}
		for _, position := range m.byKey[fieldKey{name: alias}] {
			if !m.isClaimed[position] && m.record.Fields[position].isRemoved() {
				return position
			}
		}
	}
	return -1
}

// undoRename finds a field that has its former name again, in place of its name in the previous
// version. It needs no alias for that if the previous version was withdrawn.
func (m *matcher) undoRename(f *shape.Field) int {
	for _, position := range m.byKey[fieldKey{name: f.Name}] {
		own := m.listOwn(m.record.Fields[position])
		if !m.isClaimed[position] && m.versions().hasField(own, m.versions().findNeighbor(m.id, -1)) {
			return position
		}
	}
	return -1
}

// takeByName takes any column of the same record type, which is widened if necessary. Another
// type's field of the same name is a different field, and only shares a column that suits both.
func (m *matcher) takeByName(f *shape.Field, declared *shape.Type) int {
	second := -1
	for _, i := range m.byName[f.Name] {
		if m.isClaimed[i] {
			continue
		}
		c := m.record.Fields[i]
		want := m.sketchFor(c, declared)
		isRelated := slices.ContainsFunc(c.Sources, func(s *Source) bool { return s.Family == m.family })
		if slices.ContainsFunc(c.Sources, m.owns) || (isRelated && c.agrees(want)) || (!isRelated && c.suits(want)) {
			c.learnMarks(want)
			return i
		}
		if second < 0 && m.mode != claimsOnly && (c.isUnclaimed() || isPromotion(c, widen(c, want))) {
			second = i
		}
	}
	return second
}

// linkDuplicate returns the position of the column for a field's values. If 0.8.0 has split the
// field, they continue in the column that it chose, until the table is repaired.
func (m *matcher) linkDuplicate(primary int, f *shape.Field, declared *shape.Type) int {
	takes := func(i int) bool {
		c := m.record.Fields[i]
		want := m.sketchFor(c, declared)
		// Every column takes null, but 0.8.0 has made one of JSON for it.
		return c.takes(want) && (!want.findLeaf().IsNull || c.tookInRelease(want))
	}
	if m.record.Fields[primary].Field == f.Name && takes(primary) {
		return primary
	}
	for _, i := range m.byName[f.Name] {
		if c := m.record.Fields[i]; c.isUnclaimed() && !m.isClaimed[i] && takes(i) {
			c.learnMarks(m.sketchFor(c, declared))
			c.Into = primary + 1
			if m.format != Iceberg { // a table lists its faults
				m.say("warning: the earlier files have the field %q in the columns %q and %q, and so will the later "+
					"ones: query both, or export the topic again", f.Name, m.record.Fields[primary].Name, c.Name)
			}
			return i
		}
	}
	for _, i := range m.record.listDuplicates(primary) {
		if takes(i) && (m.record.Fields[i].Field == f.Name || !takes(primary)) {
			return i
		}
	}
	return primary
}

// joinNamesake returns the position of a field's column. If the field was renamed, and another
// record type has a column of the new name, the field moves there with its earlier cells.
func (m *matcher) joinNamesake(position int, f *shape.Field, path string) int {
	c := m.record.Fields[position]
	isShared := slices.ContainsFunc(c.Sources, func(s *Source) bool { return !m.owns(s) })
	if c.Field == f.Name || isShared || m.mode != adoptsAll || m.family < 0 || !m.isNewest() ||
		c.findLeaf().Kind == shape.Record || len(m.record.listDuplicates(position)) > 0 {
		return position
	}
	for _, i := range m.byName[f.Name] {
		other := m.record.Fields[i]
		if other.Field != f.Name || len(other.Sources) == 0 || slices.ContainsFunc(other.Sources, m.owns) ||
			!other.takes(c) {
			continue
		}
		if e := c.findLeaf().findEnum(m.family); e != nil && other.findLeaf().Kind == shape.String {
			other.findLeaf().Enums = append(other.findLeaf().Enums, copyType(c).findLeaf().findEnum(m.family))
		}
		for _, s := range c.withType(other).Sources {
			other.Sources, m.byKey[s.key()] = append(other.Sources, s), append(m.byKey[s.key()], i)
		}
		for _, earlier := range m.record.Fields {
			if earlier.Into == position+1 {
				earlier.Into = i + 1
			}
		}
		c.Sources, c.Into, c.IsRetired, m.hasChanged = nil, i+1, true, true
		if !c.isNew {
			m.rewrite("renames a field to %q, which another record type has too", path)
			m.makePending(other)
		}
		return i
	}
	return position
}

func (m *matcher) findPrimary(position int) int {
	if into := m.record.Fields[position].Into; into != 0 {
		return into - 1
	}
	return position
}

// claim records that the column at a position holds a field. It returns the cell of the field's
// default, for the binding's column.
func (m *matcher) claim(position int, f *shape.Field, bound *binding) (absent any) {
	c := m.record.Fields[position]
	m.isClaimed[position], c.IsTypeName = true, c.IsTypeName || f.IsTypeName
	if f.Default != nil && f.Default() != "" {
		absent = readWhole(bound, f.Default())
		if absent != nil && c.Kind == shape.List && bound.kind != shape.List {
			absent = []any{}
		}
	}
	if m.family < 0 {
		return absent
	}
	versions := m.versions()
	s, at := m.findSource(newKey(f.Name, f.Number))
	isAdded := false
	if at != position {
		isAdded = !c.isUnclaimed() && !versions.hasField(m.listOwn(c), versions.findNeighbor(m.id, -1))
		// The next version was matched before, if there is one, and so lacks this name or number.
		s = m.addSource(position, &Source{Field: f.Name, Number: f.Number, Until: versions.findNeighbor(m.id, 1)})
	}
	if m.isNewest() {
		s.Field = f.Name
	}
	if versions.precedes(m.id, s.Since) {
		s.Since, s.Default, s.IsDefaultLost = m.id, "", false
		if bound.column == c {
			m.storeDefault(s, formatDefault(c, absent))
		}
	}
	m.addAliases(position, f)
	if m.past == hasReleasedRows && absent != nil && versions.Type == schema.JSON && m.format == Iceberg {
		m.noteOwnDefault(s, f, bound.path)
	}
	if isAdded && m.mode != claimsOnly {
		m.fillStoredRows(c, s, bound.path)
	}
	return absent
}

func (m *matcher) addSource(position int, s *Source) *Source {
	c := m.record.Fields[position]
	s.Family, s.Record, s.isNew = m.family, m.typeName, m.past != hasReleasedRows || c.Released == ""
	c.Sources, m.byKey[s.key()] = append(c.Sources, s), append(m.byKey[s.key()], position)
	return s
}

// storeDefault keeps the JSON of a field's default, or else notes that it is too large.
func (b *binder) storeDefault(s *Source, text string) {
	switch {
	case len(text) <= smallDefaultBytes:
		s.Default = text
	case len(text) <= b.freeDefaultBytes:
		s.Default, b.freeDefaultBytes = text, b.freeDefaultBytes-len(text)
	default:
		s.IsDefaultLost = true
	}
}

// countLargeDefaults returns the bytes that count towards maxLargeDefaultBytes.
func (m *Mapping) countLargeDefaults() (bytes int) {
	m.root.visitRecords("", func(record *Column, _ string) {
		for _, c := range record.Fields {
			for _, s := range c.Sources {
				if len(s.Default) > smallDefaultBytes && !c.IsRetired {
					bytes += len(s.Default)
				}
			}
		}
	})
	return bytes
}

func (s *Source) hasDefault() bool { return s.Default != "" || s.IsDefaultLost }

// addAliases lets earlier versions find the column if their records come later.
func (m *matcher) addAliases(position int, f *shape.Field) {
	for _, alias := range f.Aliases {
		isDeclared := slices.ContainsFunc(m.declared.Fields, func(f shape.Field) bool { return f.Name == alias })
		if !isDeclared && len(alias) <= maxNameBytes && !m.isFormerNameKnown(alias, position) {
			m.addSource(position, &Source{Field: alias, Until: m.id})
		}
	}
}

// isFormerNameKnown reports whether earlier versions have a column for a name, or the column at a
// position has had it.
func (m *matcher) isFormerNameKnown(name string, position int) bool {
	key := fieldKey{name: name}
	return slices.ContainsFunc(m.byKey[key], func(i int) bool {
		return i == position || slices.ContainsFunc(m.record.Fields[i].Sources, func(s *Source) bool {
			return m.owns(s) && s.key() == key && m.versions().precedes(s.Since, m.id)
		})
	})
}

// fillStoredRows starts a rewrite if an added field is not null in them.
func (m *matcher) fillStoredRows(c *Column, added *Source, path string) {
	// The rows of a later version can have the member too. A new export would stop again for them.
	fillsLaterRows := m.format == Iceberg && !m.record.isNew
	switch {
	case m.hasEarlierRows && added.hasDefault():
		m.rewrite("adds the field %q with a default", path)
	case (m.hasEarlierRows || fillsLaterRows) && m.versions().HasUndeclared:
		m.rewrite("adds the field %q, which earlier records can have as an undeclared member", path)
	default:
		return
	}
	m.makePending(c)
}

// finish limits the fields that the schema lacks to the versions on one side of it. Those on the
// other side can give such a number to another field, or such a field another default.
func (m *matcher) finish() {
	isDeclared := map[fieldKey]bool{}
	for _, f := range m.declared.Fields {
		isDeclared[newKey(f.Name, f.Number)] = true
	}
	for _, c := range m.record.Fields {
		for _, s := range m.listOwn(c) {
			switch {
			case isDeclared[s.key()] || c.IsTypeName:
			case m.versions().precedes(m.id, s.Since):
				s.IsAdded = true
			case s.Until == 0 && m.isNewest():
				s.Until = m.id
			}
		}
	}
}

// followRenames gives each column of a record the newest name of its field.
func (b *binder) followRenames(record *binding) {
	for i, c := range record.column.Fields {
		name := c.findNewestName()
		if name == c.Field || c.Into != 0 || len(record.column.listDuplicates(i)) > 0 {
			continue
		}
		from, to := joinPath(record.path, c.Field), joinPath(record.path, name)
		if b.format == Iceberg {
			b.say("schema %d renames the field %q to %q, and so its column", b.id, from, to)
			c.Name = ""
		} else {
			b.say("schema %d renames the field %q to %q, whose column stays %q", b.id, from, to, c.Name)
			c.isRenamed = true
		}
		c.Field, b.hasChanged = name, true
	}
}

// findNewestName returns the name that the field has now. If several record types share the column,
// it changes only when all of them have renamed the field.
func (c *Column) findNewestName() string {
	name, isFound := c.Field, false
	for _, s := range c.Sources {
		if s.Until != 0 {
			continue
		}
		if isFound && s.Field != name {
			return c.Field
		}
		name, isFound = s.Field, true
	}
	return name
}
