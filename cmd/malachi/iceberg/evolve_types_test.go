package main

// This file generates the types and the fields of random schemas.

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

// maxTypeDepth is the level at which all types are scalars.
const maxTypeDepth = 4

var scalarKinds = map[schemaFormat][]modelKind{
	formatAvro: {
		kindBoolean, kindInt32, kindInt32, kindInt64, kindInt64, kindFloat, kindDouble, kindString, kindBytes,
		kindEnum, kindDate, kindTimestamp,
	},
	formatProtobuf: {
		kindBoolean, kindInt32, kindInt64, kindUint32, kindUint64, kindFloat, kindDouble, kindString, kindBytes,
		kindEnum,
	},
	formatJSON: {kindBoolean, kindInt64, kindInt64, kindDouble, kindString, kindDate, kindTimestamp, kindTimestamp},
}

// awkwardNames collide with each other or with the record's own columns, or need adapting.
var awkwardNames = map[schemaFormat][]string{
	formatAvro:     {"userName", "username", "UserName", "username_2", "Total", "date", "_id", "_id_2"},
	formatProtobuf: {"userName", "username", "USERNAME", "username_2", "Total", "date", "_id"},
	formatJSON: {
		"user.name", "user_name", "user-name", "User_Name", "user_name_2", "1st", "date", "_id", "नाम", "ชื่อ",
		"cafe\u0301",
	},
}

// schemaGenerator makes the versions of one subject.
type schemaGenerator struct {
	random *rand.Rand
	format schemaFormat
	// hasAwkwardNames is per subject, so that such names often meet in one record.
	hasAwkwardNames bool
	lastID          int
	// names has the names that each scope has ever had.
	names map[int][]string
	// kinds has the kinds that each scalar type has ever had.
	kinds map[int][]modelKind
	// touched has the IDs of the types and fields that the next version has changed already.
	touched map[int]bool
}

func newSchemaGenerator(format schemaFormat, random *rand.Rand) *schemaGenerator {
	return &schemaGenerator{
		random: random, format: format, hasAwkwardNames: oneIn(random, 3),
		names: map[int][]string{}, kinds: map[int][]modelKind{}, touched: map[int]bool{},
	}
}

func oneIn(random *rand.Rand, n int) bool { return random.IntN(n) == 0 }

func pickOne[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

func (g *schemaGenerator) takeID() int {
	g.lastID++
	return g.lastID
}

// newName returns a name that the scope has never had.
func (g *schemaGenerator) newName(scope int) string {
	name := pickOne(g.random, awkwardNames[g.format]...)
	if !g.hasAwkwardNames || slices.Contains(g.names[scope], name) {
		name = fmt.Sprint("f", g.takeID())
	}
	g.names[scope] = append(g.names[scope], name)
	return name
}

// newRoot returns the type of a first version.
func (g *schemaGenerator) newRoot() *modelType {
	root := g.newRecord(0, g.takeID(), 2+g.random.IntN(3))
	if g.format != formatJSON && oneIn(g.random, 6) {
		g.addBranch(root, 0)
	}
	return root
}

func (g *schemaGenerator) newScalar(kind modelKind) *modelType {
	t := &modelType{id: g.takeID(), kind: kind, unit: pickOne(g.random, time.Millisecond, time.Microsecond)}
	t.isLarge = kind != kindDate && kind != kindTimestamp && oneIn(g.random, 3)
	for number := range enumSymbols {
		t.symbols = append(t.symbols, fmt.Sprintf("E%d_%c", t.id, 'A'+number))
	}
	g.kinds[t.id] = []modelKind{kind}
	return t
}

func (g *schemaGenerator) newType(depth int, isItem bool) *modelType {
	kind := pickOne(g.random, kindRecord, kindRecord, kindList, kindList, kindMap)
	if g.format == formatProtobuf && isItem {
		kind = kindRecord
	}
	var t *modelType
	switch {
	case depth >= maxTypeDepth || oneIn(g.random, 2):
		t = g.newScalar(pickOne(g.random, scalarKinds[g.format]...))
	case kind != kindRecord:
		t = &modelType{id: g.takeID(), kind: kind, items: g.newType(depth+1, true)}
	case g.format == formatProtobuf:
		t = g.newRecord(depth, g.takeID(), g.random.IntN(3))
	default:
		t = g.newRecord(depth, g.takeID(), 1+g.random.IntN(2))
		if g.format == formatAvro && oneIn(g.random, 4) {
			g.addBranch(t, depth)
		}
	}
	t.isNullable = oneIn(g.random, 4)
	t.isNullLast = oneIn(g.random, 2)
	if g.format == formatProtobuf && (isItem || !t.kind.isScalar()) {
		t.isNullable = false
	}
	return t
}

func (g *schemaGenerator) newRecord(depth, scope, fields int) *modelType {
	t := &modelType{id: g.takeID(), kind: kindRecord, scope: scope}
	for range fields {
		g.addField(t, g.newType(depth+1, false))
	}
	t.isOpen = g.format == formatJSON && oneIn(g.random, 2)
	if t.isOpen {
		for range 1 + g.random.IntN(2) {
			f := g.addField(t, g.newScalar(pickOne(g.random, scalarKinds[g.format]...)))
			f.isUndeclared = true
			f.isRequired = false
		}
	}
	return t
}

// addField inserts a field at a random position.
func (g *schemaGenerator) addField(record, of *modelType) *modelField {
	f := &modelField{id: g.takeID(), name: g.newName(record.scope), of: of, isRequired: oneIn(g.random, 3)}
	f.number = len(record.fields) + len(record.removed) + 1
	if g.format != formatProtobuf && oneIn(g.random, 3) {
		f.defaultSeed = g.random.Uint64()
	}
	record.fields = slices.Insert(record.fields, g.random.IntN(len(record.fields)+1), f)
	return f
}

// wrapInUnion turns t into a union whose only branch is the former t.
func (g *schemaGenerator) wrapInUnion(t *modelType) {
	branch := *t
	branch.isNullable = false
	*t = modelType{
		id: g.takeID(), kind: kindUnion, isNullable: t.isNullable, isNullLast: t.isNullLast,
		branches: []*modelType{&branch},
	}
}

// addBranch adds a type of record to a record or to a union of records.
func (g *schemaGenerator) addBranch(t *modelType, depth int) {
	if t.kind == kindRecord {
		g.wrapInUnion(t)
	}
	t.branches = append(t.branches, g.newRecord(depth, t.branches[0].scope, 1+g.random.IntN(2)))
}
