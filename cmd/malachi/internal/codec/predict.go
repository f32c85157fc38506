package codec

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/schema"
)

// This file predicts the bytes of a key, for records that a scan cannot see.

// encoding is a way to store any key. The zero value is plain text.
type encoding struct {
	schema.Compiled
	headers []client.Header // nil for a prefix
}

// listVersions returns the live versions of the key subject, the latest first.
func (k *Resolver) listVersions(ctx context.Context) (all []encoding, _ error) {
	for next := int32(0); ; {
		name := &v1.SchemaName{Subject: k.key.Topic + "-key", Version: next}
		compiled, version, err := fetchSchema(ctx, k.session, name)
		if err == nil {
			all = append(all, encoding{Compiled: compiled})
		} else if !isAbsent(err) {
			return all, err
		}
		if next = cmp.Or(version, next) - 1; next < 1 {
			return all, nil
		}
	}
}

// sampleEncodings returns the encoding of each key at the ends of the topic. It skips tombstones,
// because an erase marker has no header, and would pass for a plain key.
func (k *Resolver) sampleEncodings(ctx context.Context) (all []encoding, _ error) {
	for r, err := range sampleEnds(ctx, k.session, k.key.Topic) {
		if err != nil {
			return nil, err
		} else if r.Key == nil || r.Tombstone {
			continue
		}
		if s, err := k.findSchema(&r); err == nil || errors.Is(err, schema.ErrNoFrame) {
			all = append(all, encoding{s, copyKeyHeaders(&r)})
		}
	}
	return all, ctx.Err()
}

// predictForms returns the distinct forms of the key in the encodings that it fits. Once the key's
// type is known, it leaves out other types.
func (k *Resolver) predictForms(encodings []encoding) (forms []Form) {
	wanted := k.Type
	if len(k.types) == 1 {
		wanted = k.types[0]
	}
	for _, e := range encodings {
		f := Form{Key: k.key.Text}
		if e.Schema != nil {
			e.TypeName = cmp.Or(e.TypeName, wanted)
			payload, err := k.key.AppendPayload(nil, &k.decoder.inner, &e.Compiled)
			name := schema.NameType(e.Schema, payload)
			if schema.IsPending(err) {
				k.addUndecoded(1, exit.Message(err))
			}
			if err != nil || isOtherType(name, wanted) {
				continue
			}
			k.noteType(name)
			f = Form{Key: append(schema.AppendPrefix(nil, e.ID), payload...), Headers: e.headers}
			if e.headers != nil {
				f.Key = f.Key[schema.CountPrefixBytes(f.Key, e.Type):]
			}
		}
		if !hasForm(forms, f.Key) {
			forms = append(forms, f)
		}
	}
	return forms
}

func hasForm(forms []Form, key []byte) bool {
	return slices.ContainsFunc(forms, func(f Form) bool { return bytes.Equal(f.Key, key) })
}

// AddHiddenForms adds the forms that trimmed or expired records can have to the result of
// FindForms: those of every version of the key subject, and of the encodings that other keys use.
// It invents no others, because a consumer can fail on the marker of an encoding that it does not
// expect.
func (k *Resolver) AddHiddenForms(ctx context.Context, forms []Form) ([]Form, error) {
	sampled, err := k.sampleEncodings(ctx)
	if err != nil {
		return nil, err
	}
	versions, err := k.listVersions(ctx)
	if err != nil {
		k.addUndecoded(1, exit.Message(err))
	}
	for _, f := range k.predictForms(append(sampled, versions...)) {
		if hasForm(forms, f.Key) {
			continue
		}
		if err := k.checkBytes(ctx, &f); err == nil {
			forms = append(forms, f)
		} else if !errors.Is(err, storage.ErrConflict) { // only another key is known to have these bytes
			return nil, err
		}
	}
	return forms, k.decoder.Err()
}

// LookUpForms is FindForms for a token that is limited to some keys, and so cannot scan. It tries
// the plain key and each version of the key subject, and fails if the token covers none of them.
func (k *Resolver) LookUpForms(ctx context.Context) (forms []Form, _ error) {
	versions, err := k.listVersions(ctx)
	if err != nil {
		return nil, err
	}
	encodings := []encoding{{}}
	for _, v := range versions {
		header := client.Header{Key: schema.KeyHeader, Value: schema.AppendPrefix(nil, v.ID)}
		encodings = append(encodings, v, encoding{v.Compiled, []client.Header{header}})
	}
	var denial error
	isCovered := false
	for _, f := range k.predictForms(encodings) {
		last, found, err := k.session.Get(ctx, k.key.Topic, f.Key)
		if exit.Code(err) == exit.Denied {
			denial = err
			continue
		} else if err != nil {
			return nil, err
		}
		isCovered = true
		if found && k.Owns(&last) {
			forms = append(forms, Form{Key: f.Key, Last: last})
		}
	}
	if !isCovered {
		return nil, denial
	}
	sortByArrival(forms)
	return forms, k.decoder.Err()
}
