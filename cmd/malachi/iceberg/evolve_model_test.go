package main

// This file has the model of schemas and values for the property test in evolve_test.go. The model
// shares no code with the writer or the decoders.

import (
	"slices"
	"time"
)

// schemaFormat is a type of schema, as the registry names it.
type schemaFormat string

const (
	formatAvro     schemaFormat = "AVRO"
	formatProtobuf schemaFormat = "PROTOBUF"
	formatJSON     schemaFormat = "JSON"
)

// modelKind is the kind of a type or of a column.
type modelKind string

const (
	kindBoolean   modelKind = "bool"
	kindInt32     modelKind = "int32"
	kindInt64     modelKind = "int64"
	kindUint32    modelKind = "uint32"
	kindUint64    modelKind = "uint64"
	kindFloat     modelKind = "float"
	kindDouble    modelKind = "double"
	kindString    modelKind = "string"
	kindBytes     modelKind = "bytes"
	kindEnum      modelKind = "enum"
	kindDate      modelKind = "date"
	kindTimestamp modelKind = "timestamp"
	kindRecord    modelKind = "record"
	kindList      modelKind = "list"
	kindMap       modelKind = "map"
	kindUnion     modelKind = "union"

	// Only columns have these kinds.
	kindDecimal  modelKind = "decimal"
	kindJSONText modelKind = "JSON text"
)

func (k modelKind) isScalar() bool {
	return k != kindRecord && k != kindList && k != kindMap && k != kindUnion
}

// modelType is a type in one version of a schema.
type modelType struct {
	// id is the same in all versions, even if the kind changes.
	id   int
	kind modelKind
	// isNullable is a union with null, or a Protobuf field with the label optional.
	isNullable bool
	// isNullLast orders an Avro union, whose default must be of its first branch.
	isNullLast bool
	// isLarge lets an integer have values that no double or time can hold, and a Protobuf enum
	// numbers without a symbol.
	isLarge bool
	// symbols are those of a scalar's numbers from 0, whenever it is an enum.
	symbols []string
	// unit is that of an Avro timestamp.
	unit time.Duration

	fields  []*modelField
	removed []*modelField
	// scope is the same for the records of a union, whose fields share the names of columns.
	scope int
	// isOpen lets a JSON object have members that its schema does not declare.
	isOpen bool

	items    *modelType
	branches []*modelType
}

// modelField is a field of a record in one version of a schema.
type modelField struct {
	// id identifies the field in all versions, and in all records of a union that have it.
	id     int
	name   string
	number int // in Protobuf
	of     *modelType
	// formerNames are the earlier names, oldest first, and aliases are those that Avro declares.
	formerNames []string
	aliases     []string
	// defaultSeed generates the default, which therefore follows the type. 0 means no default.
	defaultSeed uint64
	isRequired  bool // in JSON Schema
	// isUndeclared is a JSON member that records have, and that the schema does not mention.
	isUndeclared bool
	// isShared means that several records of a union have the field.
	isShared bool
}

// A value is nil, bool, int64, uint64, float64, string, []byte, []any, map[string]any, or one of
// the following types.
type (
	// recordValue has its members by the IDs of their fields. A JSON member can be absent.
	recordValue struct {
		of      *modelType
		members map[int]any
	}
	enumValue struct {
		number int
		symbol string
	}
	// timeValue is a date or a timestamp. A JSON record has it as text.
	timeValue struct {
		at     time.Time
		isDate bool
		text   string
	}
	// misfitValue is an undeclared JSON member of another type than a later version declares.
	misfitValue struct{ value any }
)

func (t *modelType) clone() *modelType {
	if t == nil {
		return nil
	}
	c := *t
	c.fields = cloneFields(t.fields)
	c.removed = cloneFields(t.removed)
	c.symbols = slices.Clone(t.symbols)
	c.items = t.items.clone()
	c.branches = nil
	for _, branch := range t.branches {
		c.branches = append(c.branches, branch.clone())
	}
	return &c
}

func cloneFields(fields []*modelField) (clones []*modelField) {
	for _, f := range fields {
		c := *f
		c.of = f.of.clone()
		c.formerNames = slices.Clone(f.formerNames)
		clones = append(clones, &c)
	}
	return clones
}

// listDeclared returns the fields of a record that its schema mentions.
func (t *modelType) listDeclared() []*modelField {
	return slices.DeleteFunc(slices.Clone(t.fields), func(f *modelField) bool { return f.isUndeclared })
}

// findDeclared returns nil if the record does not declare the field. t can be nil.
func (t *modelType) findDeclared(id int) *modelField {
	if t == nil {
		return nil
	}
	for _, f := range t.fields {
		if f.id == id && !f.isUndeclared {
			return f
		}
	}
	return nil
}

// listAlternatives returns the branches of a union, or else the type itself.
func (t *modelType) listAlternatives() []*modelType {
	if t.kind == kindUnion {
		return t.branches
	}
	return []*modelType{t}
}

func (t *modelType) isUnionOfRecords() bool {
	isOther := func(branch *modelType) bool { return branch.kind != kindRecord }
	return t.kind == kindUnion && !slices.ContainsFunc(t.branches, isOther)
}

func (t *modelType) isMixedUnion() bool { return t.kind == kindUnion && !t.isUnionOfRecords() }

// typeSite is a type with its position in a schema.
type typeSite struct {
	*modelType
	// field is nil unless the type is directly that of a field.
	field    *modelField
	depth    int
	isBranch bool
}

// listSites returns the declared types in and below a site, except within mixed unions.
func listSites(s typeSite) []typeSite {
	sites := []typeSite{s}
	for _, f := range s.listDeclared() {
		sites = append(sites, listSites(typeSite{modelType: f.of, field: f, depth: s.depth + 1})...)
	}
	if s.items != nil {
		sites = append(sites, listSites(typeSite{modelType: s.items, depth: s.depth + 1})...)
	}
	if s.isUnionOfRecords() {
		for _, branch := range s.branches {
			sites = append(sites, listSites(typeSite{modelType: branch, depth: s.depth, isBranch: true})...)
		}
	}
	return sites
}

// findType returns nil if no type in or below t has the ID.
func (t *modelType) findType(id int) *modelType {
	for _, s := range listSites(typeSite{modelType: t}) {
		if s.id == id {
			return s.modelType
		}
	}
	return nil
}
