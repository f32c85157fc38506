package keyforms

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// One key can decode to different JSON: a version of its schema may lack a field or name it
// differently, and the writer of a JSON Schema may omit a default. Only the caller knows whether
// {"id": 1} and {"user": 1} are one key, so an erasure neither removes such a record nor passes it
// in silence.

// checkSpellings fails if a record outside the forms may have the key in another spelling, or only
// warns if that is acceptable. encodings are those that the topic is known to use.
func (k *Resolver) checkSpellings(ctx context.Context, forms []form, encodings []encoding, isAcceptable bool) error {
	var reason string
	switch _, misfits := k.predictForms(encodings); {
	case len(misfits) > 0:
		reason = fmt.Sprint("the key does not fit schema ", misfits[0])
	case slices.ContainsFunc(k.versions, func(v version) bool { return v.hasJSONDefaults }):
		reason = "the defaults of a JSON Schema are not applied"
	default:
		return nil
	}
	id, err := k.findSpelling(ctx, forms, encodings)
	if id == "" || err != nil {
		return err
	}
	text := fmt.Sprintf("the record %s may have this key in another spelling (%s)", id, reason)
	if !isAcceptable {
		return refuse(v1.KeyProblem_UNDECODED, "%s: find it with `malachi consume %s --decode --exit-at-end "+
			"--format '%%i %%k'`, and erase its key too if it is the same", text, k.query.Topic)
	}
	k.warn(v1.KeyProblem_UNDECODED, "%s", text)
	return nil
}

// findSpelling returns the ID of a value outside the forms whose key resembles this key, or "".
func (k *Resolver) findSpelling(ctx context.Context, forms []form, encodings []encoding) (id string, _ error) {
	wanted := parseSpelling(k.key.Text)
	err := k.walk(ctx, newKeysRequest(nil, pageRecords), nil, func(m *v1.FetchedRecord) bool {
		r := toRecord(m)
		if r.Tombstone || !r.isEncoded() || hasForm(forms, r.Key) {
			return true
		}
		k.decoder.Appended = storage.Time(r.AppendTime.UnixNano())
		text, _, err := k.decoder.AppendJSON(nil, r.Key, r.Headers, schema.KeyHeader)
		if err != nil || !wanted.resembles(parseSpelling(text)) { // the scan has counted such an error
			return true
		}
		_, s, _ := k.findSchema(&r)
		isApart := func(e encoding) bool { return e.tellsApart(k.key.Text, text) }
		if !k.isOtherType(s.TypeName, k.selectType()) && !slices.ContainsFunc(encodings, isApart) {
			id = r.ID
		}
		return id == ""
	})
	return id, err
}

// tellsApart reports whether two keys fit the encoding, and differ even with its defaults.
func (e *encoding) tellsApart(a, b []byte) bool {
	if e.Schema == nil || e.Type == schema.JSON {
		return false
	}
	var budget schema.Budget
	a, errA := schema.AppendAs(nil, &e.Compiled, a, e.TypeName, &budget)
	b, errB := schema.AppendAs(nil, &e.Compiled, b, e.TypeName, &budget)
	return errA == nil && errB == nil && !bytes.Equal(a, b)
}

// spelling is the JSON of a key.
type spelling struct {
	tree any
	// values has the text of each string, number and other scalar, so that 1 equals "1".
	values map[string]bool
}

// parseSpelling takes text that is not JSON for a string without its quotes.
func parseSpelling(text []byte) spelling {
	s := spelling{tree: string(text), values: map[string]bool{}}
	if json.Valid(text) {
		d := json.NewDecoder(bytes.NewReader(text))
		d.UseNumber() // rounding would make different keys equal
		_ = d.Decode(&s.tree)
	}
	s.addValues(s.tree)
	return s
}

func (s spelling) addValues(tree any) {
	switch tree := tree.(type) {
	case map[string]any:
		s.addValues(slices.Collect(maps.Values(tree)))
	case []any:
		for _, element := range tree {
			s.addValues(element)
		}
	default:
		s.values[fmt.Sprint(tree)] = true
	}
}

// resembles reports whether two keys share a value, and agree in every field that both have.
func (s spelling) resembles(other spelling) bool {
	for value := range other.values {
		if s.values[value] {
			return !disagree(s.tree, other.tree)
		}
	}
	return false
}

func disagree(a, b any) bool {
	fieldsOfA, isObjectA := a.(map[string]any)
	fieldsOfB, isObjectB := b.(map[string]any)
	for name, ofB := range fieldsOfB {
		if ofA, isCommon := fieldsOfA[name]; isCommon && disagree(ofA, ofB) {
			return true
		}
	}
	return !isObjectA && !isObjectB && fmt.Sprint(a) != fmt.Sprint(b)
}
