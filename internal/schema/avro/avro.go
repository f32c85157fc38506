// Package avro implements schema.Schema for Apache Avro.
//
// It uses no library, because those cannot count their work, and even their parsers can take
// exponential time. The tests compare it with two.
//
// The JSON is plain: a union is its value, bytes are base64, a decimal is a number, and dates,
// times and UUIDs are text. A union is {"branch": value} where its value could be taken for another
// branch. AppendPayload also takes that form elsewhere, and the numbers of dates and times.
//
// If the whole schema is bytes, Confluent's serializers omit the length. AppendPayload writes it,
// as in Avro's specification. A payload has a length if it starts with the exact size of its rest.
//
// A map that repeats a key has a repeated name in its JSON, in the stored order, so parsers keep
// the last value as Avro's libraries do. Finding repetitions would need a table for every map.
package avro

import "strings"

type kind uint8

const (
	kindNull kind = iota
	kindBoolean
	kindInt
	kindLong
	kindFloat
	kindDouble
	kindBytes
	kindString
	kindFixed
	kindEnum
	kindRecord
	kindArray
	kindMap
	kindUnion
)

var kinds = map[string]kind{
	"null": kindNull, "boolean": kindBoolean, "int": kindInt, "long": kindLong, "float": kindFloat,
	"double": kindDouble, "bytes": kindBytes, "string": kindString, "fixed": kindFixed, "enum": kindEnum,
	"record": kindRecord, "error": kindRecord, "array": kindArray, "map": kindMap,
}

// node is a type. Named types are shared, so nodes can form cycles. The root is the schema.Schema.
type node struct {
	kind kind
	// name is the full name of a named type, and otherwise that of its kind.
	name    string
	aliases map[string]bool // as they are written
	logical logical         // may be nil
	isUUID  bool            // of a string

	size     int // of a fixed
	fields   []field
	items    *node // of an array or a map
	branches []*node
	symbols  []string
	// index has the positions of the fields or symbols, by name.
	index map[string]int
	// hasDefault is set for an enum with a default symbol.
	hasDefault bool

	// ambiguous has the names of the branches of a union whose values may need a wrapper.
	ambiguous map[string]bool
	records   int // among the branches
	// isOneColumn means that the branches share a typed column, in which typeField, unless it is
	// empty, tells the records apart.
	isOneColumn bool
	typeField   string
	// needsFlattening is set in the root if Flatten can differ from AppendJSON.
	needsFlattening bool
}

type field struct {
	*node
	name    string
	aliases []string
	// key is the JSON that precedes its value, with the comma.
	key        []byte
	hasDefault bool
	fallback   any // the default, as decoded JSON
}

// splitName returns the namespace, and the name without it.
func (n *node) splitName() (namespace, short string) {
	dot := strings.LastIndexByte(n.name, '.')
	return n.name[:max(dot, 0)], n.name[dot+1:]
}
