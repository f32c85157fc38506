package schema

import (
	"bytes"
	"encoding/json/jsontext"
	"errors"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// maxSpellingBytes bounds what a Key remembers. Each spelling counts at least spellingOverhead.
const maxSpellingBytes, spellingOverhead = 256 << 10, 256

// Key recognizes one key in every encoding. It compares decoded keys, because the stored bytes
// cannot be predicted: they depend on the schema, the place of its ID and the serializer, and the
// payload of one key can be the text of another. It is for one goroutine.
type Key struct {
	// Text is JSON, or a string without its quotes. A key that has no schema must equal it.
	Text []byte

	spellings map[keyType][]byte
	bytes     int
}

type keyType struct {
	id   ID
	name string
}

// Match reports whether a stored key is this key. After an error, for which IsPending is true, that
// is not known.
func (k *Key) Match(d *Decoder, stored []byte, headers []batch.RecordHeader) (bool, error) {
	if stored == nil {
		return false, nil
	}
	decoded, s, err := d.AppendJSON(nil, stored, headers, KeyHeader)
	if IsPending(err) {
		return false, err
	} else if err != nil { // readers see the stored bytes
		return bytes.Equal(stored, k.Text), nil
	}
	d.Steps += len(decoded) / StepBytes
	want, err := k.spell(d, &s)
	// Only the order of a map varies in the JSON of the binary formats.
	if err != nil || (s.Type != JSON && len(decoded) != len(want)) {
		return false, err
	}
	return bytes.Equal(normalizeJSON(decoded), want), nil
}

// spell returns the key as a schema decodes it, which adds defaults and settles the form of names,
// numbers and times.
func (k *Key) spell(d *Decoder, s *Compiled) ([]byte, error) {
	of := keyType{s.ID, s.TypeName}
	if text, isKnown := k.spellings[of]; isKnown {
		return text, nil
	}
	var b Budget
	text, err := AppendKey(nil, s.Schema, k.Text, s.TypeName, &b)
	if err == nil {
		text, err = s.AppendJSON(nil, text, &b)
	}
	d.Steps += b.Steps() + (len(k.Text)+len(text))/StepBytes
	switch {
	case IsPending(err):
		return nil, err
	case err == nil:
	case jsontext.Value(k.Text).IsValid(): // a stored key can break the rules of its schema too
		text = bytes.Clone(k.Text)
	default:
		if text, err = jsontext.AppendQuote(nil, k.Text); err != nil {
			text = nil // no decoded key is invalid UTF-8
		}
	}
	if k.bytes += len(text) + spellingOverhead; k.spellings == nil || k.bytes > maxSpellingBytes {
		k.spellings, k.bytes = map[keyType][]byte{}, len(text)
	}
	k.spellings[of] = normalizeJSON(text)
	return k.spellings[of], nil
}

// normalizeJSON sorts names, and removes spaces and needless escapes, in place. Numbers stay as
// they are, because rounding would make different keys equal.
func normalizeJSON(text jsontext.Value) []byte {
	_ = text.Format(jsontext.ReorderRawObjects(true)) // text with a repeated name stays unchanged
	return text
}

// AppendKey is Schema.AppendPayload, but also takes a string without its quotes.
func AppendKey(dst []byte, s Schema, text []byte, message string, b *Budget) ([]byte, error) {
	out, err := s.AppendPayload(dst, text, message, b)
	if !errors.Is(err, storage.ErrInvalid) {
		return out, err
	}
	value := jsontext.Value(text)
	quoted, notUTF8 := jsontext.AppendQuote(nil, text)
	if notUTF8 != nil || (value.Kind() == '"' && value.IsValid()) {
		return dst, err
	}
	out, stringErr := s.AppendPayload(dst, quoted, message, b)
	if errors.Is(stringErr, storage.ErrInvalid) && value.IsValid() {
		return dst, err
	}
	return out, stringErr
}
