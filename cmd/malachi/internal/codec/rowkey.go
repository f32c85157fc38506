package codec

import (
	"bytes"
	"strings"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
	"github.com/malachilog/malachi/services/ingest/textinput"
)

// KeyReader takes keys from a field of encoded values, so that a key does not depend on how the
// input has spelled that field's value. It is for one goroutine.
type KeyReader struct {
	encoder *Encoder
	path    string
	fields  map[string]keyField // by Protobuf message
	decoded []byte
}

// keyField is a field as decoded values have it.
type keyField struct {
	path   string
	absent string // see shape.Field.Default
}

// NewKeyReader returns a reader for the values of an encoder. path is as in textinput.KeyField.
func NewKeyReader(e *Encoder, path string) *KeyReader {
	return &KeyReader{encoder: e, path: path, fields: map[string]keyField{}}
}

// Read returns the key of an encoded value. written is the field's text in the input. It remains
// the key if the value has no string, number or boolean at the path, for example if a cell has the
// JSON of a whole record. Errors are usage errors.
func (k *KeyReader) Read(value, written []byte) ([]byte, error) {
	stored, err := k.readField(value)
	if err != nil {
		return nil, exit.Usage("its key field %s cannot be read from the encoded value: %w", k.path, err)
	}
	isString := bytes.HasPrefix(stored, []byte(`"`))
	key := written
	if len(stored) > 0 && stored[0] != '{' && stored[0] != '[' {
		if key, err = textinput.KeyOf(stored, k.path); err != nil {
			return nil, err
		}
	}
	// The field's default would give all such rows the key of another record.
	if isBlank := len(bytes.TrimSpace(written)) == 0; isBlank && !(isString && bytes.Equal(key, written)) {
		return nil, exit.Usage("its key field %s is empty: give it a value", k.path)
	}
	return key, nil
}

// readField returns the field's JSON, which is empty if the value lacks the field.
func (k *KeyReader) readField(value []byte) (_ []byte, err error) {
	frame, _ := schema.ParseFrame(value, nil, "") // the encoder has written the prefix
	if k.decoded, err = k.encoder.AppendJSON(k.decoded[:0], frame.Payload, new(schema.Budget)); err != nil {
		return nil, err
	}
	object := k.decoded
	if f, ok := k.encoder.Schema.(shape.Flattener); ok { // removes the names of a union's branches
		if object, err = f.Flatten(frame.Payload, object); err != nil {
			return nil, err
		}
	}
	field := k.describeField(frame.Payload)
	if stored := textinput.FindField(object, field.path); stored != nil {
		return stored, nil
	}
	return []byte(field.absent), nil
}

// describeField is for Protobuf, whose fields have a second name in the input, and are omitted from
// a decoded value if they are zero.
func (k *KeyReader) describeField(payload []byte) keyField {
	d, ok := k.encoder.Schema.(shape.Describer)
	if !ok || k.encoder.Type != schema.Protobuf {
		return keyField{path: k.path}
	}
	message := d.NameMessage(payload)
	if known, ok := k.fields[message]; ok {
		return known
	}
	names, field := strings.Split(k.path, "."), shape.Field{Type: d.Describe(message)}
	for i, name := range names {
		field = findField(field.Type, schema.Protobuf, name)
		names[i] = field.Name
	}
	described := keyField{path: strings.Join(names, ".")}
	if field.Default != nil {
		described.absent = field.Default()
	}
	k.fields[message] = described
	return described
}
