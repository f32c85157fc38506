// Package schema is the vocabulary of records that are serialized with a schema from a registry, in
// Confluent's wire format. The packages avro, protobuf and jsonschema implement Schema, and package
// formats chooses among them.
//
// Schemas and records come from tenants, and a running call cannot be cancelled. A Source is
// therefore checked before any library parses it, and all later work is counted against a Budget
// (INV-Y6). No package here does I/O or starts goroutines.
package schema

import (
	"cmp"
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/malachilog/malachi/storage"
)

// Type is the language of a schema, as the registry's API names it.
type Type string

// The types.
const (
	Avro     Type = "AVRO"
	Protobuf Type = "PROTOBUF"
	JSON     Type = "JSON"
)

// The limits of a Source.
var (
	LimitBytes = storage.Limit{
		Name:    "schema_bytes",
		Subject: "schema with its references",
		Unit:    "bytes",
		Max:     256 << 10,
	}
	LimitReferences = storage.Limit{Name: "schema_references", Subject: "schema", Unit: "references", Max: 100}
	LimitNesting    = storage.Limit{Name: "schema_depth", Subject: "schema", Unit: "levels", Max: 100}
)

// Source is the text of a schema, with everything that it refers to.
type Source struct {
	Type Type
	Text string
	// References has the direct and indirect ones, each once and after those that it refers to.
	References []Reference
}

// Reference is a schema that another one names: by an Avro type, a Protobuf import or a JSON $ref.
type Reference struct{ Name, Text string }

// Check applies the limits that do not depend on the type. Errors: *storage.LimitError,
// storage.ErrInvalid.
func (s *Source) Check() error {
	if len(s.References) > LimitReferences.Max {
		return LimitReferences.Exceeded(len(s.References))
	}
	size, valid := len(s.Text), utf8.ValidString(s.Text)
	for _, r := range s.References {
		size, valid = size+len(r.Name)+len(r.Text), valid && utf8.ValidString(r.Text)
	}
	switch {
	case size > LimitBytes.Max:
		return LimitBytes.Exceeded(size)
	case !valid:
		return fmt.Errorf("the schema is not UTF-8: save it in that encoding: %w", storage.ErrInvalid)
	case strings.TrimSpace(s.Text) == "":
		return fmt.Errorf("the schema is empty: %w", storage.ErrInvalid)
	}
	return nil
}

// Schema is a compiled Source. It is safe for concurrent use.
//
// A payload is Frame.Payload. The methods return a *Mismatch or a *storage.LimitError, and keep no
// argument. After an error, those that append return dst unchanged.
type Schema interface {
	// Validate returns nil if a payload is a whole, valid record of the schema.
	Validate(payload []byte, b *Budget) error
	// AppendJSON appends a payload as compact JSON. It decodes every payload that Validate accepts,
	// unless the result exceeds a limit, or the payload can name two Protobuf messages.
	AppendJSON(dst, payload []byte, b *Budget) ([]byte, error)
	// AppendPayload is the inverse of AppendJSON, and refuses what Validate would, except Avro's
	// invalid UUIDs and times of day, which stored records can have. message names a Protobuf
	// message; "" is the first. The other types ignore it.
	AppendPayload(dst, json []byte, message string, b *Budget) ([]byte, error)
	// CheckReads returns nil if a consumer with this schema can read all records of writer.
	CheckReads(writer Schema, b *Budget) error
}

// TypeNamer is a compiled schema whose types have names.
type TypeNamer interface {
	// NameType returns the full name of a payload's Protobuf message, or of its branch in an Avro
	// union of records. It returns "" for the only top-level type of a schema.
	NameType(payload []byte) string
	// NameOnlyType returns the name that NameType omits, or "" if that type has none.
	NameOnlyType() string
}

// NameType returns the full name of a payload's type, or "" if it has none, like a string.
func NameType(s Schema, payload []byte) string {
	if namer, ok := s.(TypeNamer); ok {
		return cmp.Or(namer.NameType(payload), namer.NameOnlyType())
	}
	return ""
}

// Warner is a compiled schema that can say what some clients or topics cannot do with it.
type Warner interface {
	// ListWarnings returns at most MaxWarnings sentences.
	ListWarnings() []string
}

// MaxWarnings limits the warnings about one schema.
const MaxWarnings = 10

// Mismatch says why a record does not fit a schema, or one schema does not fit another. It is a
// storage.ErrInvalid, and contains no value of a record.
type Mismatch struct {
	// Field is a path such as items[2].price. It is empty for the whole record.
	Field  string
	Reason string
}

// Mismatchf returns a Mismatch of the whole record.
func Mismatchf(format string, args ...any) error {
	return &Mismatch{Reason: fmt.Sprintf(format, args...)}
}

// ErrOtherType is the result of CheckReads for a writer of another Type.
var ErrOtherType = fmt.Errorf("the schemas have different types: %w", storage.ErrInvalid)

// InField adds a step to the front of a Mismatch's path, and returns other errors unchanged. A step
// is a name from the schema, [N] for an element, or [*] for an entry of a map, whose key is data.
func InField(step string, err error) error {
	m, ok := err.(*Mismatch) //nolint:errorlint // a wrapped one has its text already
	switch {
	case !ok || strings.HasPrefix(m.Field, ellipsis):
		return err
	case len(step)+len(m.Field) > maxPathBytes:
		step = ellipsis
	case m.Field != "" && m.Field[0] != '[':
		step += "."
	}
	return &Mismatch{Field: step + m.Field, Reason: m.Reason}
}

// A longer path loses its start.
const maxPathBytes, ellipsis = 500, "…"

// Error names the field and the reason.
func (m *Mismatch) Error() string {
	if m.Field == "" {
		return m.Reason
	}
	return fmt.Sprintf("field %s: %s", m.Field, m.Reason)
}

// Unwrap returns storage.ErrInvalid.
func (*Mismatch) Unwrap() error { return storage.ErrInvalid }
