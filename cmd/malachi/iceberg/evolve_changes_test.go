package main

// This file proposes changes of schemas. The registry decides which of them are compatible.

import (
	"fmt"
	"maps"
	"slices"
)

// addsPlainField is the name of a change.
const addsPlainField = "add a field without a default"

// schemaChange is one kind of change.
type schemaChange struct {
	name string
	// weights says how often each format draws the change.
	weights map[schemaFormat]int
	// apply returns false, and changes nothing, if the change does not suit the site.
	apply func(*schemaGenerator, typeSite) bool
	// canStopExport means that an export's earlier files may be unable to represent the change.
	canStopExport bool
}

func listSchemaChanges() []schemaChange {
	avro, protobuf, json := formatAvro, formatProtobuf, formatJSON
	type weights = map[schemaFormat]int
	type g = schemaGenerator
	return []schemaChange{
		{"rename a field", weights{avro: 4, protobuf: 2}, (*g).renameField, false},
		{"swap two names", weights{protobuf: 1}, (*g).swapNames, true},
		{"remove a field", weights{avro: 1, protobuf: 1, json: 2}, (*g).removeField, false},
		{addsPlainField, weights{avro: 1, protobuf: 1, json: 1}, (*g).addFieldWithoutDefault, false},
		{"allow or forbid null", weights{avro: 1, protobuf: 1, json: 1}, (*g).toggleNull, false},
		{"turn an integer into a double", weights{avro: 3, json: 4}, (*g).widenToDouble, false},
		{"add a field with a default", weights{avro: 2, protobuf: 1, json: 2}, (*g).addFieldWithDefault, true},
		{"restore a removed field", weights{avro: 2, protobuf: 1, json: 2}, (*g).restoreField, true},
		{"change a scalar", weights{avro: 5, protobuf: 8, json: 6}, (*g).changeScalar, true},
		{"turn an integer into a time", weights{avro: 2}, (*g).changeToTime, true},
		{"turn a type into a union", weights{avro: 2, json: 2}, (*g).changeToUnion, true},
		{"add a type of record", weights{avro: 2, protobuf: 1}, (*g).addRecordType, true},
		{"share a field between types", weights{avro: 1, protobuf: 1}, (*g).shareField, true},
		{"fill an empty message", weights{protobuf: 4}, (*g).fillEmptyMessage, true},
		{"reuse a former name", weights{protobuf: 1}, (*g).reuseName, true},
		{"add or remove repeated", weights{protobuf: 3}, (*g).toggleRepeated, true},
		{"turn an integer into an enum", weights{protobuf: 3}, (*g).changeToEnum, true},
		{"add a symbol for an unused number", weights{protobuf: 2}, (*g).addUnusedSymbol, false},
		{"add a symbol", weights{protobuf: 3}, (*g).addSymbol, true},
		{"rename a symbol", weights{protobuf: 3}, (*g).renameSymbol, true},
		{"swap two symbols", weights{protobuf: 3}, (*g).swapSymbols, true},
		{"declare a member", weights{json: 8}, (*g).declareMember, true},
	}
}

// tryChange draws a change, and returns a changed copy of a schema. It returns nil if the change
// has no site, or if the schema is not accepted.
func (g *schemaGenerator) tryChange(root *modelType, isAccepted func(*modelType) bool) (*modelType, schemaChange) {
	var choices []schemaChange
	for _, c := range listSchemaChanges() {
		choices = append(choices, slices.Repeat([]schemaChange{c}, c.weights[g.format])...)
	}
	change := pickOne(g.random, choices...)
	kinds, touched := maps.Clone(g.kinds), maps.Clone(g.touched)
	root = root.clone()
	sites := listSites(typeSite{modelType: root})
	for _, i := range g.random.Perm(len(sites)) {
		if !change.apply(g, sites[i]) {
			continue
		}
		if isAccepted(root) {
			return root, change
		}
		break
	}
	g.kinds = kinds
	g.touched = touched
	return nil, change
}

// touch reports whether this is the version's first change of a type or a field. After a second
// rename, for example, the schema would not say that the field is still the same.
func (g *schemaGenerator) touch(id int) bool {
	isFirst := !g.touched[id]
	g.touched[id] = true
	return isFirst
}

func (g *schemaGenerator) renameField(s typeSite) bool {
	if len(s.fields) == 0 {
		return false
	}
	f := pickOne(g.random, s.fields...)
	if f.isShared || !g.touch(f.id) {
		return false
	}
	name := g.newName(s.scope)
	if g.format == formatAvro && len(f.formerNames) > 0 && oneIn(g.random, 3) {
		name = pickOne(g.random, f.formerNames...)
	}
	f.aliases = []string{f.name}
	f.formerNames = append(f.formerNames, f.name)
	f.formerNames = slices.DeleteFunc(f.formerNames, func(former string) bool { return former == name })
	if oneIn(g.random, 3) {
		f.aliases = slices.Clone(f.formerNames)
	}
	f.name = name
	return true
}

