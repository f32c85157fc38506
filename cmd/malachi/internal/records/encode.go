package records

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/services/ingest/textinput"
)

// schemaEncoder gives the records of produce their schemas. Its methods for lines accept nil.
type schemaEncoder struct {
	keySubject, valueSubject string
	keyMessage, message      string
	rawTimes                 bool
	key, value               *codec.Encoder       // set by load; nil without their flag
	rows                     *codec.RowEncoder    // set by expectRows
	keys                     *textinput.KeyReader // set by expectKeyField

	keyUse, valueUse schemaUse      // of the next record, if it was decoded
	sources          *codec.Decoder // knows the schemas of decoded records
}

func addSchemaFlags(cmd *cobra.Command) *schemaEncoder {
	e, fl := new(schemaEncoder), cmd.Flags()
	fl.StringVar(&e.valueSubject, "schema", "", "encode JSON values with the schema of this `SUBJECT[@VERSION]`")
	fl.StringVar(&e.keySubject, "key-schema", "", "encode keys with the schema of this `SUBJECT[@VERSION]`")
	fl.StringVar(&e.message, "message", "",
		"`NAME` of the values' Protobuf message (default: the decoded record's, or the schema's first)")
	fl.StringVar(&e.keyMessage, "key-message", "", "`NAME` of the keys' Protobuf message, with defaults as for values")
	fl.BoolVar(&e.rawTimes, "raw-times", false, "store a number in a CSV cell unchanged in an Avro date or time field")
	return e
}

func (e *schemaEncoder) validate(given func(flag string) bool, hasKeys bool) error {
	switch {
	case given("schema") && e.valueSubject == "", given("key-schema") && e.keySubject == "":
		return exit.Usage("--schema or --key-schema is empty: name a subject, such as orders-value")
	case given("message") && e.valueSubject == "":
		return exit.Usage("--message names a Protobuf message, and needs --schema; records are read from stdin")
	case given("key-message") && e.keySubject == "":
		return exit.Usage("--key-message needs --key-schema")
	case e.keySubject != "" && !hasKeys:
		return exit.Usage("--key-schema needs keys: add --key, --key-sep or --key-field")
	}
	return nil
}

// load fetches the schemas, before any input is read.
func (e *schemaEncoder) load(ctx context.Context, s *session.Session) (err error) {
	e.sources = codec.NewDecoder(ctx, s, nil)
	if e.key, err = openEncoder(ctx, s, e.keySubject, e.keyMessage); err == nil {
		e.value, err = openEncoder(ctx, s, e.valueSubject, e.message)
	}
	return err
}

// openEncoder takes SUBJECT[@VERSION], and returns nil for "".
func openEncoder(ctx context.Context, s *session.Session, name, message string) (*codec.Encoder, error) {
	if name == "" {
		return nil, nil
	}
	subject, version, err := codec.ParseSubject(name)
	if err != nil {
		return nil, err
	}
	e, err := codec.OpenEncoder(ctx, s, subject, version)
	if err != nil {
		return nil, err
	}
	e.Message = message
	if message != "" && e.Type != schema.Protobuf {
		return nil, exit.Usage("a message name needs a Protobuf schema, but %s has the type %s", name, e.Type)
	}
	return e, nil
}

// noteSources takes the keySchema and the valueSchema of the next record, or nil.
func (e *schemaEncoder) noteSources(key, value []byte) {
	if e != nil {
		e.keyUse, e.valueUse = readUse(key), readUse(value)
	}
}

func readUse(text []byte) (use schemaUse) {
	if text == nil || json.Unmarshal(text, &use) != nil {
		return schemaUse{}
	}
	return use
}

// keepType gives a decoded key or value the type that it had, unless a flag names another. The JSON
// alone can fit several types, for example after a later version has added one.
func (e *schemaEncoder) keepType(
	to *codec.Encoder, from schemaUse, text []byte, encode func([]byte) ([]byte, error),
) ([]byte, error) {
	if to.Message != "" || from.Type != string(to.Type) {
		return encode(text)
	}
	name := from.Message
	if name == "" { // the ID cannot name the type, because it may be that of another cluster
		data, err := encode(text)
		if chosen := to.NameChoice(data); err == nil && chosen != "" {
			return nil, fmt.Errorf("does not name its type, and schema %d has several: set \"message\" beside "+
				"its schema ID, for example to %.200q", to.ID, chosen)
		}
		return data, err
	}
	if data, ok := to.EncodeAs(name, text); ok {
		return data, nil
	}
	if to.Type == schema.Protobuf && e.sources.NameOnlyType(from.ID) != name {
		to.Message = name // it may be one of several messages, so it is refused
		defer func() { to.Message = "" }()
		data, err := encode(text)
		if err != nil {
			err = fmt.Errorf("%w (--message and --key-message choose another message)", err)
		}
		return data, err
	}
	data, err := encode(text)
	if err == nil {
		return nil, fmt.Errorf("has the type %.200s, and would become another type of schema %d: produce each type "+
			"with its own subject, or correct \"message\" beside its schema ID after a rename", name, to.ID)
	}
	return data, err
}

