package rows

// This file brings a row up to date with the columns: it moves the cells of retired columns, and
// fills the cells of the fields that the row's version lacks. Doing so twice changes nothing, and
// the original cells are never modified.

import (
	"cmp"
	"encoding/json"
	"encoding/json/jsontext"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// Filler updates the stored rows of a table. The mapping must not change while it is used.
type Filler struct {
	mapping *Mapping
	// repairs also corrects what 0.8.0 has left wrong. Otherwise only pending columns are filled.
	repairs  bool
	versions map[variant]*versionFiller
	// typeCell is the position of the type's name among the cells of the fields, or -1.
	typeCell int
}

// NewFiller returns the filler for the columns that are pending.
func (m *Mapping) NewFiller() *Filler {
	return &Filler{mapping: m, versions: map[variant]*versionFiller{}, typeCell: m.root.findTypeName()}
}

func (c *Column) findTypeName() int {
	return slices.IndexFunc(c.Fields, func(f *Column) bool { return f.IsTypeName && f.Into == 0 })
}

// Outcome says what Fill has done to a row.
type Outcome struct {
	HasChanged bool
	// HasMisfit means that a value does not fit its new column, or that the defaults are too large.
	HasMisfit bool
	// AddedBytes is the size of the cells that were filled.
	AddedBytes int
}

// Fill returns the cells that a row of the mapping's layout should have.
func (f *Filler) Fill(row []any) (_ []any, outcome Outcome) {
	id, isDecoded := row[schemaIDCell].(int64)
	if !isDecoded || row[valueBytesCell] != nil {
		id = 0 // another engine can still have set cells
	}
	fields := row[fieldCells:]
	v := f.findVersion(schema.ID(id), fields)
	text, hasText := row[valueCell].(string)
	problem, _ := row[errorCell].(string)
	v.checksText = f.repairs && hasText && strings.HasSuffix(problem, ReleasedError)
	v.retries = !f.repairs && hasText && v.isOpen() && strings.HasSuffix(problem, MisfitError)
	var json []byte
	if id != 0 && (v.checksText || v.isOpen()) {
		json = []byte(cmp.Or(text, v.findWrappedJSON(fields)))
	}
	filled := v.fillFields(fields, json)
	fits := !v.hasMisfit && !v.hasLost && hasAnyCell(filled, v.hasDeclared)
	isFalseError := (v.checksText || v.retries) && v.isExplained && fits
	isNewError := v.hasLost && problem == ""
	if !v.hasChanged && !isFalseError && !isNewError {
		return row, outcome
	}
	next := slices.Concat(row[:fieldCells], filled)
	if (v.isInexact || v.hasLost) && !hasText { // a rewrite must lose nothing
		next[valueCell] = string(appendCell(nil, &f.mapping.root, fields, byField))
	}
	switch {
	case isNewError:
		next[errorCell] = describeField(v.lost) + " " + MisfitError
	case isFalseError:
		next[errorCell] = cutValueError(problem)
	}
	return next, Outcome{HasChanged: true, HasMisfit: isNewError, AddedBytes: v.addedBytes}
}

func (f *Filler) findVersion(id schema.ID, fields []any) *versionFiller {
	name := variant{id: id}
	if f.typeCell >= 0 && f.typeCell < len(fields) {
		name.message, _ = fields[f.typeCell].(string)
	}
	if v := f.versions[name]; v != nil {
		return v
	}
	// Only a Protobuf file can have several families, and its rows then name their message.
	family := slices.IndexFunc(f.mapping.Families, func(family *Family) bool {
		isOfType := family.Type != schema.Protobuf || name.message == "" || slices.Contains(family.Names, name.message)
		return isOfType && slices.Contains(family.Schemas, id)
	})
	if len(f.versions) == maxSchemas {
		clear(f.versions)
	}
	v := f.mapping.newVersionFiller(family, id)
	v.needsPending, v.repairs, f.versions[name] = !f.repairs, f.repairs, v
	return v
}

// versionFiller fills the cells of the rows of one version.
type versionFiller struct {
	mapping *Mapping
	origin
	// needsPending leaves the other columns alone, in which another engine may have set null.
	needsPending bool
	// repairs is that of the Filler.
	repairs bool
	// checksText compares the cells with the JSON, for a repair.
	checksText bool
	// retries reads the members again that did not fit, because their columns can now be wider.
	retries bool
	// omitsAdded is set for a row that its defaults would make too large.
	omitsAdded bool
	// wrapper is the position of valueField if the version has no other field, and otherwise -1.
	wrapper  int
	plans    map[recordType][]addedField
	bindings map[*Column]*binding

	fillResult
}

// fillResult describes the last row.
type fillResult struct {
	hasChanged bool
	addedBytes int
	// isInexact means that a moved cell was rounded.
	isInexact bool
	// hasLost means that the row lacks a cell. lost is its field, or "" for all defaults.
	hasLost bool
	lost    string
	textFindings
}

// recordType is a type that the records of a column can have. Its name is "" if they do not say.
type recordType struct {
	column *Column
	name   string
}

// addedField is a field that the rows' version lacks.
type addedField struct {
	position int
	source   *Source
	absent   any
	// isDeclared means that the version has the field after all, but 0.8.0 ignored its default.
	isDeclared bool
	// isRemoved means that only earlier versions have the field.
	isRemoved bool
}

func (m *Mapping) newVersionFiller(family int, id schema.ID) *versionFiller {
	return &versionFiller{
		mapping: m, origin: origin{family, id}, plans: map[recordType][]addedField{},
		bindings: map[*Column]*binding{}, wrapper: m.findWrapper(family, id),
	}
}

func (m *Mapping) findWrapper(family int, id schema.ID) (position int) {
	position = -1
	for i, c := range m.root.Fields {
		if family < 0 || c.Into != 0 || !m.Families[family].hasField(c.listSources(family, ""), id) {
			continue
		}
		if c.Field != valueField {
			return -1
		}
		position = i
	}
	return position
}

// findWrappedJSON returns the value of a version that declares no fields, such as
// {"type":"object"}, or else "".
func (v *versionFiller) findWrappedJSON(cells []any) (json string) {
	if v.wrapper >= 0 && v.wrapper < len(cells) && v.mapping.root.Fields[v.wrapper].Kind == shape.JSON {
		json, _ = cells[v.wrapper].(string)
	}
	return json
}

// isOpen reports whether the values can have members that their version does not declare.
func (v *versionFiller) isOpen() bool {
	return v.family >= 0 && v.mapping.Families[v.family].Type == schema.JSON
}

// fillFields takes the cells of a value's fields, and its JSON if the cells may lack a part of
// that.
func (v *versionFiller) fillFields(cells []any, json []byte) []any {
	v.fillResult = fillResult{}
	filled, _ := v.fillRecord(&v.mapping.root, cells, json, !v.needsPending)
	if v.addedBytes > maxValueBytes { // a list can repeat a default many times
		v.fillResult, v.omitsAdded = fillResult{hasLost: true}, true
		filled, _ = v.fillRecord(&v.mapping.root, cells, json, !v.needsPending)
		v.omitsAdded = false
	}
	return filled
}

// fill returns a cell, and whether it differs. isDue means that null cells in it may be filled.
func (v *versionFiller) fill(c *Column, cell any, json jsontext.Value, isDue bool) (_ any, hasChanged bool) {
	cells, isNested := cell.([]any)
	switch {
	case cell == nil && v.checksText:
		cell = v.recoverCell(c, json)
		v.hasChanged = v.hasChanged || cell != nil
		return cell, cell != nil
	case cell == nil && v.retries:
		cell = v.retryCell(c, json, isDue)
		return cell, cell != nil
	case cell != nil && v.repairs && c.findEnum(v.family) != nil:
		return v.nameNumber(c, cell)
	case !isNested || (c.findLeaf().Kind != shape.Record && !v.repairs && !v.retries):
		return cell, false
	case c.Kind == shape.Record:
		return v.fillRecord(c, cells, json, isDue)
	}
	return v.fillItems(c, cells, json, isDue)
}

// retryCell returns the cell for a member that did not fit an earlier column, or nil.
func (v *versionFiller) retryCell(c *Column, member jsontext.Value, isDue bool) (cell any) {
	if member == nil || member.Kind() == 'n' {
		return nil
	}
	if isDue {
		cell = readWhole(v.bindStored(c), string(member))
	}
	if cell == nil {
		v.hasMisfit = true
		return nil
	}
	v.isExplained, v.hasChanged = true, true
	v.addedBytes += len(member) + cellOverhead
	return cell
}

func (v *versionFiller) fillItems(c *Column, cells []any, text jsontext.Value, isDue bool) (_ []any, hasChanged bool) {
	var items []jsontext.Value
	var members map[string]jsontext.Value
	if c.Kind == shape.Map {
		members = splitMembers(text)
	} else if text == nil || json.Unmarshal(text, &items) != nil || len(items) != len(cells) {
		items = nil // another engine can have changed the list
	}
	out := editor{cells: cells}
	for i := 0; i < len(cells); i++ {
		var item jsontext.Value
		if c.Kind == shape.Map {
			item = members[cells[i].(string)]
			i++
		} else if items != nil {
			item = items[i]
		}
		if cell, hasChanged := v.fill(c.Items, cells[i], item, isDue); hasChanged {
			out.set(i, cell)
		}
	}
	return out.cells, out.isCopy
}

func splitMembers(text jsontext.Value) (members map[string]jsontext.Value) {
	if len(text) > 0 && json.Unmarshal(text, &members) != nil {
		return nil // it is not an object
	}
	return members
}

func (v *versionFiller) fillRecord(c *Column, cells []any, json jsontext.Value, isDue bool) (_ []any, hasChanged bool) {
	out, members := editor{cells: cells}, splitMembers(json)
	if c == &v.mapping.root && v.wrapper >= 0 && len(json) > 0 && members[valueField] == nil {
		if members == nil {
			members = map[string]jsontext.Value{}
		}
		members[valueField] = json
	}
	v.moveRetired(c, &out, members, isDue)
	added := v.planRecord(c, out.cells)
	for _, a := range added {
		field := c.Fields[a.position]
		hasMember := a.isDeclared && members[a.source.Field] != nil
		if out.get(a.position) != nil || !(isDue || field.IsPending) || hasMember {
			continue
		}
		cell, size, isExpected := a.absent, len(a.source.Default), a.source.IsDefaultLost
		if member := members[a.source.Field]; member != nil && v.isOpen() {
			cell, size = readWhole(v.bindStored(field), string(member)), len(member)
			// The member of a removed field is undeclared, and so can have any type.
			isExpected = member.Kind() != 'n' && !a.isRemoved
			v.isExplained = v.isExplained || cell != nil || v.checksText
			delete(members, a.source.Field)
		}
		if cell != nil {
			out.set(a.position, cell)
			v.addedBytes += size + cellOverhead
		} else if isExpected {
			v.hasLost, v.lost = true, field.Field
		}
	}
	for i, field := range c.Fields {
		if field.Into != 0 {
			continue
		}
		member := takeMember(members, field)
		v.hasDeclared = v.hasDeclared || (member != nil && member.Kind() != 'n')
		if cell, hasChanged := v.fill(field, out.get(i), member, isDue || field.IsPending); hasChanged {
			out.set(i, cell)
		}
	}
	v.noteUndeclared(members)
	v.hasChanged = v.hasChanged || out.isCopy
	return out.cells, out.isCopy
}

// takeMember returns a column's member under any of its names, and removes it from the map.
func takeMember(members map[string]jsontext.Value, c *Column) jsontext.Value {
	name := c.Field
	for _, s := range c.Sources {
		if members[name] == nil {
			name = s.Field
		}
	}
	member := members[name]
	delete(members, name)
	return member
}

// moveRetired empties the retired columns of a record. A cell that its successor has already stays.
func (v *versionFiller) moveRetired(c *Column, out *editor, members map[string]jsontext.Value, isDue bool) {
	for i, field := range c.Fields {
		if !field.IsRetired || out.get(i) == nil {
			continue
		}
		position := v.findDestination(c, field)
		cell, _ := v.fill(field, out.get(i), members[field.Field], isDue)
		converted, isExact := v.convertCell(cell, field, c.Fields[position])
		if converted == nil {
			v.hasLost, v.lost = true, field.Field
		}
		if out.get(position) == nil {
			out.set(position, converted)
		} else {
			isExact = false
		}
		out.set(i, nil)
		v.isInexact = v.isInexact || !isExact
	}
}

// findDestination returns the position of the column that takes the cell of a retired one.
func (v *versionFiller) findDestination(record, retired *Column) int {
	for _, stray := range retired.Strays {
		if stray.Family != v.family || stray.Version != v.id {
			continue
		}
		if owner := v.mapping.findOwner(record, stray); owner >= 0 {
			return owner
		}
	}
	return retired.Into - 1
}

// planRecord returns the fields that later versions have added to the type of a record.
func (v *versionFiller) planRecord(c *Column, cells []any) []addedField {
	if v.family < 0 || v.omitsAdded {
		return nil
	}
	t := recordType{column: c}
	if i := c.findTypeName(); i >= 0 && i < len(cells) {
		t.name, _ = cells[i].(string)
	}
	added, isKnown := v.plans[t]
	if isKnown {
		return added
	}
	// A record without a type's name is from before the column had several types.
	known := v.mapping.listRecordTypes(c, v.family)
	name := v.mapping.Families[v.family].findFirstName(cutNamespace(t.name), known)
	if len(known) == 1 || (len(known) > 0 && t.name == "") {
		name = known[0]
	}
	for i, field := range c.Fields {
		s, isDeclared := v.findLacking(field, name), false
		if s == nil && v.repairs {
			s, isDeclared = v.findOwnDefault(field), true
		}
		if s == nil {
			continue
		}
		a := addedField{position: i, source: s, isDeclared: isDeclared, isRemoved: !isDeclared && s.Since == 0}
		if s.Default != "" {
			a.absent = readWhole(v.bindStored(field), s.Default)
		}
		added = append(added, a)
	}
	v.plans[t] = added
	return added
}

// findLacking returns the source of a column that can have a cell, although the version's record
// type lacks its field. It returns nil for any other column.
func (v *versionFiller) findLacking(c *Column, typeName string) *Source {
	family, sources := v.mapping.Families[v.family], c.listSources(v.family, typeName)
	if c.Into != 0 || len(sources) == 0 || family.hasField(sources, v.id) {
		return nil
	}
	added := family.findAddition(sources, v.id)
	switch {
	case !v.isOpen() && (added == nil || !added.hasDefault()):
		return nil
	case added == nil: // it was removed, but a record can still have the member
		return &Source{Field: c.Field}
	}
	return added
}

// hasWork reports whether a new row of the version can lack a cell.
func (v *versionFiller) hasWork() (hasWork bool) {
	v.mapping.root.visitRecords("", func(record *Column, _ string) {
		for _, name := range v.mapping.listRecordTypes(record, v.family) {
			hasWork = hasWork || slices.ContainsFunc(record.Fields, func(c *Column) bool {
				return v.findLacking(c, name) != nil
			})
		}
	})
	return hasWork
}

func (v *versionFiller) bindStored(c *Column) *binding {
	if v.bindings[c] == nil {
		v.bindings[c] = bindStored(c)
	}
	return v.bindings[c]
}

// editor changes a copy of some cells. A record can lack its last cells.
type editor struct {
	cells  []any
	isCopy bool
}

func (e *editor) get(i int) any {
	if i >= len(e.cells) {
		return nil
	}
	return e.cells[i]
}

func (e *editor) set(i int, cell any) {
	if !e.isCopy {
		e.cells, e.isCopy = slices.Clone(e.cells), true
	}
	if i >= len(e.cells) {
		e.cells = append(e.cells, make([]any, i+1-len(e.cells))...)
	}
	e.cells[i] = cell
}
