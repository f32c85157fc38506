package main

// This file writes the model's types and values in Protobuf. A union at the root is a file with
// several messages.

import (
	"encoding/binary"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// The wire types of Protobuf.
const (
	wireVarint  = 0
	wireFixed64 = 1
	wireBytes   = 2
	wireFixed32 = 5
)

// hasPresence reports whether an absent field of a type is null, rather than zero.
func hasPresence(t *modelType) bool { return t.isNullable || t.kind == kindRecord }

func newZeroValue(t *modelType) any {
	switch t.kind {
	case kindBoolean:
		return false
	case kindInt32, kindInt64:
		return int64(0)
	case kindUint32, kindUint64:
		return uint64(0)
	case kindFloat, kindDouble:
		return 0.0
	case kindString:
		return ""
	case kindBytes:
		return []byte{}
	case kindEnum:
		return newEnumValue(t, 0)
	case kindList:
		return []any{}
	}
	return map[string]any{}
}

// isImplicitZero reports whether a field has a value that Protobuf does not write.
func isImplicitZero(t *modelType, value any) bool {
	return !hasPresence(t) && reflect.DeepEqual(value, newZeroValue(t))
}

func toProtobufFile(root *modelType) string {
	var out strings.Builder
	out.WriteString(`syntax = "proto3";`)
	for _, message := range root.listAlternatives() {
		declareProtobufType(&out, message)
	}
	return out.String()
}

// declareProtobufType writes nothing for a type that needs no declaration.
func declareProtobufType(out *strings.Builder, t *modelType) {
	switch t.kind {
	case kindList, kindMap:
		declareProtobufType(out, t.items)
	case kindEnum:
		fmt.Fprintf(out, " enum %s {", nameProtobufType(t))
		for number, symbol := range t.symbols {
			fmt.Fprintf(out, " %s = %d;", symbol, number)
		}
		out.WriteString(" }")
	case kindRecord:
		fmt.Fprintf(out, " message %s {", nameRecord(t))
		for _, f := range slices.Concat(t.fields, t.removed) { // the registry wants all messages to stay
			declareProtobufType(out, f.of)
		}
		for _, f := range t.fields {
			fmt.Fprintf(out, " %s %s = %d;", nameProtobufType(f.of), f.name, f.number)
		}
		out.WriteString(" }")
	}
}

// nameProtobufType includes the label.
func nameProtobufType(t *modelType) string {
	name := string(t.kind)
	switch t.kind {
	case kindList:
		return "repeated " + nameProtobufType(t.items)
	case kindMap:
		return "map<string, " + nameProtobufType(t.items) + ">"
	case kindRecord:
		return nameRecord(t)
	case kindEnum:
		name = fmt.Sprint("E", t.id)
	}
	if t.isNullable {
		return "optional " + name
	}
	return name
}

// appendProtobuf writes the index of the message in its file, and then the message.
func appendProtobuf(out []byte, root *modelType, message recordValue) []byte {
	out = binary.AppendVarint(out, 1)
	out = binary.AppendVarint(out, int64(slices.Index(root.listAlternatives(), message.of)))
	return append(out, encodeMessage(message)...)
}

func encodeMessage(message recordValue) (out []byte) {
	for _, f := range message.of.fields {
		if value := message.members[f.id]; !isImplicitZero(f.of, value) {
			out = appendProtobufField(out, f.number, f.of, value)
		}
	}
	return out
}

func appendProtobufField(out []byte, number int, t *modelType, value any) []byte {
	switch v := value.(type) {
	case []any:
		for _, item := range v {
			out = appendProtobufField(out, number, t.items, item)
		}
	case map[string]any:
		for _, key := range slices.Sorted(maps.Keys(v)) {
			entry := appendProtobufBytes(nil, 1, []byte(key))
			entry = appendProtobufField(entry, 2, t.items, v[key])
			out = appendProtobufBytes(out, number, entry)
		}
	case recordValue:
		out = appendProtobufBytes(out, number, encodeMessage(v))
	case string:
		out = appendProtobufBytes(out, number, []byte(v))
	case []byte:
		out = appendProtobufBytes(out, number, v)
	case bool:
		out = appendProtobufVarint(out, number, uint64(toZeroOrOne(v)))
	case int64:
		out = appendProtobufVarint(out, number, uint64(v))
	case uint64:
		out = appendProtobufVarint(out, number, v)
	case enumValue:
		out = appendProtobufVarint(out, number, uint64(v.number))
	case float64:
		wireType := wireFixed64
		if t.kind == kindFloat {
			wireType = wireFixed32
		}
		out = appendFloat(appendProtobufTag(out, number, wireType), t.kind, v)
	}
	return out
}

func appendProtobufTag(out []byte, number, wireType int) []byte {
	return binary.AppendUvarint(out, uint64(number<<3|wireType))
}

func appendProtobufVarint(out []byte, number int, value uint64) []byte {
	return binary.AppendUvarint(appendProtobufTag(out, number, wireVarint), value)
}

func appendProtobufBytes(out []byte, number int, data []byte) []byte {
	out = appendProtobufTag(out, number, wireBytes)
	out = binary.AppendUvarint(out, uint64(len(data)))
	return append(out, data...)
}
