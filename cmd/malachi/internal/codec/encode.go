package codec

import (
	"context"
	"encoding/json"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
)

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
	compiled, res, err := fetchSchema(ctx, s, &v1.SchemaName{Subject: subject, Version: version})
	if err != nil {
		return nil, err
	}
	return &Encoder{Compiled: compiled, subject: subject, version: res.GetVersion()}, nil
}

// Encode returns a usage error, which names the field and the schema, if the JSON does not fit.
func (e *Encoder) Encode(text []byte) ([]byte, error) {
	payload, err := e.AppendPayload(nil, text, e.Message, new(schema.Budget))
	if err == nil {
		return e.addPrefix(payload)
	}
	if malformed := json.Unmarshal(text, new(json.RawMessage)); malformed != nil {
		return nil, exit.Usage("is not JSON: %w", malformed)
	}
	return nil, e.describeMisfit(err)
}

// EncodeKey is like Encode, but also takes a string without its quotes.
func (e *Encoder) EncodeKey(text []byte) ([]byte, error) {
	payload, err := schema.AppendKey(nil, e.Schema, text, e.Message, new(schema.Budget))
	if err != nil {
		return nil, e.describeMisfit(err)
	}
	return e.addPrefix(payload)
}

func (e *Encoder) addPrefix(payload []byte) ([]byte, error) {
	if err := e.CheckWritable(payload); err != nil {
		return nil, e.describeMisfit(err)
	}
	return append(schema.AppendPrefix(nil, e.ID), payload...), nil
}

// NameChoice returns the type of an encoded key or value, or "" unless the schema has several.
func (e *Encoder) NameChoice(data []byte) string {
	frame, _ := schema.ParseFrame(data, nil, "")
	if namer, ok := e.Schema.(schema.TypeNamer); ok {
		return namer.NameType(frame.Payload)
	}
	return ""
}

func (e *Encoder) describeMisfit(err error) error {
	return exit.Usage("does not fit schema %d (%s@%d): %w", e.ID, e.subject, e.version, err)
}

// EncodeAs encodes JSON as the Protobuf message, or the branch of an Avro union, that has a full
// name. It reports false if the schema has no such type, or the JSON does not fit it.
func (e *Encoder) EncodeAs(name string, text []byte) ([]byte, bool) {
	payload, err := schema.AppendAs(nil, &e.Compiled, text, name, new(schema.Budget))
	if err != nil || schema.NameType(e.Schema, payload) != name {
		return nil, false
	}
	data, err := e.addPrefix(payload)
	return data, err == nil
}
