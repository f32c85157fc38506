package rows

// This file finds and corrects what 0.8.0 has left wrong in a table.

import (
	"bytes"
	"cmp"
	"encoding/json/jsontext"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// ReleasedError ends the `_error` that 0.8.0 gave to a decoded value. It also gave it to valid
// records with an undeclared member, or with a time that only validation could parse.
const ReleasedError = "a part of the value fits no column: see _value"

// releasedTypeField is the field in which 0.8.0 has put the name of a row's type.
const releasedTypeField = "_type"

// FindTypeColumn returns the name of the column that has the type of each row, or "".
func (m *Mapping) FindTypeColumn() string {
	for _, c := range m.root.Fields {
		if c.Field == releasedTypeField && c.Kind == shape.String && !c.IsPending && c.Into == 0 {
			return c.Name
		}
	}
	return ""
}

// Learn matches the columns with a schema that stored rows have. typeName is their value in the
// column of FindTypeColumn. After an error, Err says whether the schema can still come. ListFaults
// must follow, and the converter must make no rows.
func (c *Converter) Learn(id schema.ID, typeName string) error {
	s, err := c.decoder.FindSchema(id)
	if err != nil {
		return err
	}
	message := ""
	if s.Type == schema.Protobuf {
		message = cmp.Or(typeName, schema.NameType(s.Schema, nil))
	}
	c.isLearning = true
	c.bind(c.wrapBranches(s), message)
	return c.Err()
}

// ListFaults describes the columns that need a repair, after Learn for the schemas of all rows. It
// starts a rewrite of the cells that later rows must not be mixed with.
func (m *Mapping) ListFaults(schemas []schema.ID) (faults []string) {
	m.linkUnclaimed()
	m.root.visitRecords("", func(record *Column, prefix string) {
		holders := m.listHolders(record)
		for _, c := range record.Fields {
			switch usurper := m.findUsurper(holders, c); {
			case c.IsRetired || c.IsPending:
			case c.Into != 0:
				faults = append(faults, fmt.Sprintf("the field %q is split into the columns %q and %q",
					prefix+c.Field, record.Fields[c.Into-1].Name, c.Name))
			case usurper != nil:
				faults = append(faults, fmt.Sprintf("the column %q has the field %q, and not the field %q",
					usurper.Name, prefix+usurper.Field, prefix+c.Field))
			case m.lacksDefault(record, c, schemas):
				faults = append(faults, fmt.Sprintf("older rows lack the default of the field %q", prefix+c.Field))
			}
		}
	})
	released, _ := m.followReleased(schemas)
	return append(faults, released...)
}

// lacksDefault reports whether the rows of one of the schemas can have null instead of a default.
func (m *Mapping) lacksDefault(record, c *Column, schemas []schema.ID) bool {
	return slices.ContainsFunc(c.Sources, func(added *Source) bool {
		family := m.Families[added.Family]
		if slices.ContainsFunc(schemas, func(id schema.ID) bool { return added.ownDefaults[id] != "" }) {
			return true
		}
		return added.hasDefault() && slices.ContainsFunc(schemas, func(id schema.ID) bool {
			hasRecord := func(other *Column) bool {
				return family.hasField(other.listSources(added.Family, added.Record), id)
			}
			return slices.Contains(family.Schemas, id) && slices.ContainsFunc(record.Fields, hasRecord) &&
				family.findAddition(c.listSources(added.Family, added.Record), id) == added
		})
	})
}

// noteOwnDefault lets a repair fill the cells of a JSON member that 0.8.0 has left null because it
// was absent.
func (m *matcher) noteOwnDefault(s *Source, f *shape.Field, path string) {
	if _, isNoted := s.ownDefaults[m.id]; isNoted || f.IsRequired {
		return
	}
	if s.ownDefaults == nil {
		s.ownDefaults = map[schema.ID]string{}
	}
	s.ownDefaults[m.id] = f.Default()
	if !f.RefusesNull {
		s.ownDefaults[m.id] = ""
		m.say("warning: in the rows that 0.8.0 has written for schema %d, a null in the field %q can also stand for "+
			"its default, and stays null: to get the default, write a new table from the topic", m.id, path)
	}
}

// findOwnDefault returns a source with the default that the version itself gives a column, or nil.
func (v *versionFiller) findOwnDefault(c *Column) *Source {
	for _, s := range c.Sources {
		if text := s.ownDefaults[v.id]; text != "" && s.Family == v.family && c.Into == 0 {
			return &Source{Field: s.Field, Default: text}
		}
	}
	return nil
}

// nameNumber replaces a number in an enum's cell with the symbol that a later version has added.
func (v *versionFiller) nameNumber(c *Column, cell any) (_ any, hasChanged bool) {
	e := c.findEnum(v.family)
	text, _ := cell.(string)
	// The cells of a retired column with Released are translated when they move.
	if _, isSymbol := e.findNumber(text, v.id); isSymbol || len(e.Released) > 0 {
		return cell, false
	}
	symbol := e.translate(text, nil, v.id)
	return symbol, symbol != text
}

// linkUnclaimed takes the columns of one name for one field, if their schemas are not available.
func (m *Mapping) linkUnclaimed() {
	m.root.visitRecords("", func(record *Column, _ string) {
		first := map[string]int{}
		for i, c := range record.Fields {
			switch {
			case c.Into != 0:
			case first[c.Field] == 0:
				first[c.Field] = i + 1
			case c.isUnclaimed():
				c.Into = first[c.Field]
			}
		}
	})
}

// PrepareRepair gives each field one column with the right name, and returns the filler that moves
// the cells. FinishRewrite must follow.
func (m *Mapping) PrepareRepair(say func(format string, args ...any)) *Filler {
	m.linkUnclaimed()
	m.root.visitRecords("", func(record *Column, _ string) {
		for position := range record.Fields {
			for _, duplicate := range record.listDuplicates(position) {
				m.mergeDuplicate(record, position, duplicate)
			}
		}
		holders := m.listHolders(record)
		for _, c := range record.Fields {
			if !c.IsRetired && (m.findUsurper(holders, c) != nil || m.hasNeedlessNumber(holders, c)) {
				c.Name = ""
			}
		}
	})
	(&binder{Mapping: m, say: say}).nameColumns()
	f := m.NewFiller()
	f.repairs = true
	return f
}

// hasNeedlessNumber reports whether a column has a numbered name, although its field's is free.
func (m *Mapping) hasNeedlessNumber(holders map[string]*Column, c *Column) bool {
	name := m.adaptName(c.Field)
	_, isTaken := holders[foldCase(name)]
	number, hasPrefix := strings.CutPrefix(c.Name, name+"_")
	return !isTaken && hasPrefix && strings.Trim(number, "0123456789") == ""
}

// mergeDuplicate retires a duplicate. The field's first column stays if it takes the cells of both.
func (m *Mapping) mergeDuplicate(record *Column, position, duplicate int) {
	c, other := record.Fields[position], record.Fields[duplicate]
	other.IsRetired = true
	for _, earlier := range record.Fields {
		if earlier.Into == duplicate+1 {
			earlier.Into = position + 1
		}
	}
	if wider := m.widenFor(c, other); wider != c {
		c = c.withType(wider)
		m.retire(record, position, c)
	}
	m.mergeFields(c.findLeaf(), other.findLeaf())
	if name := c.findNewestName(); name != c.Field {
		c.Field, c.Name = name, ""
	}
	if judgeName(other.Name, c.Field) > judgeName(c.Name, c.Field) { // the duplicate came first
		c.Name = ""
	}
	m.makePending(c)
}

// mergeFields lets a record take the cells of another.
func (m *Mapping) mergeFields(record, other *Column) {
	if record.Kind != shape.Record {
		return
	}
	for _, field := range other.Fields {
		if field.IsRetired { // its cells move within other first
			continue
		}
		position := record.findCounterpart(field)
		if position < 0 {
			added := field.withType(field)
			added.Name, added.Into = "", 0
			record.Fields = append(record.Fields, added)
			continue
		}
		c := record.Fields[position]
		if wider := m.widenFor(c, field); wider != c {
			c = c.withType(wider)
			m.retire(record, position, c)
		}
		m.mergeFields(c.findLeaf(), field.findLeaf())
		m.mergeSources(c, field)
	}
}

// mergeSources lets a column continue the history of another, which has the later versions.
func (m *Mapping) mergeSources(c, other *Column) {
	for _, later := range other.withType(c).Sources {
		i := slices.IndexFunc(c.Sources, later.hasKeyOf)
		if i < 0 {
			c.Sources = append(c.Sources, later)
			continue
		}
		s := c.Sources[i]
		if later.Since == 0 || m.Families[s.Family].precedes(s.Since, later.Since) {
			s.Field, s.Until = later.Field, later.Until
		}
		if s.ownDefaults == nil {
			s.ownDefaults = map[schema.ID]string{}
		}
		maps.Copy(s.ownDefaults, later.ownDefaults)
	}
	if name := c.findNewestName(); name != c.Field {
		c.Field, c.Name = name, ""
	}
}

// textFindings say what the JSON of a row with an error has beyond its cells.
type textFindings struct {
	// isExplained means that it has something that has caused the error, but need not.
	isExplained bool
	// hasMisfit means that it has a declared field that still does not fit its column.
	hasMisfit bool
	// hasDeclared means that it has a member for a column.
	hasDeclared bool
}

// noteUndeclared takes the members of a record that have no column.
func (v *versionFiller) noteUndeclared(members map[string]jsontext.Value) {
	const unknownFields = "@unknown" // of Protobuf
	if len(members) == 0 {
		return
	}
	if v.isOpen() {
		v.mapping.Families[v.family].HasUndeclared = true
	}
	switch {
	case !v.checksText:
	case v.mapping.root.count() > maxColumns: // they may be declared
		v.hasMisfit = true
	case v.family < 0 || v.isOpen() || members[unknownFields] != nil:
		v.isExplained = true
	}
}

// recoverCell returns the cell for a member that 0.8.0 could not store. It returns nil if 0.8.0 has
// stored the member, because another engine has then set the cell to null.
func (v *versionFiller) recoverCell(c *Column, member jsontext.Value) any {
	if member == nil || member.Kind() == 'n' {
		return nil
	}
	cell, wasRefused := readWhole(v.bindStored(c), string(member)), false
	switch value := cell.(type) {
	case nil:
		v.hasMisfit = true
	case time.Time:
		text, _ := jsontext.AppendUnquote(nil, member) // a number gives no text
		_, err := time.Parse(timeLayouts[c.Kind], string(text))
		wasRefused = err != nil
	case float64:
		wasRefused = math.Abs(value) >= exactIntegers && !bytes.ContainsAny(member, `.eE"`)
	case []byte: // the column was a string
		wasRefused = !utf8.Valid(value)
	case Decimal: // the column had only signed or only unsigned integers
		wasRefused = c.Scale == 0 && (value.Unscaled.Sign() < 0 || !value.Unscaled.IsInt64())
	}
	if !wasRefused {
		return nil
	}
	v.isExplained = true
	return cell
}

// hasAnyCell is false for a value that was too large for cells.
func hasAnyCell(cells []any, hasDeclared bool) bool {
	return !hasDeclared || slices.ContainsFunc(cells, func(cell any) bool { return cell != nil })
}

// cutValueError returns the cell that has only the error of a row's key.
func cutValueError(problem string) any {
	if end := strings.LastIndex(problem, "; "); end >= 0 && strings.HasPrefix(problem, "key: ") {
		return problem[:end]
	}
	return nil
}
