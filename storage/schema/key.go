package schema

import (
	"bytes"
	"cmp"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/schema/shape"
)

// maxSpellingBytes bounds what a Key remembers. Each spelling counts at least spellingOverhead.
const maxSpellingBytes, spellingOverhead = 256 << 10, 256

// Key recognizes one key in every encoding. It compares decoded keys, because the stored bytes
// cannot be predicted: they depend on the schema, the place of its ID and the serializer, and the
// payload of one key can be the text of another. It is for one goroutine.
type Key struct {
	// Text is JSON, or a string without its quotes. A key that has no schema must equal it.
	Text []byte
	// Topic leads to the subject whose defaults complete the keys of older versions.
	Topic string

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
	text, err := k.AppendPayload(nil, d, s)
	if err == nil {
		var b Budget
		text, err = s.AppendJSON(nil, text, &b)
		d.Steps += b.Steps() + len(text)/StepBytes
	}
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

// AppendPayload appends the key as the type s.TypeName of a schema stores it. Errors: those of a
// Schema, and those for which IsPending is true.
func (k *Key) AppendPayload(dst []byte, d *Decoder, s *Compiled) ([]byte, error) {
	var b Budget
	defer func() { d.Steps += b.Steps() + len(k.Text)/StepBytes }()
	out, misfit := AppendKey(dst, s.Schema, k.Text, s.TypeName, &b)
	name := cmp.Or(s.TypeName, NameType(s.Schema, nil))
	mayLackFields := s.Type != JSON && name != "" && jsontext.Value(k.Text).Kind() == '{'
	if !errors.Is(misfit, storage.ErrInvalid) || !mayLackFields {
		return out, misfit
	}
	for _, subject := range []string{k.Topic + "-key", k.Topic + "-" + name, name} { // the three naming strategies
		latest, err := d.findLatest(subject)
		if err != nil {
			return dst, err
		} else if latest.Schema == nil || latest.ID == s.ID {
			continue
		}
		if out, err := k.appendOlder(dst, s.Schema, latest.Schema, name, &b); err == nil || IsPending(err) {
			return out, err
		}
	}
	return dst, misfit
}

var errOtherKey = Mismatchf("the latest version reads it as another key")

// appendOlder leaves out the fields that an older version of a type lacks. That is the same key
// only if the latest version, which fills in its defaults, encodes both alike.
func (k *Key) appendOlder(dst []byte, older, latest Schema, name string, b *Budget) ([]byte, error) {
	want, err := latest.AppendPayload(nil, k.Text, name, b)
	describer, hasShape := older.(shape.Describer)
	if err != nil || !hasShape || NameType(latest, want) != name {
		return dst, cmp.Or(err, errOtherKey)
	}
	text, err := latest.AppendJSON(nil, want, b)
	if err == nil {
		text, err = keepFields(text, describer.Describe(name), b)
	}
	if err != nil {
		return dst, err
	}
	if got, err := latest.AppendPayload(nil, text, name, b); err != nil || !bytes.Equal(got, want) {
		return dst, cmp.Or(err, errOtherKey)
	}
	return older.AppendPayload(dst, text, name, b)
}

// keepFields returns decoded JSON without the fields that a record and its nested records lack.
func keepFields(text jsontext.Value, t *shape.Type, b *Budget) ([]byte, error) {
	if text.Kind() != '{' {
		return text, nil
	}
	alternatives := t.ListAlternatives()
	steps := len(t.Branches) + len(text)/StepBytes
	for _, one := range alternatives {
		steps += len(one.Fields)
	}
	if err := b.Spend(steps); err != nil {
		return nil, err
	}
	var given map[string]jsontext.Value
	record := shape.Merge(alternatives)
	if record.Kind != shape.Record {
		return text, nil
	} else if json.Unmarshal(text, &given) != nil {
		return nil, errOtherKey
	}
	kept := map[string]jsontext.Value{}
	for _, f := range record.Fields {
		if value, isGiven := given[f.Name]; isGiven {
			var err error
			if kept[f.Name], err = keepFields(value, f.Type, b); err != nil {
				return nil, err
			}
		}
	}
	return json.Marshal(kept)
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
