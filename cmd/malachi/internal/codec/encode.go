package codec

import (
	"bytes"
	"context"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage/schema"
)

// maxKeyVersions bounds the calls of EncodeKeys.
const maxKeyVersions = 100

// Encoder turns JSON into the wire format of one version of a subject.
type Encoder struct {
	schema.Compiled
	// Message names a Protobuf message; "" is the first.
	Message string

	subject string
	version int32
}

// OpenEncoder finds a version of a subject, or the latest for 0.
func OpenEncoder(ctx context.Context, s *session.Session, subject string, version int32) (*Encoder, error) {
	compiled, version, err := fetchSchema(ctx, s, &v1.SchemaName{Subject: subject, Version: version})
	if err != nil {
		return nil, err
	}
	return &Encoder{Compiled: compiled, subject: subject, version: version}, nil
}

// Encode returns a usage error, which names the field and the schema, if the JSON does not fit.
func (e *Encoder) Encode(text []byte) ([]byte, error) {
	data, err := e.AppendPayload(schema.AppendPrefix(nil, e.ID), text, e.Message, new(schema.Budget))
	if err == nil {
		return data, nil
	}
	if malformed := json.Unmarshal(text, new(json.RawMessage)); malformed != nil {
		return nil, exit.Usage("is not JSON: %w", malformed)
	}
	return nil, exit.Usage("does not fit schema %d (%s@%d): %w", e.ID, e.subject, e.version, err)
}

// EncodeKey is like Encode, but also takes a string without its quotes.
func (e *Encoder) EncodeKey(text []byte) ([]byte, error) {
	data, err := e.Encode(text)
	if err == nil {
		return data, nil
	}
	quoted, notUTF8 := jsontext.AppendQuote(nil, text)
	if data, stringErr := e.Encode(quoted); notUTF8 == nil && (stringErr == nil || !jsontext.Value(text).IsValid()) {
		return data, stringErr
	}
	return nil, err
}

// KeyForms are the bytes that a topic can store for one key.
type KeyForms struct {
	// Prefixed begin with the name of a schema. Bare are for a header that names it, and include
	// the text itself.
	Prefixed, Bare [][]byte
	// Misfit is the error of the newest version, if the key fits none.
	Misfit error
}

// EncodeKeys returns the forms in which the newest versions of a topic's key subject store a key.
func EncodeKeys(ctx context.Context, s *session.Session, topic string, text []byte) (forms KeyForms, _ error) {
	add := func(keys [][]byte, key []byte) [][]byte {
		if slices.ContainsFunc(keys, func(k []byte) bool { return bytes.Equal(k, key) }) {
			return keys
		}
		return append(keys, key)
	}
	for version, tried := int32(0), 0; tried < maxKeyVersions; tried++ {
		switch e, err := OpenEncoder(ctx, s, topic+"-key", version); {
		case err == nil:
			if key, misfit := e.EncodeKey(text); misfit == nil {
				frame, _ := schema.ParseFrame(key, nil, schema.KeyHeader)
				if e.Type == schema.Protobuf { // the header also has the index of the first message
					frame.Payload = frame.Payload[1:]
				}
				forms = KeyForms{Prefixed: add(forms.Prefixed, key), Bare: add(forms.Bare, frame.Payload)}
			} else if tried == 0 {
				forms.Misfit = misfit
			}
			version = e.version
		case !hasReason(err, v1.Reason_SCHEMA_NOT_FOUND): // a version can be deleted
			return KeyForms{}, fmt.Errorf("encode the key: %w", err)
		}
		if version--; version < 1 {
			break
		}
	}
	forms.Bare = add(forms.Bare, text)
	return forms, nil
}

func hasReason(err error, reason v1.Reason) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && e.Reason == reason
}
