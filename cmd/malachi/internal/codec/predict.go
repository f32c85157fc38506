package codec

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"regexp"
	"slices"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/avro"
	"github.com/malachilog/malachi/storage"
)

// This file predicts the bytes of a key, for lookups and for records that a scan cannot see.

// encoding is a way to store any key. The zero value is plain text.
type encoding struct {
	schema.Compiled
	inHeader bool
}

func hasHeaders(all []encoding) bool {
	return slices.ContainsFunc(all, func(e encoding) bool { return e.inHeader })
}

// version is a live version of the key subject.
type version struct {
	schema.Compiled
	hasJSONDefaults bool
}

var defaultKeyword = regexp.MustCompile(`"default"\s*:`)

// loadVersions reads the versions once, the latest first.
func (k *Resolver) loadVersions(ctx context.Context) error {
	for next := int32(0); !k.hasVersions; {
		compiled, res, err := fetchSchema(ctx, k.session, &v1.SchemaName{Subject: k.key.Topic + "-key", Version: next})
		if err == nil {
			hasDefaults := compiled.Type == schema.JSON && defaultKeyword.MatchString(res.GetText())
			k.versions = append(k.versions, version{compiled, hasDefaults})
		} else if !isAbsent(err) {
			k.versionsErr = err
		}
		next = cmp.Or(res.GetVersion(), next) - 1
		k.hasVersions = next < 1 || k.versionsErr != nil
	}
	return k.versionsErr
}

// findLatestName follows the renaming of a type. The only types of the versions are one type,
// unless another version has both.
func (k *Resolver) findLatestName(name string) string {
	latest, isOnlyType := "", false
	for _, v := range k.versions {
		only := schema.NameType(v.Schema, nil)
		latest = cmp.Or(latest, only)
		isOnlyType = isOnlyType || (only == name && name != "")
	}
	hasBoth := func(v version) bool {
		names := avro.ListTypes(v.Schema)
		return slices.Contains(names, name) && slices.Contains(names, latest)
	}
	if isOnlyType && !slices.ContainsFunc(k.versions, hasBoth) {
		return latest
	}
	return name
}

// listEncodings returns the distinct encodings of some keys. It skips plain tombstones, because an
// erase marker can lack its header, and would pass for a plain key.
func (k *Resolver) listEncodings(records []client.Record) (all []encoding) {
	for _, r := range records {
		_, s, err := k.findSchema(&r)
		e := encoding{s, err == nil && CopyKeyHeaders(&r) != nil}
		isKnown := slices.ContainsFunc(all, func(other encoding) bool {
			return other.ID == e.ID && other.TypeName == e.TypeName && other.inHeader == e.inHeader
		})
		if !isKnown && (err == nil || (errors.Is(err, schema.ErrNoFrame) && !r.Tombstone)) {
			all = append(all, e)
		}
	}
	return all
}

// addVersions adds each version of the key subject with a prefix, and optionally with a header. It
// takes all branches of an Avro union, but only the first and the known Protobuf messages, because
// the others are rarely keys.
func (k *Resolver) addVersions(known []encoding, withHeaders bool) []encoding {
	messages := append([]string{k.Type}, k.types...)
	for _, e := range known {
		messages = append(messages, e.TypeName)
	}
	all := slices.Clone(known)
	for _, v := range k.versions {
		names := append(avro.ListTypes(v.Schema), schema.NameType(v.Schema, nil))
		if v.Type == schema.Protobuf {
			names = append(names, messages...)
		}
		slices.Sort(names)
		for _, name := range slices.Compact(names) {
			v.TypeName = name
			all = append(all, encoding{v.Compiled, false})
			if withHeaders {
				all = append(all, encoding{v.Compiled, true})
			}
		}
	}
	return all
}

// predictForms returns the forms of the key, and the schemas that it does not fit. Once the key's
// type is known, it leaves out other types.
func (k *Resolver) predictForms(encodings []encoding) (forms []Form, misfits []schema.ID) {
	wanted := k.Type
	if len(k.types) == 1 {
		wanted = k.types[0]
	}
	add := func(f Form) {
		if !hasForm(forms, f.Key) {
			forms = append(forms, f)
		}
	}
	fits := map[schema.ID]bool{}
	for _, e := range encodings {
		if e.Schema == nil {
			add(Form{Key: k.key.Text})
			continue
		} else if k.isOtherType(e.TypeName, wanted) {
			continue
		}
		payload, err := k.key.AppendPayload(nil, &k.decoder.inner, &e.Compiled)
		name := schema.NameType(e.Schema, payload)
		switch {
		case schema.IsPending(err):
			k.addUndecoded(1, exit.Message(err))
		case err != nil:
			misfits = append(misfits, e.ID)
		case !k.isOtherType(name, wanted):
			fits[e.ID] = true
			for _, variant := range listVariants(&e.Compiled, payload) {
				add(e.frame(variant, name))
			}
		}
	}
	return forms, slices.DeleteFunc(misfits, func(id schema.ID) bool { return fits[id] })
}

