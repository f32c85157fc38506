package main

// This file computes from the model which columns and cells a table or an export must have.

import (
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
)

// typeColumn has the name of a record's type, if there are several types.
const typeColumn = "_type"

// wantedColumn is the column of a field, or of the items of a list or a map.
type wantedColumn struct {
	// names has the field's name in each version that declares it.
	names map[int]string
	// firstName is the name in the first of those versions that a writer meets.
	firstName string
	kind      modelKind
	// cells has the text of the cells that are not null, by place. A place is the record's label,
	// followed by the position or the key in each enclosing list or map.
	cells map[string]string
	// spellings has a second text that is right, for some places.
	spellings map[string]string
	// misfits has the places of the values that need not fit, and true for those that cannot.
	misfits map[string]bool
	fields  []*wantedColumn
	items   *wantedColumn
	// wider has the same column in other kinds, which unused versions can have given it.
	wider []*wantedColumn
}

// collectMisfits adds the labels of the rows that can have an error, with true for those that must.
func (w *wantedColumn) collectMisfits(labels map[string]bool) {
	for place, isCertain := range w.misfits {
		label, _, _ := strings.Cut(place, "[")
		labels[label] = labels[label] || isCertain
	}
	for _, field := range w.fields {
		field.collectMisfits(labels)
	}
	if w.items != nil {
		w.items.collectMisfits(labels)
	}
}

// modelCell is a value at a place, with the version of the schema that it follows.
type modelCell struct {
	place   string
	value   any
	version int
	// lastVersion is the last version that the columns of its record are made for.
	lastVersion int
	// isImplicitZero marks the value of a Protobuf field that the record does not contain.
	isImplicitZero bool
}

// versionedType is the type that one version has at some position.
type versionedType struct {
	*modelType
	version int
	// distance counts the versions from that of the first record. A writer meets the nearest first.
	distance int
	// isUnused marks an earlier version without records. It can widen a column, but adds none.
	isUnused bool
}

// at returns another type of the same version.
func (t versionedType) at(other *modelType) versionedType {
	t.modelType = other
	return t
}

func findFirstMet(types []versionedType) versionedType {
	return slices.MinFunc(types, func(a, b versionedType) int { return a.distance - b.distance })
}

// columnOracle applies the rules of the manual.
type columnOracle struct {
	format schemaFormat
	// roots has the type of each version.
	roots []*modelType
}

// describeRows returns the record whose fields are the columns.
func (o columnOracle) describeRows(spans []*versionSpan) *wantedColumn {
	var types []versionedType
	var cells []modelCell
	for _, span := range spans {
		for version := span.earliest; version <= span.last; version++ {
			root := o.roots[version]
			if o.format == formatProtobuf && root.findType(span.message) == nil {
				continue
			}
			if o.format == formatProtobuf && root.kind == kindUnion { // only this message counts
				root = &modelType{kind: kindUnion, branches: []*modelType{root.findType(span.message)}}
			}
			distance := max(version-span.firstSeen, span.firstSeen-version)
			types = append(types, versionedType{root, version, distance, span.isUnused(version)})
		}
		for _, r := range span.records {
			cells = append(cells, modelCell{place: r.label, value: r.value, version: r.version, lastVersion: span.last})
		}
	}
	return o.describe(types, cells)
}

func expandUnions(types []versionedType) (alternatives []versionedType) {
	for _, t := range types {
		for _, alternative := range t.listAlternatives() {
			alternatives = append(alternatives, t.at(alternative))
		}
	}
	return alternatives
}

func listUsed(types []versionedType) []versionedType {
	return slices.DeleteFunc(slices.Clone(types), func(t versionedType) bool { return t.isUnused })
}

func (o columnOracle) describe(types []versionedType, cells []modelCell) *wantedColumn {
	cells = slices.DeleteFunc(slices.Clone(cells), func(c modelCell) bool { return c.value == nil })
	joined := listUsed(types)
	column := o.describeAs(o.joinTypes(joined), types, cells)
	previous := column.kind
	for _, t := range slices.Backward(types) {
		if !t.isUnused {
			continue
		}
		joined = append(joined, t)
		if kind := o.joinTypes(joined); kind != previous {
			column.wider = append(column.wider, o.describeAs(kind, types, cells))
			previous = kind
		}
	}
	return column
}

