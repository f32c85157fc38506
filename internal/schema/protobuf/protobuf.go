// Package protobuf implements schema.Schema for Protocol Buffers, as Confluent's serializers write
// them: the indexes of a message in its file, then the message.
//
// Libraries parse and check the schema. Records are converted here, directly between the wire
// format and JSON, because dynamicpb and protojson cannot count their work, and are many times
// slower.
//
// The JSON is the canonical mapping, with the field names of the .proto file. Fields are ordered by
// number, and the entries of a map by key. An Any whose type is not in the schema appears as its
// two fields.
//
// A record names the schema that it was written with, so Validate refuses what that schema does not
// allow, even if a Protobuf parser would keep it. AppendJSON shows it instead:
//
//   - an unknown field, in a last member such as "@unknown":[{"number":7,"wire":"OAE="}], where
//     wire is the field with its tag, in base64;
//   - an unknown value of a closed enum, as its number;
//   - a well-known type without a JSON form, such as a Timestamp out of range, as its fields;
//   - a message without a required field.
package protobuf

import (
	"encoding/binary"
	"slices"
	"strings"
	"sync"

	"github.com/malachilog/malachi/internal/schema"
)

// file is a compiled .proto file, with its imports. It is the schema.Schema.
type file struct {
	pkg string
	// top has the top-level messages, by index.
	top []*message
	// declared has the messages of the file itself at all levels, without the entries of maps.
	declared []*message
	// messages also has those of the imports, by full name.
	messages map[string]*message
	stacks   sync.Pool // of *stacks
}

// Compile takes .proto text or a FileDescriptorProto in base64, also as a reference. It does not
// check services, nor options that have no effect on records. Errors: storage.ErrInvalid,
// *storage.LimitError.
func Compile(source *schema.Source) (schema.Schema, error) {
	if err := source.Check(); err != nil {
		return nil, err
	}
	l, err := link(source, false)
	if err != nil {
		return nil, err
	}
	return buildFile(l), nil
}

var errIndexes = schema.Mismatchf("the record does not start with the indexes of a message of the schema")

// readIndexes returns the message that a payload names, and where it starts. It fails if that
// depends on the serializer.
func (f *file) readIndexes(payload []byte) (m *message, start int, _ error) {
	named, start, err := f.listNamed(payload)
	if err == nil && named[1] != nil {
		err = schema.Mismatchf("the record is a %.200s or a %.200s, because serializers differ in whether they "+
			"count a map among the nested messages: declare those before the map fields", named[0].name, named[1].name)
	}
	return named[0], start, err
}

// listNamed returns the one or two messages that a payload can name, and where it starts.
// Confluent's Java serializer counts the messages that the text declares, whereas other serializers
// also count the implied entries of maps.
func (f *file) listNamed(payload []byte) (named [2]*message, start int, _ error) {
	count, start := binary.Varint(payload)
	if start <= 0 || count < 0 || len(f.top) == 0 {
		return named, 0, errIndexes
	}
	written, counted := f.top[0], f.top[0] // a count of 0 stands for this one
	for inWritten, inCounted := f.top, f.top; count > 0; count-- {
		i, size := binary.Varint(payload[start:])
		written, counted = findAt(inWritten, i), findAt(inCounted, i)
		if size <= 0 || (written == nil && counted == nil) {
			return named, 0, errIndexes
		}
		inWritten, inCounted, start = nil, nil, start+size
		if written != nil {
			inWritten = written.nested
		}
		if counted != nil {
			inCounted = counted.nestedWithEntries
		}
	}
	if written == nil || written == counted {
		return [2]*message{counted}, start, nil
	}
	return [2]*message{written, counted}, start, nil
}

// findAt returns nil unless an index names a message that can be a record.
func findAt(choices []*message, i int64) *message {
	if uint64(i) >= uint64(len(choices)) || choices[i].isEntry {
		return nil
	}
	return choices[i]
}

// appendIndexes takes the name of a message with or without its package, or "" for the first.
func (f *file) appendIndexes(dst []byte, name string) ([]byte, *message, error) {
	name = strings.TrimPrefix(name, ".")
	i := slices.IndexFunc(f.declared, func(m *message) bool {
		return name == "" || m.name == name || m.localName == name
	})
	if i < 0 {
		return nil, nil, schema.Mismatchf("the schema has no message %.200q", name)
	}
	m := f.declared[i]
	if i == 0 {
		return append(dst, 0), m, nil
	}
	var indexes []int
	for at := m; at != nil; at = at.parent {
		siblings := f.top
		if at.parent != nil {
			siblings = at.parent.nested
		}
		indexes = append(indexes, slices.Index(siblings, at))
	}
	out := binary.AppendVarint(dst, int64(len(indexes)))
	for _, index := range slices.Backward(indexes) {
		out = binary.AppendVarint(out, int64(index))
	}
	_, _, err := f.readIndexes(out[len(dst):]) // no reader may take it for another message
	return out, m, err
}