func (g *schemaGenerator) swapNames(s typeSite) bool {
	if len(s.fields) < 2 {
		return false
	}
	order := g.random.Perm(len(s.fields))
	a, b := s.fields[order[0]], s.fields[order[1]]
	if a.isShared || b.isShared {
		return false
	}
	a.name, b.name = b.name, a.name
	return true
}

// reuseName gives a new Protobuf field the name that another had before a rename.
func (g *schemaGenerator) reuseName(s typeSite) bool {
	var names []string
	for _, f := range s.fields {
		names = append(names, f.formerNames...)
	}
	if len(names) == 0 {
		return false
	}
	f := g.addField(s.modelType, g.newType(s.depth+1, false))
	f.name = pickOne(g.random, names...)
	return true
}

func (g *schemaGenerator) removeField(s typeSite) bool {
	declared := s.listDeclared()
	if len(declared) < 2 {
		return false
	}
	f := pickOne(g.random, declared...)
	if !g.touch(f.id) {
		return false
	}
	s.fields = slices.DeleteFunc(s.fields, func(other *modelField) bool { return other == f })
	s.removed = append(s.removed, f)
	return true
}

func (g *schemaGenerator) restoreField(s typeSite) bool {
	i := slices.IndexFunc(s.removed, func(f *modelField) bool { return f.of.kind.isScalar() })
	if i < 0 || !g.touch(s.removed[i].id) {
		return false
	}
	s.fields = append(s.fields, s.removed[i])
	s.removed = slices.Delete(s.removed, i, i+1)
	return true
}

func (g *schemaGenerator) addFieldWithoutDefault(s typeSite) bool {
	if s.kind != kindRecord || len(s.fields) == 0 {
		return false
	}
	f := g.addField(s.modelType, g.newType(s.depth+1, false))
	f.defaultSeed = 0
	switch {
	case g.format == formatAvro && oneIn(g.random, 2): // the default is null
		f.of.isNullable = true
		f.of.isNullLast = false
		f.defaultSeed = 1
	case g.format == formatProtobuf && f.of.kind != kindRecord:
		f.of = g.newScalar(pickOne(g.random, scalarKinds[g.format]...))
		f.of.isNullable = true
	}
	g.touch(f.of.id)
	return true
}

func (g *schemaGenerator) addFieldWithDefault(s typeSite) bool {
	if s.kind != kindRecord {
		return false
	}
	f := g.addField(s.modelType, g.newType(s.depth+1, false))
	if g.format != formatProtobuf {
		f.defaultSeed = g.random.Uint64()
	}
	return true
}

func (g *schemaGenerator) fillEmptyMessage(s typeSite) bool {
	return len(s.fields) == 0 && g.addFieldWithDefault(s)
}

func (g *schemaGenerator) declareMember(s typeSite) bool {
	i := slices.IndexFunc(s.fields, func(f *modelField) bool { return f.isUndeclared })
	if i < 0 {
		return false
	}
	s.fields[i].isUndeclared = false
	g.touch(s.fields[i].id)
	g.touch(s.fields[i].of.id)
	return true
}

func (g *schemaGenerator) toggleNull(s typeSite) bool {
	hasLabel := s.field != nil && s.kind.isScalar()
	if s.depth == 0 || s.isBranch || (g.format == formatProtobuf && !hasLabel) || !g.touch(s.id) {
		return false
	}
	s.isNullable = !s.isNullable
	return true
}

// changeKind refuses a sequence of kinds for which the manual names no type of column.
func (g *schemaGenerator) changeKind(s typeSite, to modelKind) bool {
	if !s.kind.isScalar() || s.kind == to || (s.field != nil && s.field.isShared && to != kindDouble) {
		return false
	}
	kinds := append(slices.Clone(g.kinds[s.id]), to)
	column := joinScalarKinds(g.format, kinds)
	isTime := column == kindDate || column == kindTimestamp
	mixesNumbers := g.format == formatProtobuf && column == kindDouble // which the registry refuses
	if column == kindJSONText || (isTime && s.isLarge) || mixesNumbers || !g.touch(s.id) {
		return false
	}
	g.kinds[s.id] = kinds
	s.kind = to
	return true
}

func (g *schemaGenerator) changeScalar(s typeSite) bool {
	kinds := scalarKinds[g.format]
	for _, i := range g.random.Perm(len(kinds)) {
		if g.changeKind(s, kinds[i]) {
			return true
		}
	}
	return false
}