// listVariants returns a payload as we write it by default, and as Confluent's serializers do.
func listVariants(s *schema.Compiled, payload []byte) [][]byte {
	return [][]byte{payload, avro.DropLength(s.Schema, payload)}
}

func (e *encoding) frame(payload []byte, typeName string) Form {
	f := Form{Key: append(schema.AppendPrefix(nil, e.ID), payload...), typeName: typeName}
	if e.inHeader {
		size := schema.CountPrefixBytes(f.Key, e.Type)
		f.Headers = []client.Header{{Key: schema.KeyHeader, Value: f.Key[:size]}}
		f.Key = f.Key[size:]
	}
	return f
}

func hasForm(forms []Form, key []byte) bool { return findForm(forms, key) >= 0 }

func findForm(forms []Form, key []byte) int {
	return slices.IndexFunc(forms, func(f Form) bool { return bytes.Equal(f.Key, key) })
}

// AddHiddenForms adds the forms that trimmed or expired records can have to the result of
// FindForms: those of every version of the key subject, and of the encodings that other keys use.
// It invents no others, not even the plain key, because a consumer can fail on the marker of an
// encoding that it does not expect. The notes say what can remain.
func (k *Resolver) AddHiddenForms(ctx context.Context, forms []Form) (_ []Form, notes []string, _ error) {
	sample, err := sampleKeys(ctx, k.session, k.key.Topic)
	if err != nil {
		return nil, nil, err
	}
	if err := k.loadVersions(ctx); err != nil {
		k.addUndecoded(1, exit.Message(err))
	}
	k.NoteDeletedTypes(forms)
	for _, f := range forms {
		sample = append(sample, client.Record{Key: f.Key, Headers: f.Headers, Tombstone: true})
	}
	known := k.listEncodings(sample)
	mayBePlain := !slices.ContainsFunc(sample, func(r client.Record) bool {
		return k.isTextAnotherKey(r.Headers)
	})
	predicted, misfits := k.predictForms(k.addVersions(known, hasHeaders(known)))
	for _, f := range predicted {
		if i := findForm(forms, f.Key); i >= 0 {
			if !forms[i].HasValue && forms[i].Headers == nil { // replaces a marker that lacks its header
				forms[i].Headers = f.Headers
			}
			continue
		}
		if err := k.checkBytes(ctx, &f); err == nil {
			k.noteType(f.typeName)
			forms = append(forms, f)
		} else if !errors.Is(err, storage.ErrConflict) { // only another key is known to have these bytes
			return nil, nil, err
		}
	}
	if len(forms) == 0 && len(misfits) > 0 && k.Type == "" {
		return nil, nil, exit.Usage("the key has no record, and does not fit schema %d", misfits[0])
	}
	notes = k.warnOfSpellings(misfits)
	if mayBePlain && len(forms) > 0 && !hasForm(forms, k.key.Text) {
		notes = append(notes, "if trimmed or expired records have this key as plain text, erase those with "+
			"--key-base64="+base64.StdEncoding.EncodeToString(k.key.Text)+
			", but consumers that deserialize keys fail on its tombstone")
	}
	return forms, notes, k.decoder.Err()
}

// warnOfSpellings says why records of the key may decode to other JSON.
func (k *Resolver) warnOfSpellings(misfits []schema.ID) []string {
	var reason string
	switch {
	case len(misfits) > 0:
		reason = fmt.Sprint("the key does not fit schema ", misfits[0])
	case slices.ContainsFunc(k.versions, func(v version) bool { return v.hasJSONDefaults }):
		reason = "the defaults of a JSON Schema are not applied"
	default:
		return nil
	}
	return []string{fmt.Sprintf("warning: %s, so records that spell the key differently may remain: look for them "+
		"with `malachi consume %s --decode --exit-at-end -o json`", reason, k.key.Topic)}
}
