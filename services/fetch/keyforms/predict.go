package keyforms

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/avro"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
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

// readVersion reads a version of the key subject, or the latest for 0.
func (k *Resolver) readVersion(ctx context.Context, number int32) (*v1.GetSchemaResponse, error) {
	name := &v1.SchemaName{Subject: k.query.Topic + "-key", Version: number}
	return k.source.GetSchema(ctx, &v1.GetSchemaRequest{Schema: name})
}

func isAbsent(err error) bool {
	e, ok := errors.AsType[*rpc.Error](err)
	return ok && e.Reason == v1.Reason_SCHEMA_NOT_FOUND
}

// loadVersions reads the versions once, the latest first.
func (k *Resolver) loadVersions(ctx context.Context) error {
	for next := int32(0); !k.hasVersions; {
		var compiled schema.Compiled
		res, err := k.readVersion(ctx, next)
		if err == nil { // a decoder's time for lookups would not last for all versions
			compiled, err = k.source.NewDecoder(ctx).Find(schema.Name{ID: schema.ID(res.GetId())})
		}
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

// listEncodings returns the distinct encodings of some keys. It skips plain tombstones, because an
// erase marker can lack its header, and would pass for a plain key.
func (k *Resolver) listEncodings(records []record) (all []encoding) {
	for _, r := range records {
		_, s, err := k.findSchema(&r)
		e := encoding{s, err == nil && r.Headers != nil}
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
	messages := append([]string{k.query.Type}, k.types...)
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
func (k *Resolver) predictForms(encodings []encoding) (forms []form, misfits []schema.ID) {
	wanted := k.selectType()
	add := func(f form) {
		if !hasForm(forms, f.Key) {
			forms = append(forms, f)
		}
	}
	fits := map[schema.ID]bool{}
	for _, e := range encodings {
		if e.Schema == nil {
			add(form{Key: k.key.Text})
			continue
		} else if k.isOtherType(e.TypeName, wanted) {
			continue
		}
		payload, err := k.key.AppendPayload(nil, k.decoder, &e.Compiled)
		name := schema.NameType(e.Schema, payload)
		switch {
		case schema.IsPending(err):
			k.addUndecoded(1, storage.Text(err))
		case err != nil:
			misfits = append(misfits, e.ID)
		case !k.isOtherType(name, wanted):
			fits[e.ID] = true
			for _, variant := range e.ListVariants(payload) {
				add(e.frame(variant, name))
			}
		}
	}
	return forms, slices.DeleteFunc(misfits, func(id schema.ID) bool { return fits[id] })
}

func (e *encoding) frame(payload []byte, typeName string) form {
	f := form{Key: append(schema.AppendPrefix(nil, e.ID), payload...), typeName: typeName}
	if e.inHeader {
		size := schema.CountPrefixBytes(f.Key, e.Type)
		f.Headers = []batch.RecordHeader{{Key: []byte(schema.KeyHeader), Value: f.Key[:size]}}
		f.Key = f.Key[size:]
	}
	return f
}

func hasForm(forms []form, key []byte) bool { return findForm(forms, key) >= 0 }

func findForm(forms []form, key []byte) int {
	return slices.IndexFunc(forms, func(f form) bool { return bytes.Equal(f.Key, key) })
}

// guessForm returns the form to delete if none has a record: the key in the latest version of the
// key subject, or else its text. misfit says why the key does not fit that version.
func (k *Resolver) guessForm() (_ form, misfit error) {
	if len(k.versions) == 0 {
		return form{Key: k.key.Text}, nil
	}
	latest := k.versions[0]
	prefix := schema.AppendPrefix(nil, latest.ID)
	key, err := schema.AppendKey(prefix, latest.Schema, k.key.Text, k.query.Type, new(schema.Budget))
	if err != nil {
		return form{Key: k.key.Text}, fmt.Errorf("the key does not fit schema %d: %w", latest.ID, err)
	}
	return form{Key: key}, nil
}
