// Package rows turns records into rows with typed columns, for exports and for Iceberg tables. The
// columns grow with the schemas that the records name.
package rows

import (
	"bytes"
	"encoding/json/jsontext"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// The approximate memory of an empty row and an empty header, in bytes.
const (
	RowOverhead    = 224
	HeaderOverhead = 64
)

const (
	// maxSchemas bounds the bindings that a Converter remembers.
	maxSchemas = 256
	// valueField holds a value that is not a record.
	valueField = "value"
	// incomplete is the _error of a value that was decoded.
	incomplete = "a part of the value fits no column: see _value"
)

// Converter makes the rows of one export or table. It is not safe for concurrent use.
type Converter struct {
	// OnChange, if not nil, is called when a schema has added or widened columns.
	OnChange func(id schema.ID, hadColumns bool)

	decoder *codec.Decoder
	format  Format
	root    Column
	bound   map[variant]*binding
}

// variant names a type of value.
type variant struct {
	id      schema.ID
	message string
}

// NewConverter returns a converter without any columns of fields.
func NewConverter(decoder *codec.Decoder, format Format) *Converter {
	return &Converter{decoder: decoder, format: format, root: Column{Kind: shape.Record}, bound: map[variant]*binding{}}
}

// Restore continues with an earlier result of Fields, and takes ownership of it.
func (c *Converter) Restore(fields []*Column) { c.root.Fields = fields }

// Fields returns the columns of the values' fields so far. Convert can change them.
func (c *Converter) Fields() []*Column { return c.root.Fields }

// Layout returns the record that describes the cells of a row. Convert can change its columns.
func (c *Converter) Layout() *Column {
	return &Column{Kind: shape.Record, Fields: append(c.format.ListRecordColumns(), c.root.Fields...)}
}

// Err returns why rows may lack their fields, or be missing, through no fault of their records.
// Nothing must be committed then. c may be nil.
func (c *Converter) Err() error {
	if c == nil {
		return nil
	}
	return c.decoder.Err()
}

// Convert returns the cells of a record, which share no memory with it, and their size.
func (c *Converter) Convert(record *client.Record, sequence int64) (cells []any, size int) {
	decoded := *record
	_ = c.decoder.Decode(&decoded) // see Err
	var uses client.Decoded
	if decoded.Decoded != nil {
		uses = *decoded.Decoded
	}
	var problems []string
	var key, value [2]any
	switch {
	case uses.Key.IsJSON():
		key[0] = formatKey(decoded.Key)
		if c.format == Iceberg { // an erasure names the stored bytes
			key[1] = bytes.Clone(record.Key)
		}
	case uses.Key != nil:
		key[1], problems = bytes.Clone(record.Key), append(problems, "key: "+uses.Key.Error)
	case record.Key != nil:
		key = copyPayload(record.Key)
	}
	var fields []any
	var schemaID, partition, problem any
	size = len(record.Value)
	switch {
	case uses.Value.IsJSON():
		r := cellReader{keepsNanos: c.format == JSONLines, storesNulls: c.format == Iceberg}
		fields = c.readFields(&r, record, decoded.Value)
		size = r.size
		if r.isIncomplete || r.isRounded {
			value[0], size = string(decoded.Value), size+len(decoded.Value)
		}
		if r.isIncomplete {
			problems = append(problems, incomplete)
		}
	case uses.Value != nil: // INV-Y5
		value[1], problems = bytes.Clone(record.Value), append(problems, uses.Value.Error)
	case !record.Tombstone:
		value = copyPayload(record.Value)
	}
	if uses.Value != nil && uses.Value.ID != 0 {
		schemaID = int64(uses.Value.ID)
	}
	if record.Partition != nil {
		partition = int64(*record.Partition)
	}
	if text := strings.Join(problems, "; "); text != "" {
		problem, size = text, size+len(text)
	}
	headers, headerBytes := convertHeaders(record)
	own := [...]any{
		key[0], key[1], value[0], value[1], headers, record.Time.UTC(), record.AppendTime.UTC(), record.ID, sequence,
		partition, record.Tombstone, schemaID, problem,
	}
	return slices.Concat(own[:], fields), size + headerBytes + RowOverhead + len(own)*cellOverhead + len(decoded.Key)
}

func convertHeaders(record *client.Record) (cells []any, size int) {
	cells = make([]any, len(record.Headers))
	for i, h := range record.Headers {
		var value [2]any
		if !record.IsNull(h) {
			value = copyPayload(h.Value)
		}
		cells[i] = []any{h.Key, value[0], value[1]}
		size += 2*HeaderOverhead + len(h.Key) + len(h.Value)
	}
	return cells, size
}

// copyPayload returns a text cell if b is valid UTF-8, so that queries need no conversion, and
// otherwise a bytes cell.
func copyPayload(b []byte) [2]any {
	if utf8.Valid(b) {
		return [2]any{string(b), nil}
	}
	return [2]any{nil, bytes.Clone(b)}
}

// formatKey returns a string without its quotes, so that queries can compare it as they do others.
func formatKey(json []byte) string {
	if text, err := jsontext.AppendUnquote(nil, json); err == nil {
		return string(text)
	}
	return string(json)
}

// readFields returns the cells of a decoded value. r then says whether they hold all of it.
func (c *Converter) readFields(r *cellReader, record *client.Record, json []byte) (cells []any) {
	payload, s, err := c.decoder.ResolveValue(record)
	if f, ok := s.Schema.(shape.Flattener); ok && err == nil {
		json, err = f.Flatten(payload, json)
	}
	if err != nil {
		r.isIncomplete = true
		return nil
	}
	b := c.bind(&s, payload)
	if b != nil && b.column != &c.root {
		json = slices.Concat([]byte(`{"`+valueField+`":`), json, []byte("}"))
		b = &binding{column: &c.root, kind: shape.Record, fields: map[string]*binding{valueField: b}}
	}
	r.in = newJSONDecoder(json)
	cells, _ = r.read(b).([]any)
	if r.size > maxValueBytes {
		r.size, r.isIncomplete = 0, true
		return nil
	}
	return cells
}

// bind returns the binding of a value that was decoded: that of the root if it is a record, and
// otherwise that of valueField. It returns nil if there are too many columns.
func (c *Converter) bind(s *schema.Compiled, payload []byte) *binding {
	describer, ok := s.Schema.(shape.Describer)
	if !ok {
		return nil
	}
	name := variant{s.ID, describer.NameMessage(payload)}
	if bound, known := c.bound[name]; known {
		return bound
	}
	b := binder{format: c.format, free: maxColumns + 1 - c.root.count()}
	hadColumns := len(c.root.Fields) > 0
	declared := describer.Describe(name.message)
	var bound *binding
	if shape.Merge(declared.ListAlternatives()).Kind == shape.Record {
		bound = b.bind(&c.root, declared)
	}
	if bound == nil {
		b.depth = 1
		bound = b.bindField(&c.root, shape.Field{Name: valueField, Type: declared})
	}
	if b.changed && c.OnChange != nil {
		c.OnChange(s.ID, hadColumns)
	}
	if len(c.bound) == maxSchemas {
		clear(c.bound)
	}
	c.bound[name] = bound
	return bound
}
