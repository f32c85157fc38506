package main

// This file writes the model's types and values in Avro.

import (
	"encoding/binary"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"
)

// jsonObject is a part of a schema or of a value, for json.Marshal.
type jsonObject = map[string]any

var avroPrimitives = map[modelKind]string{
	kindBoolean: "boolean", kindInt32: "int", kindInt64: "long", kindFloat: "float", kindDouble: "double",
	kindString: "string", kindBytes: "bytes",
}

// nameRecord returns the name of an Avro record or a Protobuf message.
func nameRecord(t *modelType) string { return fmt.Sprint("R", t.id) }

// listAvroBranches returns the branches of a type's union, with nil for null. A type that is not a
// union has one branch.
func listAvroBranches(t *modelType) []*modelType {
	switch {
	case !t.isNullable:
		return t.listAlternatives()
	case t.isNullLast:
		return slices.Concat(t.listAlternatives(), []*modelType{nil})
	}
	return slices.Concat([]*modelType{nil}, t.listAlternatives())
}

func toAvroSchema(t *modelType) any {
	var branches []any
	for _, branch := range listAvroBranches(t) {
		branches = append(branches, toAvroBranch(branch))
	}
	if len(branches) == 1 {
		return branches[0]
	}
	return branches
}

func toAvroBranch(t *modelType) any {
	if t == nil {
		return "null"
	}
	switch t.kind {
	case kindRecord:
		var fields []any
		for _, f := range t.fields {
			fields = append(fields, toAvroField(f))
		}
		return jsonObject{"type": "record", "name": nameRecord(t), "fields": fields}
	case kindList:
		return jsonObject{"type": "array", "items": toAvroSchema(t.items)}
	case kindMap:
		return jsonObject{"type": "map", "values": toAvroSchema(t.items)}
	case kindEnum:
		var symbols []string
		for number := range enumSymbols {
			symbols = append(symbols, newEnumValue(t, number).symbol)
		}
		return jsonObject{"type": "enum", "name": fmt.Sprint("E", t.id), "symbols": symbols}
	case kindDate:
		return jsonObject{"type": "int", "logicalType": "date"}
	case kindTimestamp:
		if t.unit == time.Millisecond {
			return jsonObject{"type": "long", "logicalType": "timestamp-millis"}
		}
		return jsonObject{"type": "long", "logicalType": "timestamp-micros"}
	}
	return avroPrimitives[t.kind]
}

func toAvroField(f *modelField) jsonObject {
	field := jsonObject{"name": f.name, "type": toAvroSchema(f.of)}
	if len(f.aliases) > 0 {
		field["aliases"] = f.aliases
	}
	if f.defaultSeed != 0 {
		field["default"] = toAvroDefault(f.of, findDefault(formatAvro, f))
	}
	return field
}

// toAvroDefault returns a value of the first branch, in the JSON that the specification defines.
func toAvroDefault(t *modelType, value any) any {
	t = listAvroBranches(t)[0]
	switch v := value.(type) {
	case recordValue:
		members := jsonObject{}
		for _, f := range t.fields {
			members[f.name] = toAvroDefault(f.of, v.members[f.id])
		}
		return members
	case []any:
		items := []any{}
		for _, item := range v {
			items = append(items, toAvroDefault(t.items, item))
		}
		return items
	case map[string]any:
		items := jsonObject{}
		for key, item := range v {
			items[key] = toAvroDefault(t.items, item)
		}
		return items
	case []byte:
		var codePoints []rune
		for _, b := range v {
			codePoints = append(codePoints, rune(b))
		}
		return string(codePoints)
	case enumValue:
		return v.symbol
	case timeValue:
		return countTimeUnits(t, v)
	}
	return value
}

func countTimeUnits(t *modelType, v timeValue) int64 {
	if v.isDate {
		return v.at.Unix() / (24 * 60 * 60)
	}
	return v.at.UnixNano() / int64(t.unit)
}

// isOfBranch tells apart the branches of the unions that the generator makes.
func isOfBranch(branch *modelType, value any) bool {
	if branch == nil || value == nil {
		return branch == nil && value == nil
	}
	switch v := value.(type) {
	case recordValue:
		return v.of.id == branch.id
	case string:
		return branch.kind == kindString
	case bool:
		return branch.kind == kindBoolean
	}
	return branch.kind != kindString && branch.kind != kindBoolean
}

func appendAvro(out []byte, t *modelType, value any) []byte {
	if branches := listAvroBranches(t); len(branches) > 1 {
		i := slices.IndexFunc(branches, func(branch *modelType) bool { return isOfBranch(branch, value) })
		out = binary.AppendVarint(out, int64(i))
		t = branches[i]
	}
	switch v := value.(type) {
	case recordValue:
		for _, f := range t.fields {
			out = appendAvro(out, f.of, v.members[f.id])
		}
	case []any:
		for _, item := range v { // each in a block of its own
			out = binary.AppendVarint(out, 1)
			out = appendAvro(out, t.items, item)
		}
		out = binary.AppendVarint(out, 0)
	case map[string]any:
		for _, key := range slices.Sorted(maps.Keys(v)) {
			out = binary.AppendVarint(out, 1)
			out = appendAvroBytes(out, []byte(key))
			out = appendAvro(out, t.items, v[key])
		}
		out = binary.AppendVarint(out, 0)
	case bool:
		out = append(out, byte(toZeroOrOne(v)))
	case int64:
		out = binary.AppendVarint(out, v)
	case float64:
		out = appendFloat(out, t.kind, v)
	case string:
		out = appendAvroBytes(out, []byte(v))
	case []byte:
		out = appendAvroBytes(out, v)
	case enumValue:
		out = binary.AppendVarint(out, int64(v.number))
	case timeValue:
		out = binary.AppendVarint(out, countTimeUnits(t, v))
	}
	return out
}

func appendAvroBytes(out, data []byte) []byte {
	return append(binary.AppendVarint(out, int64(len(data))), data...)
}

// appendFloat writes a number as both Avro and Protobuf do.
func appendFloat(out []byte, kind modelKind, number float64) []byte {
	if kind == kindFloat {
		return binary.LittleEndian.AppendUint32(out, math.Float32bits(float32(number)))
	}
	return binary.LittleEndian.AppendUint64(out, math.Float64bits(number))
}

func toZeroOrOne(b bool) int64 {
	if b {
		return 1
	}
	return 0
}
