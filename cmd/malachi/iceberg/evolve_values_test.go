package main

// This file generates the values of the model's types.

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"time"
)

// valueGenerator makes valid values.
type valueGenerator struct {
	random *rand.Rand
	format schemaFormat
	// isDefault makes complete records, and takes the first branch of each union, as Avro requires.
	isDefault bool
}

// findDefault returns the value of a field for the records that lack it, or nil.
func findDefault(format schemaFormat, f *modelField) any {
	switch {
	case format == formatProtobuf && !hasPresence(f.of):
		return newZeroValue(f.of)
	case f.defaultSeed == 0:
		return nil
	}
	g := valueGenerator{random: rand.New(rand.NewPCG(f.defaultSeed, 0)), format: format, isDefault: true}
	return g.newValue(f.of)
}

func (g valueGenerator) newValue(t *modelType) any {
	isNull := oneIn(g.random, 4)
	if g.isDefault {
		isNull = !t.isNullLast
	}
	if t.isNullable && isNull {
		return nil
	}
	switch t.kind {
	case kindUnion:
		if g.isDefault {
			return g.newValue(t.branches[0])
		}
		return g.newValue(pickOne(g.random, t.branches...))
	case kindRecord:
		return g.newRecord(t)
	case kindList:
		items := []any{}
		for range g.random.IntN(3) {
			items = append(items, g.newValue(t.items))
		}
		return items
	case kindMap:
		items := map[string]any{}
		for range g.random.IntN(3) {
			items[pickOne(g.random, "k", "K", "a.b", "")] = g.newValue(t.items)
		}
		return items
	}
	if g.format == formatProtobuf && oneIn(g.random, 4) {
		return newZeroValue(t)
	}
	return g.newScalar(t)
}

func (g valueGenerator) newRecord(t *modelType) recordValue {
	record := recordValue{of: t, members: map[int]any{}}
	for _, f := range t.fields {
		canBeAbsent := (g.format == formatJSON && !f.isRequired) ||
			(g.format == formatProtobuf && f.of.kind == kindRecord)
		switch {
		case g.isDefault && f.isUndeclared:
		case !g.isDefault && canBeAbsent && oneIn(g.random, 4):
		case f.isUndeclared && oneIn(g.random, 5):
			record.members[f.id] = misfitValue{[]any{"misfit"}}
		default:
			record.members[f.id] = g.newValue(f.of)
		}
	}
	return record
}

func (g valueGenerator) newScalar(t *modelType) any {
	small := g.random.Int64N(2000) - 500
	if g.format == formatProtobuf && oneIn(g.random, 2) { // an enum can have the number
		small = g.random.Int64N(2 * enumSymbols)
	}
	isLarge := t.isLarge && oneIn(g.random, 3)
	switch t.kind {
	case kindBoolean:
		return oneIn(g.random, 2)
	case kindInt32:
		return small
	case kindInt64:
		if isLarge {
			return pickOne[int64](g.random, math.MinInt64, math.MaxInt64, 1<<53+1)
		}
		return small
	case kindUint32:
		return uint64(g.random.Uint32())
	case kindUint64:
		if isLarge {
			return math.MaxUint64 - g.random.Uint64N(10)
		}
		return g.random.Uint64N(1000)
	case kindFloat, kindDouble:
		return float64(small) / 4 // exact, even as a float
	case kindString:
		return pickOne(g.random, "", "tea", "dGVh", "12", "null", `say "ü"`, fmt.Sprint("s", small))
	case kindBytes:
		return pickOne(g.random, []byte{}, []byte("tea"), []byte{0xff, 0, byte(small)})
	case kindEnum:
		if isLarge && g.format == formatProtobuf {
			return newEnumValue(t, len(t.symbols)+g.random.IntN(2))
		}
		return newEnumValue(t, g.random.IntN(len(t.symbols)))
	case kindDate:
		at := time.Unix(0, 0).UTC().AddDate(0, 0, 20*int(small))
		return timeValue{at: at, isDate: true, text: at.Format(time.DateOnly)}
	}
	return g.newTimestamp(t)
}

// enumSymbols is the first size of every enum.
const enumSymbols = 3

func newEnumValue(t *modelType, number int) enumValue {
	if number >= len(t.symbols) {
		return enumValue{number: number, symbol: fmt.Sprint(number)}
	}
	return enumValue{number: number, symbol: t.symbols[number]}
}

// newTimestamp returns a time in one of the forms that validation accepts for a JSON date-time.
func (g valueGenerator) newTimestamp(t *modelType) timeValue {
	at := time.Unix(g.random.Int64N(2e9)-1e8, 0).UTC()
	if oneIn(g.random, 2) {
		at = at.Add(time.Duration(g.random.IntN(1000)) * t.unit)
	}
	if oneIn(g.random, 8) {
		return timeValue{at: time.Date(2017, 1, 1, 0, 0, 0, 0, time.UTC), text: "2016-12-31T23:59:60Z"}
	}
	text := at.Format(time.RFC3339Nano)
	inIndia := at.In(time.FixedZone("", 330*60)).Format(time.RFC3339Nano)
	withoutZone := strings.TrimSuffix(text, "Z")
	return timeValue{at: at, text: pickOne(g.random, text, inIndia, withoutZone, strings.ToLower(text))}
}