func (g *schemaGenerator) widenToDouble(s typeSite) bool {
	return (s.kind == kindInt32 || s.kind == kindInt64) && g.changeKind(s, kindDouble)
}

func (g *schemaGenerator) changeToTime(s typeSite) bool {
	if s.kind == kindInt32 {
		return g.changeKind(s, kindDate)
	}
	return s.kind == kindInt64 && g.changeKind(s, kindTimestamp)
}

func (g *schemaGenerator) changeToEnum(s typeSite) bool {
	integers := []modelKind{kindBoolean, kindInt32, kindInt64, kindUint32, kindUint64}
	return slices.Contains(integers, s.kind) && g.changeKind(s, kindEnum)
}

func (g *schemaGenerator) addUnusedSymbol(s typeSite) bool {
	return !s.isLarge && len(g.kinds[s.id]) == 1 && g.addSymbol(s)
}

func (g *schemaGenerator) addSymbol(s typeSite) bool {
	if s.kind != kindEnum {
		return false
	}
	s.symbols = append(s.symbols, fmt.Sprint("S", g.takeID()))
	return true
}

func (g *schemaGenerator) renameSymbol(s typeSite) bool {
	if s.kind != kindEnum {
		return false
	}
	s.symbols[g.random.IntN(len(s.symbols))] = fmt.Sprint("S", g.takeID())
	return true
}

func (g *schemaGenerator) swapSymbols(s typeSite) bool {
	if s.kind != kindEnum {
		return false
	}
	order := g.random.Perm(len(s.symbols))
	s.symbols[order[0]], s.symbols[order[1]] = s.symbols[order[1]], s.symbols[order[0]]
	return true
}

// changeToUnion adds a branch of another class, with which Avro's JSON needs no wrapper.
func (g *schemaGenerator) changeToUnion(s typeSite) bool {
	isShared := s.field != nil && s.field.isShared
	if s.depth == 0 || s.isBranch || isShared || !g.hasOneJSONForm(s.modelType) || !g.touch(s.id) {
		return false
	}
	other := kindString
	switch s.kind {
	case kindString:
		other = kindInt32
	case kindFloat, kindDouble:
		other = kindBoolean
	}
	g.wrapInUnion(s.modelType)
	s.branches = append(s.branches, g.newScalar(other))
	return true
}

// hasOneJSONForm reports whether the values of a type have the same JSON text, whether it is made
// from their records or from the cells of an earlier column.
func (g *schemaGenerator) hasOneJSONForm(t *modelType) bool {
	for _, f := range t.fields {
		if f.defaultSeed != 0 || f.isUndeclared || len(f.formerNames) > 0 || !g.hasOneJSONForm(f.of) {
			return false
		}
	}
	if t.items != nil {
		return g.hasOneJSONForm(t.items)
	}
	if !t.kind.isScalar() {
		return t.kind == kindRecord && len(t.removed) == 0
	}
	plain := []modelKind{kindBoolean, kindInt32, kindInt64, kindFloat, kindDouble, kindString}
	isOther := func(kind modelKind) bool { return !slices.Contains(plain, kind) }
	canBeRounded := t.isLarge && len(g.kinds[t.id]) > 1
	return !canBeRounded && !slices.ContainsFunc(g.kinds[t.id], isOther)
}

func (g *schemaGenerator) addRecordType(s typeSite) bool {
	isRecords := s.kind == kindRecord || s.isUnionOfRecords()
	if !isRecords || s.isBranch || (g.format == formatProtobuf && s.depth > 0) {
		return false
	}
	g.addBranch(s.modelType, s.depth)
	return true
}

// shareField adds a number with one name to two records of a union, in Avro each with its own
// default.
func (g *schemaGenerator) shareField(s typeSite) bool {
	if !s.isUnionOfRecords() {
		return false
	}
	first := g.addField(s.branches[0], g.newScalar(kindInt32))
	second := g.addField(s.branches[1], first.of.clone())
	second.id = first.id
	second.name = first.name
	for _, f := range []*modelField{first, second} {
		f.isShared = true
		if g.format == formatAvro {
			f.defaultSeed = g.random.Uint64()
		}
	}
	return true
}

func (g *schemaGenerator) toggleRepeated(s typeSite) bool {
	if s.field == nil || s.field.isShared || s.kind == kindMap {
		return false
	}
	if s.kind == kindList {
		s.field.of = s.items
		return true
	}
	s.isNullable = false
	s.field.of = &modelType{id: g.takeID(), kind: kindList, items: s.modelType}
	return true
}