// findAssumedUTC returns the last time in a CSV cell that had no zone, or the zero time.
func (e *schemaEncoder) findAssumedUTC() time.Time {
	if e == nil || e.rows == nil {
		return time.Time{}
	}
	return e.rows.AssumedUTC
}

func (e *schemaEncoder) encodesValues() bool { return e != nil && e.value != nil }

// expectRows makes encode convert the cells of CSV rows to the types of their fields.
func (e *schemaEncoder) expectRows() {
	if e.encodesValues() {
		e.rows = codec.NewRowEncoder(e.value)
		e.rows.RawTimes = e.rawTimes
	}
}

// expectKeyField makes encode take each key from a field of the encoded value.
func (e *schemaEncoder) expectKeyField(path string) {
	if e.encodesValues() && path != "" {
		e.keys = textinput.NewKeyReader(e.value.Compiled, path)
	}
}

// encode replaces the JSON of a line's record. It returns errBlank for a line to ignore.
func (e *schemaEncoder) encode(r *client.Record, line []byte) (err error) {
	if e == nil {
		return nil
	}
	written := r.Key
	if e.value != nil && !r.Tombstone {
		if len(bytes.TrimSpace(line)) == 0 {
			return errBlank
		}
		encode := e.value.Encode
		if e.rows != nil {
			encode = e.rows.Encode
		}
		if r.Value, err = e.keepType(e.value, e.valueUse, r.Value, encode); err != nil {
			return exit.Usage("the value %w", err)
		}
		removeHeader(r, schema.ValueHeader)
		if e.keys != nil {
			if r.Key, err = e.keys.Read(r.Value, r.Key, new(schema.Budget)); err != nil {
				return exit.AsUsage(err)
			}
		}
	}
	if e.key != nil && r.Key != nil {
		isRespelled := !bytes.Equal(r.Key, written)
		r.Key, err = e.keepType(e.key, e.keyUse, r.Key, e.key.EncodeKey)
		// A key schema can want the number that the stored field shows as a time or a symbol.
		if err != nil && isRespelled {
			r.Key, err = e.keepType(e.key, e.keyUse, written, e.key.EncodeKey)
		}
		if err != nil {
			return exit.Usage("the key %w", err)
		}
		removeHeader(r, schema.KeyHeader)
	}
	return nil
}

// removeHeader removes the name of an earlier schema, which would prevail over the new prefix.
func removeHeader(r *client.Record, name string) {
	if isNamed := func(h client.Header) bool { return h.Key == name }; slices.ContainsFunc(r.Headers, isNamed) {
		r.Headers = slices.DeleteFunc(slices.Clone(r.Headers), isNamed)
	}
}

// removeDecoded undoes addDecoded, and leaves the JSON of a key or value as text. It returns nil if
// the line is not a decoded record, and an error if that JSON would be stored without a schema.
func (e *schemaEncoder) removeDecoded(line []byte) ([]byte, error) {
	var members map[string]json.RawMessage
	if json.Unmarshal(line, &members) != nil || (members["keySchema"] == nil && members["valueSchema"] == nil) {
		return nil, nil
	}
	e.noteSources(members["keySchema"], members["valueSchema"])
	for _, part := range []struct {
		name, flag string
		isEncoded  bool
	}{{"value", "--schema", e.encodesValues()}, {"key", "--key-schema", e != nil && e.key != nil}} {
		var payload struct{ JSON json.RawMessage }
		if members[part.name+"Schema"] != nil && json.Unmarshal(members[part.name], &payload) == nil &&
			payload.JSON != nil {
			if !part.isEncoded {
				return nil, exit.Usage("its %s was decoded, and would be stored as plain JSON: "+
					"add %s SUBJECT, or consume without --decode", part.name, part.flag)
			}
			members[part.name], _ = json.Marshal(map[string]string{"text": string(payload.JSON)}) // cannot fail
		}
		delete(members, part.name+"Schema")
	}
	return json.Marshal(members)
}
