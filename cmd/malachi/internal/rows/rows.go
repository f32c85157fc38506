// Package rows turns records into rows with typed columns, for exports and for Iceberg tables.
//
// A value that the broker accepts under a schema reaches that field's column, and a field has one
// column through all versions of its schema (INV-I4). A Mapping has the columns, and a Converter
// changes them as it meets new schemas. If earlier rows must follow a change, a table rewrites them
// with a Filler, and an export stops. The package starts no goroutines.
package rows

import (
	"bytes"
	"cmp"
	"encoding/json/jsontext"
	"fmt"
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
	// MisfitError ends the `_error` of a value that was decoded, but does not fit the columns.
	MisfitError = "does not fit its column: see _value"
)

// Converter makes the rows of one export or table. It is not safe for concurrent use.
type Converter struct {
	*Mapping
	// OnChange, if not nil, is called when a schema has changed the columns.
	OnChange func(id schema.ID, hadColumns bool)
	// OnMisfit, if not nil, is called for each value that does not fit the columns. field is the
	// path of the first field that does not, or "" for the whole value.
	OnMisfit func(field string)
	// OnError, if not nil, is called for each row with `_error`, which includes every misfit.
	OnError func()

	decoder *codec.Decoder
	topic   string
	say     func(format string, args ...any)
	bound   map[variant]*boundType
	// hasChanged is set while a schema is bound.
	hasChanged bool
	// past is that of the family whose version is being adopted.
	past past
	// isLearning means that the schemas are those of a table's stored rows.
	isLearning          bool
	hasWarnedOfOrder    bool
	hasWarnedOfSubjects bool
	err                 error
}

// variant names a type of value.
type variant struct {
	id      schema.ID
	message string
}

// boundType is what the values of a variant need. Each part can be nil.
type boundType struct {
	*binding
	family *Family
	// filler adds the cells of the fields that only other versions declare.
	filler *versionFiller
}

// NewConverter returns a converter that changes a mapping, and announces each change with say.
func NewConverter(m *Mapping, decoder *codec.Decoder, topic string, say func(format string, args ...any)) *Converter {
	return &Converter{
		Mapping: m, decoder: decoder, topic: topic, say: say, bound: map[variant]*boundType{},
	}
}

// Err returns why rows may lack their fields, or be missing, through no fault of their records.
// Nothing must be committed then. c may be nil. Errors: ErrFilesOutdated, storage.ErrTooLarge, and
// those of the decoder.
func (c *Converter) Err() error {
	if c == nil {
		return nil
	}
	return cmp.Or(c.decoder.Err(), c.err)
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
		if r.hasMisfit || r.hasUndeclared || r.isRounded {
			value[0], size = string(decoded.Value), size+len(decoded.Value)
		}
		if r.hasMisfit {
			problems = append(problems, describeField(r.misfit)+" "+MisfitError)
			if c.OnMisfit != nil {
				c.OnMisfit(r.misfit)
			}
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
		if c.OnError != nil {
			c.OnError()
		}
	}
	headers, headerBytes := convertHeaders(record)
	own := [fieldCells]any{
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

func describeField(path string) string {
	if path == "" {
		return "the value"
	}
	return fmt.Sprintf("the field %.300q", path)
}

// NewMisfitWarner returns a function for OnMisfit that warns once of each field.
func NewMisfitWarner(say func(format string, args ...any)) func(field string) {
	const maxWarnings = 100
	hasWarned := map[string]bool{}
	return func(field string) {
		if !hasWarned[field] && len(hasWarned) < maxWarnings {
			hasWarned[field] = true
			say("warning: in some records, %s does not fit its column: their rows have _error, and the value in _value",
				describeField(field))
		}
	}
}

// readFields returns the cells of a decoded value. r then says whether they hold all of it.
func (c *Converter) readFields(r *cellReader, record *client.Record, json []byte) (cells []any) {
	payload, s, err := c.decoder.ResolveValue(record)
	s = c.wrapBranches(s)
	if f, ok := s.Schema.(shape.Flattener); ok && err == nil {
		json, err = f.Flatten(payload, json)
	}
	t := &boundType{}
	if describer, ok := s.Schema.(shape.Describer); ok && err == nil {
		t = c.bind(s, describer.NameMessage(payload))
	}
	b := t.binding
	if b == nil {
		r.noteMisfit("")
		return nil
	}
	isOpen, text := t.family != nil && t.family.Type == schema.JSON, json
	isOpenObject := false // all its members are undeclared
	if b.column != &c.root {
		isOpenObject = isOpen && b.column.Kind == shape.JSON && json[0] == '{'
		text = slices.Concat([]byte(`{"`+valueField+`":`), json, []byte("}"))
		b = &binding{column: &c.root, kind: shape.Record, fields: map[string]*binding{valueField: b}}
	}
	r.in = newJSONDecoder(text)
	cells, _ = r.read(b).([]any)
	if r.size > maxValueBytes {
		r.size, r.hasMisfit, r.misfit = 0, true, ""
		return nil
	}
	if isOpen && (r.hasUndeclared || isOpenObject) {
		t.family.HasUndeclared = true
	} else {
		json = nil
	}
	if t.filler != nil && cells != nil {
		cells = t.filler.fillFields(cells, json)
		r.size += t.filler.addedBytes
		if t.filler.hasLost {
			r.noteMisfit(t.filler.lost)
		}
	}
	return cells
}

// bind makes the columns for a type of value, unless it has done so before.
func (c *Converter) bind(s schema.Compiled, message string) *boundType {
	name := variant{s.ID, message}
	if t := c.bound[name]; t != nil {
		return t
	}
	hadColumns, t := len(c.root.Fields) > 0, &boundType{}
	versions := c.countEntries()
	var family int
	if t.binding, family = c.bindVersion(s, message); family >= 0 {
		t.family = c.Families[family]
		if filler := c.newVersionFiller(family, s.ID); filler.hasWork() {
			t.filler = filler
		}
	}
	// The other bindings can have columns that were replaced, or lack the fields that were added.
	if c.hasChanged || c.countEntries() != versions {
		clear(c.bound)
	}
	if len(c.bound) == maxSchemas {
		for random := range c.bound {
			delete(c.bound, random)
			break
		}
	}
	c.bound[name] = t
	if c.hasChanged && c.OnChange != nil {
		c.OnChange(s.ID, hadColumns)
	}
	c.hasChanged = false
	return t
}
