package rows

// This file names the columns. Names count as equal regardless of case, as in most engines.

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"
)

// RewritePrefix starts the names that a table's columns have during a rewrite.
const RewritePrefix = "_malachi_"

// fit says how well a name suits a field. A column takes its name from one that it suits less.
type fit int

const (
	fitOther fit = iota
	fitExceptCase
	fitExact
)

func judgeName(name, field string) fit {
	switch {
	case name == field:
		return fitExact
	case strings.EqualFold(name, field):
		return fitExceptCase
	}
	return fitOther
}

// judgeClaim says how well a column's present name suits it. A removed field has no claim.
func (c *Column) judgeClaim() fit {
	if c.isRemoved() {
		return fitOther
	}
	return judgeName(c.Name, c.Field)
}

// adaptName returns a name that engines can use. Iceberg takes a dot for nesting, and catalogs
// refuse other punctuation. Many scripts write their vowels as marks.
func (m *Mapping) adaptName(name string) string {
	if m.format != Iceberg {
		return name
	}
	if m.LowersNames {
		name = strings.ToLower(name)
	}
	name = strings.Map(func(r rune) rune {
		if unicode.IsLetter(r) || unicode.IsDigit(r) || unicode.IsMark(r) {
			return r
		}
		return '_'
	}, name)
	first, _ := utf8.DecodeRuneInString(name)
	if unicode.IsDigit(first) || strings.HasPrefix(strings.ToLower(name), RewritePrefix) {
		return "_" + name
	}
	return name
}

func foldCase(name string) string { return strings.ToLower(strings.ToUpper(name)) }

// listHolders returns the column that has each name in a record, or nil if the name is reserved.
func (m *Mapping) listHolders(record *Column) map[string]*Column {
	holders := map[string]*Column{"": nil}
	for _, c := range record.Fields {
		if !c.IsRetired && c.Name != "" {
			holders[foldCase(c.Name)] = c
		}
	}
	for _, name := range record.reserved {
		holders[foldCase(name)] = nil
	}
	if record == &m.root {
		for _, name := range m.format.listReservedNames() {
			holders[name] = nil
		}
	}
	return holders
}

// Record returns the record whose fields are Columns.
func (m *Mapping) Record() *Column { return &m.root }

// ReserveNames keeps the fields of a record out of the columns that other engines have added to a
// table. A pending column whose name such a column has taken meanwhile gets a number.
func (m *Mapping) ReserveNames(record *Column, names []string) {
	record.reserved = names
	holders := m.listHolders(record)
	for _, c := range record.Fields {
		if c.IsPending && !c.IsRetired && holders[foldCase(c.Name)] == nil {
			c.Name = findFreeName(holders, c.Name)
			holders[foldCase(c.Name)] = c
		}
	}
}

// findUsurper returns the column that must give its name to c, or nil.
func (m *Mapping) findUsurper(holders map[string]*Column, c *Column) *Column {
	name := m.adaptName(c.Field)
	if holder := holders[foldCase(name)]; holder != nil && holder != c &&
		holder.judgeClaim() < judgeName(name, c.Field) {
		return holder
	}
	return nil
}

// nameColumns names the columns that have no name, those that can have their fields' names first.
func (b *binder) nameColumns() {
	b.root.visitRecords("", func(record *Column, prefix string) {
		b.clearContestedNames(record, prefix)
		holders := b.listHolders(record)
		for _, wanted := range []fit{fitExact, fitExceptCase, fitOther} {
			for _, c := range record.Fields {
				name := b.adaptName(c.Field)
				if c.Name != "" || c.IsRetired || judgeName(name, c.Field) < wanted {
					continue
				}
				if usurper := b.findUsurper(holders, c); usurper != nil && b.canTakeName(usurper) {
					b.takeName(usurper, prefix, c.Field)
					delete(holders, foldCase(name))
				}
				if _, isTaken := holders[foldCase(name)]; isTaken && wanted != fitOther {
					continue
				}
				c.Name = findFreeName(holders, name)
				holders[foldCase(c.Name)] = c
				if c.Name != c.Field {
					b.say("the field %q has the column %q", prefix+c.Field, c.Name)
				}
			}
		}
	})
}

// clearContestedNames finds the renamed fields of an export whose new names other columns have.
// Such a field cannot keep its first name, because a query of the new name would read the other
// column.
func (b *binder) clearContestedNames(record *Column, prefix string) {
	holders := b.listHolders(record)
	for _, c := range record.Fields {
		if !c.isRenamed {
			continue
		}
		if usurper := b.findUsurper(holders, c); usurper != nil && !usurper.isRemoved() && b.canTakeName(usurper) {
			b.takeName(usurper, prefix, c.Field)
			c.Name = ""
		}
		c.isRenamed = false
	}
}

// canTakeName is false if an export would stop for a family without rows, as every new one would.
func (b *binder) canTakeName(c *Column) bool { return c.isNew || b.past != hasNoRows }

// takeName leaves a column without a name.
func (b *binder) takeName(c *Column, prefix, forField string) {
	if b.format != Iceberg && !c.isNew {
		b.rewrite("gives a field the name %q, which the column of the field %q has", prefix+forField, prefix+c.Field)
	}
	c.Name = ""
}

func findFreeName(holders map[string]*Column, wanted string) string {
	for n, name := 2, wanted; ; n++ {
		if _, isTaken := holders[foldCase(name)]; !isTaken {
			return name
		}
		name = fmt.Sprint(wanted, "_", n)
	}
}
