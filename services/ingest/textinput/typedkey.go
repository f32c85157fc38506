package textinput

import (
	"bytes"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// KeyReader takes keys from a field of encoded values, so that a key does not depend on how the
// input has spelled that field's value. It is for one goroutine.
type KeyReader struct {
	schema  schema.Compiled
	path    string
	fields  map[string]keyField // by Protobuf message
	decoded []byte
}

// keyField is a field as decoded values have it.
type keyField struct {
	path   string
	absent string // see shape.Field.Default
}

// NewKeyReader returns a reader for the values of a schema. path is as in KeyField.
func NewKeyReader(s schema.Compiled, path string) *KeyReader {
	return &KeyReader{schema: s, path: path, fields: map[string]keyField{}}
}

// Read returns the key of an encoded value. written is the field's text in the input. It remains
// the key if the value has no string, number or boolean at the path, for example if a cell has the
// JSON of a whole record. Errors: storage.ErrInvalid.
func (k *KeyReader) Read(value, written []byte, budget *schema.Budget) ([]byte, error) {
	stored, err := k.readField(value, budget)
	if err != nil {
		return nil, invalid("its key field %s cannot be read from the encoded value: %w", k.path, err)
	}
	isString := bytes.HasPrefix(stored, []byte(`"`))
	key := written
	if len(stored) > 0 && stored[0] != '{' && stored[0] != '[' {
		if key, err = makeKey(stored, k.path); err != nil {
			return nil, err
		}
	}
	// The field's default would give all such rows the key of another record.
	if isBlank := len(bytes.TrimSpace(written)) == 0; isBlank && !(isString && bytes.Equal(key, written)) {
		return nil, invalid("its key field %s is empty: give it a value", k.path)
	}
	return key, nil
}

// readField returns the field's JSON, which is empty if the value lacks the field.
func (k *KeyReader) readField(value []byte, budget *schema.Budget) (_ []byte, err error) {
	frame, _ := schema.ParseFrame(value, nil, "") // the encoder has written the prefix
	if k.decoded, err = k.schema.AppendJSON(k.decoded[:0], frame.Payload, budget); err != nil {
		return nil, err
	}
	object := k.decoded
	if f, ok := k.schema.Schema.(shape.Flattener); ok { // removes the names of a union's branches
		if object, err = f.Flatten(frame.Payload, object); err != nil {
			return nil, err
		}
	}
	field := k.describeField(frame.Payload)
	if stored, _ := findField(object, field.path); stored != nil {
		return stored, nil
	}
	return []byte(field.absent), nil
}

// describeField is for Protobuf, whose fields have a second name in the input, and are omitted from
// a decoded value if they are zero.
func (k *KeyReader) describeField(payload []byte) keyField {
	d, ok := k.schema.Schema.(shape.Describer)
	if !ok || k.schema.Type != schema.Protobuf {
		return keyField{path: k.path}
	}
	message := d.NameMessage(payload)
	if known, ok := k.fields[message]; ok {
		return known
	}
	names, field := strings.Split(k.path, "."), shape.Field{Type: d.Describe(message)}
	for i, name := range names {
		field = FindMember(field.Type, schema.Protobuf, name)
		names[i] = field.Name
	}
	described := keyField{path: strings.Join(names, ".")}
	if field.Default != nil {
		described.absent = field.Default()
	}
	k.fields[message] = described
	return described
}

// FindMember returns the member of a record or map that the input calls by a name.
func FindMember(record *shape.Type, format schema.Type, name string) shape.Field {
	i := slices.IndexFunc(record.Fields, func(f shape.Field) bool { return f.Name == name })
	if i < 0 && format == schema.Protobuf { // it also takes isPaid for is_paid
		i = slices.IndexFunc(record.Fields, func(f shape.Field) bool {
			return strings.EqualFold(strings.ReplaceAll(f.Name, "_", ""), name)
		})
	}
	switch {
	case i >= 0:
		return record.Fields[i]
	case record.Kind == shape.Map:
		return shape.Field{Name: name, Type: record.Items}
	}
	return shape.Field{Name: name, Type: &shape.Type{Kind: shape.JSON}}
}
