package export

import (
	"encoding/json/jsontext"
	"io"
	"slices"
	"strings"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

const (
	// maxSchemas bounds the bindings that a table remembers.
	maxSchemas = 256
	// valueField holds a value that is not a record.
	valueField = "value"
	// incomplete is the _error of a value that was decoded.
	incomplete = "a part of the value fits no column: see _value"
)

// table turns records into the rows of an export with --decode. Its columns grow with the schemas
// that the records name.
type table struct {
	decoder *codec.Decoder
	say     func(format string, args ...any)
	root    column
	bound   map[variant]*binding
	// hasWarned is set after the message about changed columns.
	hasWarned bool
}

// variant names a type of value.
type variant struct {
	id      schema.ID
	message string
}

func newTable(decoder *codec.Decoder, say func(format string, args ...any)) *table {
	return &table{decoder: decoder, say: say, root: column{Kind: shape.Record}, bound: map[variant]*binding{}}
}

// restore continues with the columns of a commit.
func (t *table) restore(columns []*column) { t.root.Fields = columns }

// failure returns why rows may lack their fields, or be missing, through no fault of their records.
// Nothing must be committed then. t may be nil.
func (t *table) failure() error {
	if t == nil {
		return nil
	}
	return t.decoder.Err()
}

// listRecordColumns returns the columns that precede those of the fields. convert has their order.
func listRecordColumns() []*column {
	header := &column{Kind: shape.Record, Fields: []*column{
		{
			Name: "key",
			Kind: shape.String,
		},
		{Name: "value", Kind: shape.String},
		{Name: "value_bytes", Kind: shape.Bytes},
	}}
	return []*column{
		{Name: "_key", Kind: shape.String}, {Name: "_key_bytes", Kind: shape.Bytes},
		{Name: "_value", Kind: shape.String}, {Name: "_value_bytes", Kind: shape.Bytes},
		{Name: "_headers", Kind: shape.List, Items: header},
		{Name: "_time", Kind: shape.Timestamp}, {Name: "_append_time", Kind: shape.Timestamp},
		{Name: "_id", Kind: shape.String}, {Name: "_sequence", Kind: shape.Integer},
		{Name: "_partition", Kind: shape.Integer}, {Name: "_tombstone", Kind: shape.Boolean},
		{Name: "_schema_id", Kind: shape.Integer}, {Name: "_error", Kind: shape.String},
	}
}

// convert returns the typed form of a record's plain row, and its size.
func (t *table) convert(record *client.Record, plain *row, format string) (_ row, size int) {
	decoded := *record
	_ = t.decoder.Decode(&decoded) // see failure
	var uses client.Decoded
	if decoded.Decoded != nil {
		uses = *decoded.Decoded
	}
	var problems []string
	key, value := toCells(plain.Key, plain.KeyBytes), toCells(plain.Value, plain.ValueBytes)
	if uses.Key.IsJSON() {
		key = [2]any{formatKey(decoded.Key), nil}
	} else if uses.Key != nil {
		key, problems = [2]any{nil, slices.Clone(record.Key)}, append(problems, "key: "+uses.Key.Error)
	}
	var fields []any
	var schemaID, partition, problem any
	size = len(record.Value)
	if uses.Value.IsJSON() {
		r := cellReader{keepsNanos: format == "jsonl"}
		fields = t.readFields(&r, record, decoded.Value)
		value, size = [2]any{}, r.size
		if r.isIncomplete || r.isRounded {
			value[0], size = string(decoded.Value), size+len(decoded.Value)
		}
		if r.isIncomplete {
			problems = append(problems, incomplete)
		}
	} else if uses.Value != nil { // INV-Y5
		value, problems = [2]any{nil, slices.Clone(record.Value)}, append(problems, uses.Value.Error)
	}
	if uses.Value != nil && uses.Value.ID != 0 {
		schemaID = int64(uses.Value.ID)
	}
	if plain.Partition != nil {
		partition = int64(*plain.Partition)
	}
	if text := strings.Join(problems, "; "); text != "" {
		problem, size = text, size+len(text)
	}
	headers := make([]any, len(plain.Headers))
	for i, h := range plain.Headers {
		cells := toCells(h.Value, h.ValueBytes)
		headers[i] = []any{h.Key, cells[0], cells[1]}
		size += 2*headerOverhead + len(h.Key) + len(record.Headers[i].Value)
	}
	own := []any{
		key[0], key[1], value[0], value[1], headers, plain.Time, plain.AppendTime, plain.ID, plain.Sequence, partition,
		record.Tombstone, schemaID, problem,
	}
	return row{cells: slices.Concat(own, fields)}, size + rowOverhead + len(own)*cellOverhead + len(decoded.Key)
}

// toCells takes the result of copyPayload.
func toCells(text *string, binary []byte) (cells [2]any) {
	if text != nil {
		cells[0] = *text
	} else if binary != nil {
		cells[1] = binary
	}
	return cells
}

// formatKey returns a string without its quotes, so that queries can compare it as they do others.
func formatKey(json []byte) string {
	if text, err := jsontext.AppendUnquote(nil, json); err == nil {
		return string(text)
	}
	return string(json)
}

// readFields returns the cells of a decoded value. r then says whether they hold all of it.
func (t *table) readFields(r *cellReader, record *client.Record, json []byte) (cells []any) {
	payload, s, err := t.decoder.ResolveValue(record)
	if f, ok := s.Schema.(shape.Flattener); ok && err == nil {
		json, err = f.Flatten(payload, json)
	}
	if err != nil {
		r.isIncomplete = true
		return nil
	}
	b := t.bind(&s, payload)
	if b != nil && b.column != &t.root {
		json = slices.Concat([]byte(`{"`+valueField+`":`), json, []byte("}"))
		b = &binding{column: &t.root, kind: shape.Record, fields: map[string]*binding{valueField: b}}
	}
	r.in = newJSONDecoder(json)
	cells, _ = r.read(b).([]any)
	if r.size > maxBuffer {
		r.size, r.isIncomplete = 0, true
		return nil
	}
	return cells
}

// bind returns the binding of a value that was decoded: that of the root if it is a record, and
// otherwise that of valueField. It returns nil if there are too many columns.
func (t *table) bind(s *schema.Compiled, payload []byte) *binding {
	describer, ok := s.Schema.(shape.Describer)
	if !ok {
		return nil
	}
	name := variant{s.ID, describer.NameMessage(payload)}
	if bound, known := t.bound[name]; known {
		return bound
	}
	b, hadColumns := binder{free: maxColumns + 1 - t.root.count()}, len(t.root.Fields) > 0
	declared := describer.Describe(name.message)
	var bound *binding
	if shape.Merge(declared.ListAlternatives()).Kind == shape.Record {
		bound = b.bind(&t.root, declared)
	}
	if bound == nil {
		b.depth = 1
		bound = b.bindField(&t.root, shape.Field{Name: valueField, Type: declared})
	}
	if b.changed && hadColumns && !t.hasWarned {
		t.hasWarned = true
		t.say("schema %d changes the columns: match those of the files by name, as with DuckDB's union_by_name", s.ID)
	}
	if len(t.bound) == maxSchemas {
		clear(t.bound)
	}
	t.bound[name] = bound
	return bound
}

// writeRows encodes a file with all columns so far.
func (t *table) writeRows(w io.Writer, last *commit, rows []row) error {
	all := &column{Kind: shape.Record, Fields: append(listRecordColumns(), t.root.Fields...)}
	if last.Format == "jsonl" {
		return writeCellsAsJSON(w, all, rows)
	}
	return writeCellsAsParquet(w, all, rows)
}
