package schema

import (
	"bytes"
	"cmp"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"slices"

	"github.com/malachilog/malachi/internal/schema/shape"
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
	name := cmp.Or(s.TypeName, NameType(s.Schema, nil))
	out, misfit := AppendAs(dst, s, k.Text, name, &b)
	if errors.Is(misfit, storage.ErrInvalid) {
		// It can be a string without its quotes.
		other, err := AppendKey(dst, s.Schema, k.Text, name, &b)
		if IsPending(err) || (err == nil && hasType(s, other[len(dst):], name)) {
			return other, err
		}
	}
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
		if out, err := k.appendOlder(dst, s, &latest, name, &b); err == nil || IsPending(err) {
			return out, err
		}
	}
	return dst, misfit
}

// AppendAs is Schema.AppendPayload for the type that has a full name, or for any type if the name
// is empty. It adds or removes the wrapper that names the branch of an Avro union.
func AppendAs(dst []byte, s *Compiled, text []byte, name string, b *Budget) ([]byte, error) {
	out, err := s.AppendPayload(dst, text, name, b)
	if err == nil && !hasType(s, out[len(dst):], name) {
		out, err = dst, Mismatchf("it does not have the type %.200s", name)
	}
	if !errors.Is(err, storage.ErrInvalid) || s.Type != Avro || name == "" || !jsontext.Value(text).IsValid() {
		return out, err
	}
	text = unwrap(text, name)
	if isUnion := NameType(s.Schema, nil) == ""; isUnion {
		opening, _ := jsontext.AppendQuote([]byte("{"), name) // no type has a name that is not UTF-8
		text = slices.Concat(opening, []byte(":"), text, []byte("}"))
	}
	out, again := s.AppendPayload(dst, text, name, b)
	if IsPending(again) || (again == nil && NameType(s.Schema, out[len(dst):]) == name) {
		return out, again
	}
	return dst, err
}

// hasType is also true if either type has no name.
func hasType(s *Compiled, payload []byte, name string) bool {
	got := NameType(s.Schema, payload)
	return got == name || got == "" || name == ""
}

// unwrap returns the value in {"name": value}, and other text unchanged.
func unwrap(text []byte, name string) []byte {
	var members map[string]jsontext.Value
	if json.Unmarshal(text, &members) == nil && len(members) == 1 && members[name] != nil {
		return members[name]
	}
	return text
}

var errOtherKey = Mismatchf("the latest version reads it as another key")

// appendOlder gives the fields their names in an older version of a type, and leaves out those that
// it lacks. That is the same key only if the latest version, which fills in its defaults, encodes
// both alike.
func (k *Key) appendOlder(dst []byte, older, latest *Compiled, name string, b *Budget) ([]byte, error) {
	want, err := AppendAs(nil, latest, k.Text, name, b)
	from, hasFrom := latest.Schema.(shape.Describer)
	to, hasTo := older.Schema.(shape.Describer)
	if err != nil || !hasFrom || !hasTo || NameType(latest.Schema, want) != name {
		return dst, cmp.Or(err, errOtherKey)
	}
	text, err := latest.AppendJSON(nil, want, b)
	if err != nil {
		return dst, err
	}
	if latest.Type == Avro && NameType(latest.Schema, nil) == "" {
		text = unwrap(text, name)
	}
	kept, renamed, err := keepFields(text, from.Describe(name), to.Describe(name), b)
	if err != nil {
		return dst, err
	}
	if got, err := AppendAs(nil, latest, kept, name, b); err != nil || !bytes.Equal(got, want) {
		return dst, cmp.Or(err, errOtherKey)
	}
	return AppendAs(dst, older, renamed, name, b)
}

// keepFields removes the fields that an older record and its nested records lack from the JSON of
// the latest. It returns the result with the latest names, and with the older names.
func keepFields(text jsontext.Value, latest, older *shape.Type, b *Budget) (kept, renamed []byte, err error) {
	if text.Kind() != '{' {
		return text, text, nil
	}
	if err := b.Spend(countSteps(latest) + countSteps(older) + len(text)/StepBytes); err != nil {
		return nil, nil, err
	}
	latest, older = shape.Merge(latest.ListAlternatives()), shape.Merge(older.ListAlternatives())
	var given map[string]jsontext.Value
	if latest.Kind != shape.Record || older.Kind != shape.Record {
		return text, text, nil
	} else if json.Unmarshal(text, &given) != nil {
		return nil, nil, errOtherKey
	}
	byName, byAlias := map[string]*shape.Field{}, map[string]*shape.Field{}
	byNumber := map[int]*shape.Field{}
	for i := range latest.Fields {
		f := &latest.Fields[i]
		byName[f.Name] = f
		byNumber[f.Number] = f
		for _, alias := range f.Aliases {
			byAlias[alias] = f
		}
	}
	delete(byNumber, 0)
	asLatest, asOlder := map[string]jsontext.Value{}, map[string]jsontext.Value{}
	for _, was := range older.Fields {
		f := cmp.Or(byNumber[was.Number], byName[was.Name], byAlias[was.Name])
		if f == nil || given[f.Name] == nil || asLatest[f.Name] != nil {
			continue
		}
		if asLatest[f.Name], asOlder[was.Name], err = keepFields(given[f.Name], f.Type, was.Type, b); err != nil {
			return nil, nil, err
		}
	}
	if kept, err = json.Marshal(asLatest); err == nil {
		renamed, err = json.Marshal(asOlder)
	}
	return kept, renamed, err
}

// countSteps returns the cost of merging and indexing the fields of a type.
func countSteps(t *shape.Type) int {
	steps := len(t.Branches)
	for _, one := range t.ListAlternatives() {
		for _, f := range one.Fields {
			steps += 1 + len(f.Aliases)
		}
	}
	return steps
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