func (o columnOracle) describeAs(kind modelKind, types []versionedType, cells []modelCell) *wantedColumn {
	column := &wantedColumn{kind: kind, cells: map[string]string{}}
	switch kind {
	case kindRecord:
		column.fields = o.describeFields(expandUnions(types), cells)
		if slices.ContainsFunc(listUsed(types), versionedType.isUnionOfRecords) {
			column.fields = append(column.fields, describeTypeColumn(cells))
		}
		for _, c := range cells {
			column.cells[c.place] = "record"
		}
	case kindList, kindMap:
		o.describeItems(column, expandUnions(types), cells)
	default:
		if o.format == formatProtobuf && kind == kindString {
			cells = nameNumbers(types, cells)
		}
		describeScalars(column, types, cells)
	}
	return column
}

// nameNumbers returns the cells with the symbols of the newest version that is an enum, if any.
func nameNumbers(types []versionedType, cells []modelCell) []modelCell {
	enums := slices.DeleteFunc(slices.Clone(types), func(t versionedType) bool { return t.kind != kindEnum })
	if len(enums) == 0 {
		return cells
	}
	newest := slices.MaxFunc(enums, func(a, b versionedType) int { return a.version - b.version })
	named := slices.Clone(cells)
	for i, c := range cells {
		number := fmt.Sprint(c.value)
		switch v := c.value.(type) {
		case bool:
			number = fmt.Sprint(toZeroOrOne(v))
		case enumValue:
			number = fmt.Sprint(v.number)
		}
		named[i].value = number
		if n, err := strconv.Atoi(number); err == nil && n >= 0 && n < len(newest.symbols) {
			named[i].value = newest.symbols[n]
		}
	}
	return named
}

func describeScalars(column *wantedColumn, types []versionedType, cells []modelCell) {
	column.spellings, column.misfits = map[string]string{}, map[string]bool{}
	// A string column takes any value from the time that it has another type's values.
	isOther := func(t versionedType) bool { return t.kind != kindString }
	becomesText := column.kind == kindString && slices.ContainsFunc(types, isOther)
	for _, c := range cells {
		if _, isMisfit := c.value.(misfitValue); isMisfit && column.kind != kindJSONText {
			column.misfits[c.place] = !becomesText
			if becomesText {
				column.spellings[c.place] = formatCell(c.value, column.kind, 0)
			}
			continue
		}
		column.cells[c.place] = formatCell(c.value, column.kind, listUsed(types)[0].unit)
		// Only a rewrite converts a date-time to UTC. A row that is added as text keeps its own.
		if at, isTime := c.value.(timeValue); isTime && column.kind == kindString {
			column.spellings[c.place] = at.text
		}
	}
}

// joinTypes returns the kind of the one column for all versions of a type.
func (o columnOracle) joinTypes(types []versionedType) modelKind {
	if slices.ContainsFunc(types, versionedType.isMixedUnion) {
		hasString := slices.ContainsFunc(types, func(t versionedType) bool { return t.kind == kindString })
		if findFirstMet(types).kind.isScalar() || hasString { // quotes would break the queries that exist
			return kindString
		}
		return kindJSONText
	}
	var kinds []modelKind
	hasFields := false
	for _, t := range expandUnions(types) {
		kinds = append(kinds, t.kind)
		hasFields = hasFields || len(t.fields) > 0
	}
	switch {
	case slices.Contains(kinds, kindList):
		return kindList
	case kinds[0] == kindRecord && !hasFields:
		return kindJSONText
	case !kinds[0].isScalar():
		return kinds[0]
	}
	return joinScalarKinds(o.format, kinds)
}

// joinScalarKinds returns the kind of the column for a scalar that has had several kinds.
func joinScalarKinds(format schemaFormat, kinds []modelKind) modelKind {
	// areAmong reports whether each kind is one of others.
	areAmong := func(others ...modelKind) bool {
		return !slices.ContainsFunc(kinds, func(kind modelKind) bool { return !slices.Contains(others, kind) })
	}
	switch isAvro, isProtobuf, isJSON := format == formatAvro, format == formatProtobuf, format == formatJSON; {
	case areAmong(kindBoolean):
		return kindBoolean
	case areAmong(kindInt32, kindInt64), isProtobuf && areAmong(kindBoolean, kindInt32, kindInt64, kindUint32):
		return kindInt64
	case isProtobuf && areAmong(kindBoolean, kindInt32, kindInt64, kindUint32, kindUint64):
		return kindDecimal
	case areAmong(kindInt32, kindInt64, kindFloat, kindDouble):
		return kindDouble
	case areAmong(kindDate), isAvro && areAmong(kindInt32, kindInt64, kindDate):
		return kindDate
	case areAmong(kindTimestamp), isAvro && areAmong(kindInt32, kindInt64, kindTimestamp):
		return kindTimestamp
	case areAmong(kindString), areAmong(kindEnum),
		isProtobuf && areAmong(kindEnum, kindBoolean, kindInt32, kindInt64, kindUint32, kindUint64),
		isJSON && areAmong(kindString, kindDate), isJSON && areAmong(kindString, kindTimestamp):
		return kindString
	case areAmong(kindString, kindBytes):
		return kindBytes
	}
	return kindJSONText
}

