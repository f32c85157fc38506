package codec

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage/schema"
)

const (
	// maxKeyVersions bounds the calls of EncodeKeys.
	maxKeyVersions = 100
	// subjectTimeout is short, because only a warning depends on the answer.
	subjectTimeout = 2 * time.Second
)

// KeyForms are the bytes that a topic can store for one key.
type KeyForms struct {
	// Prefixed begin with the name of a schema. Bare are for a header that names it, and include
	// the text itself.
	Prefixed, Bare [][]byte
	// Versions has the version of the subject for each of Prefixed.
	Versions map[string]int32
	// Misfit is the error of the newest version, if the key does not fit it.
	Misfit error
	// IsPartial means that a version has no form here: it is deleted or too old, or the key does
	// not fit it.
	IsPartial bool
}

// HasKeySubject reports whether a topic has a key subject that the caller may see. It reports false
// after any failure, such as that of an older broker.
func HasKeySubject(ctx context.Context, s *session.Session, topic string) bool {
	ctx, cancel := context.WithTimeout(ctx, subjectTimeout)
	defer cancel()
	_, err := session.Invoke(ctx, s, subjectTimeout, "get schema", s.Schemas().GetSchema,
		&v1.GetSchemaRequest{Schema: &v1.SchemaName{Subject: topic + "-key"}})
	return err == nil
}

// EncodeKeys returns the forms in which the newest versions of a topic's key subject store a key.
func EncodeKeys(ctx context.Context, s *session.Session, topic string, text []byte) (KeyForms, error) {
	forms, version := KeyForms{Versions: map[string]int32{}}, int32(0)
	for tried := range maxKeyVersions {
		switch e, err := OpenEncoder(ctx, s, topic+"-key", version); {
		case err == nil:
			if misfit := forms.addEncoded(e, text); tried == 0 {
				forms.Misfit = misfit
			}
			version = e.version
		case !hasReason(err, v1.Reason_SCHEMA_NOT_FOUND):
			return KeyForms{}, fmt.Errorf("encode the key: %w", err)
		case tried > 0: // the version is deleted
			forms.IsPartial = true
		}
		if version--; version < 1 {
			break
		}
	}
	forms.Bare, forms.IsPartial = addKey(forms.Bare, text), forms.IsPartial || version > 0
	return forms, nil
}

// WarnOfUnknownKeyForms is for a key whose forms are partial.
func WarnOfUnknownKeyForms(w io.Writer, topic string) {
	terminal.Say(w, "warning: this key could not be encoded with every version of the subject %s-key, so records "+
		"of it may remain: look for them with `malachi consume %[1]s --decode --exit-at-end -o json`. "+
		"Without --decode, that shows the stored keys for --key-base64", topic)
}

func (f *KeyForms) addEncoded(e *Encoder, text []byte) error {
	key, err := e.EncodeKey(text)
	if err != nil {
		f.IsPartial = true
		return err
	}
	frame, _ := schema.ParseFrame(key, nil, schema.KeyHeader)
	if e.Type == schema.Protobuf { // the header also has the index of the first message
		frame.Payload = frame.Payload[1:]
	}
	f.Prefixed, f.Bare, f.Versions[string(key)] = addKey(f.Prefixed, key), addKey(f.Bare, frame.Payload), e.version
	return nil
}

// ReencodeKey is EncodeKeys for the stored key of a record.
func ReencodeKey(ctx context.Context, s *session.Session, topic string, stored client.Record) (KeyForms, error) {
	r := client.Record{Key: stored.Key, Headers: stored.Headers, Tombstone: true} // without its value
	if err := NewDecoder(ctx, s, nil).Decode(&r); err != nil {
		return KeyForms{}, err
	}
	if r.Decoded != nil && !r.Decoded.Key.IsJSON() {
		return KeyForms{}, fmt.Errorf("decode the key: %s", r.Decoded.Key.Error)
	}
	forms, err := EncodeKeys(ctx, s, topic, r.Key)
	var plain *string
	if r.Decoded != nil && json.Unmarshal(r.Key, &plain) == nil && plain != nil {
		forms.Bare = addKey(forms.Bare, []byte(*plain))
	}
	return forms, err
}

// HasEncodedKey reports whether a record's key names a schema, in its prefix or in a header.
func HasEncodedKey(r *client.Record) bool {
	_, hasPrefix := schema.ParseFrame(r.Key, nil, schema.KeyHeader)
	return hasPrefix || slices.ContainsFunc(r.Headers, func(h client.Header) bool { return h.Key == schema.KeyHeader })
}

func addKey(keys [][]byte, key []byte) [][]byte {
	if slices.ContainsFunc(keys, func(k []byte) bool { return bytes.Equal(k, key) }) {
		return keys
	}
	return append(keys, key)
}

func hasReason(err error, reason v1.Reason) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && e.Reason == reason
}