func (o columnOracle) describeFields(records []versionedType, cells []modelCell) (columns []*wantedColumn) {
	types := map[int][]versionedType{}
	owners := map[int][]versionedType{}
	for _, record := range records {
		for _, f := range record.listDeclared() {
			types[f.id] = append(types[f.id], record.at(f.of))
			if !record.isUnused {
				owners[f.id] = append(owners[f.id], record)
			}
		}
	}
	for _, id := range slices.Sorted(maps.Keys(owners)) {
		var members []modelCell
		for _, c := range cells {
			members = append(members, o.findMember(c, id))
		}
		column := o.describe(types[id], members)
		column.firstName = findFirstMet(owners[id]).findDeclared(id).name
		column.names = map[int]string{}
		for _, record := range owners[id] {
			column.names[record.version] = record.findDeclared(id).name
		}
		columns = append(columns, column)
	}
	return columns
}

// findMember returns the value that a record has for a field. If its version lacks the field, the
// next version that declares the field in the same type of record decides.
func (o columnOracle) findMember(c modelCell, id int) modelCell {
	record := c.value.(recordValue)
	member := modelCell{place: c.place, version: c.version, lastVersion: c.lastVersion}
	f := record.of.findDeclared(id)
	for f == nil && member.version < c.lastVersion {
		member.version++
		f = o.roots[member.version].findType(record.of.id).findDeclared(id)
	}
	if f == nil {
		return member
	}
	value, isPresent := record.members[id]
	if !isPresent {
		value = findDefault(o.format, f)
	}
	member.value = value
	member.isImplicitZero = o.format == formatProtobuf && isImplicitZero(f.of, value)
	return member
}

func describeTypeColumn(cells []modelCell) *wantedColumn {
	column := &wantedColumn{
		names: map[int]string{0: typeColumn}, firstName: typeColumn, kind: kindString, cells: map[string]string{},
	}
	for _, c := range cells {
		column.cells[c.place] = nameRecord(c.value.(recordValue).of)
	}
	return column
}

// describeItems completes the column of a list or a map, whose own cells are their lengths.
func (o columnOracle) describeItems(column *wantedColumn, types []versionedType, cells []modelCell) {
	var itemTypes []versionedType
	for _, t := range types {
		if t.items != nil { // otherwise, it is a Protobuf field that is repeated in another version
			t = t.at(t.items)
		}
		itemTypes = append(itemTypes, t)
	}
	var itemCells []modelCell
	for _, c := range cells {
		items := listItems(c)
		column.cells[c.place] = strconv.Itoa(len(items))
		for key, item := range items {
			itemCells = append(itemCells, modelCell{
				place: c.place + "[" + key + "]", value: item, version: c.version, lastVersion: c.lastVersion,
			})
		}
	}
	column.items = o.describe(itemTypes, itemCells)
}

// listItems returns the items of a cell by their keys, or by their positions from 1.
func listItems(c modelCell) map[string]any {
	switch v := c.value.(type) {
	case map[string]any:
		return v
	case []any:
		items := map[string]any{}
		for i, item := range v {
			items[strconv.Itoa(i+1)] = item
		}
		return items
	}
	if c.isImplicitZero {
		return nil
	}
	return map[string]any{"1": c.value}
}

// formatCell returns a scalar as testdata/columns.py prints it from a column of a kind.
func formatCell(value any, column modelKind, unit time.Duration) string {
	if column == kindJSONText {
		return normalizeJSON(formatAsJSON(toJSONValue(value)))
	}
	switch v := value.(type) {
	case bool:
		if column == kindInt64 || column == kindDecimal {
			return fmt.Sprint(toZeroOrOne(v))
		}
	case int64:
		switch column {
		case kindDouble:
			return fmt.Sprint(float64(v))
		case kindDate:
			return time.Unix(0, 0).UTC().AddDate(0, 0, int(v)).Format(time.DateOnly)
		case kindTimestamp:
			return time.Unix(0, v*int64(unit)).UTC().Format(time.RFC3339Nano)
		}
	case string:
		if column == kindBytes {
			return hex.EncodeToString([]byte(v))
		}
	case []byte:
		return hex.EncodeToString(v)
	case enumValue:
		return v.symbol
	case misfitValue:
		return formatAsJSON(v.value)
	case timeValue:
		if v.isDate {
			return v.at.Format(time.DateOnly)
		}
		return v.at.Format(time.RFC3339Nano)
	}
	return fmt.Sprint(value)
}
