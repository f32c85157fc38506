package keyforms

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// maxForms bounds the memory of a call, and the markers of an erasure. A writer can spell one JSON
// key in any number of ways.
const maxForms = 1024

// matches reports whether a record has the key, and notes its type.
func (k *Resolver) matches(r *record) bool {
	k.decoder.Appended = storage.Time(r.AppendTime.UnixNano())
	isMatch, err := k.key.Match(k.decoder, r.Key, r.Headers)
	if err != nil {
		k.addUndecoded(1, storage.Text(err))
	}
	if !isMatch {
		return false
	}
	_, s, _ := k.findSchema(r) // a plain key has no type
	if k.isOtherType(s.TypeName, k.query.Type) {
		return false
	}
	if !r.Tombstone {
		k.noteType(s.TypeName)
	}
	return true
}

// findSchema returns the payload and the schema of a key. TypeName is set even for an only type.
func (k *Resolver) findSchema(r *record) ([]byte, schema.Compiled, error) {
	payload, s, err := k.decoder.Resolve(r.Key, r.Headers, schema.KeyHeader)
	s.TypeName = schema.NameType(s.Schema, payload)
	return payload, s, err
}

func (k *Resolver) addUndecoded(count int, reason string) {
	k.undecoded += count
	k.reason = cmp.Or(k.reason, reason)
}

// checkDecoded fails if the search has passed keys whose schema is not available, or only warns if
// that is acceptable.
func (k *Resolver) checkDecoded(isAcceptable bool) error {
	if k.undecoded == 0 {
		return nil
	}
	text := fmt.Sprintf("%d of the topic's keys could not be decoded, and may be this key (%s)", k.undecoded, k.reason)
	if !isAcceptable {
		return refuse(v1.KeyProblem_UNDECODED, "%s: make the schema available", text)
	}
	k.warn(v1.KeyProblem_UNDECODED, "%s", text)
	return nil
}

// owns reports whether a record that has the bytes of a form belongs to the key. A tombstone needs
// no header to delete those bytes, and the tombstone of an erasure can lack it.
func (k *Resolver) owns(r *record) bool {
	return k.matches(r) || (r.Tombstone && (!r.isEncoded() || k.dependsOnTime(r)))
}

// dependsOnTime reports whether the bytes of a key can be another key in an older or newer record.
func (k *Resolver) dependsOnTime(r *record) bool {
	_, s, _ := k.findSchema(r)
	return s.LengthBefore > 0
}

// findForms returns the forms that have records, the most recently written first. With onlyNewest,
// it can omit forms that were last written before the key's current value.
func (k *Resolver) findForms(ctx context.Context, onlyNewest bool) ([]form, error) {
	_ = k.loadVersions(ctx) // without them, a renamed type counts as two, which only causes a refusal
	forms, err := k.scanForms(ctx, onlyNewest)
	if err != nil {
		return nil, err
	}
	for i := range forms {
		f := &forms[i]
		// A lookup knows which partition decides, and also finds a tombstone without a header.
		last, found, err := k.readLast(ctx, f.Key)
		if err != nil {
			return nil, err
		} else if found && k.owns(&last) {
			f.Last = last
		}
	}
	sortByArrival(forms)
	return k.dropForeignTombstone(forms), nil
}

// isTextAnotherKey reports whether the key's text decodes to another key if it has these headers.
func (k *Resolver) isTextAnotherKey(headers []batch.RecordHeader) bool {
	r := record{Key: k.key.Text, Headers: headers}
	isMatch, _ := k.key.Match(k.decoder, r.Key, r.Headers)
	return !isMatch
}

// dropForeignTombstone removes a plain tombstone that belongs to another key. Where headers name
// the schema, the bytes "2" are the Avro number 25.
func (k *Resolver) dropForeignTombstone(forms []form) []form {
	if !slices.ContainsFunc(forms, func(f form) bool { return k.isTextAnotherKey(f.Headers) }) {
		return forms
	}
	return slices.DeleteFunc(forms, func(f form) bool { return !f.HasValue && bytes.Equal(f.Key, k.key.Text) })
}

func sortByArrival(forms []form) {
	slices.SortStableFunc(forms, func(a, b form) int { return b.Last.AppendTime.Compare(a.Last.AppendTime) })
}

// scanForms also returns the forms that it has found before an error.
func (k *Resolver) scanForms(ctx context.Context, onlyNewest bool) (forms []form, _ error) {
	var newest, from time.Time
	req := newKeysRequest(&v1.Filter{DecodedKey: toPayload(k.key.Text)}, pageRecords)
	err := k.walk(ctx, req, &from, func(m *v1.FetchedRecord) bool {
		r := toRecord(m)
		if !k.matches(&r) {
			return true
		}
		if !hasForm(forms, r.Key) {
			forms = append(forms, form{Key: r.Key})
		}
		k.addRecord(&forms[findForm(forms, r.Key)], &r)
		// The first match need not be the newest, because a compacted range can be read ahead. The
		// scan therefore continues to the time of the newest value.
		if r.AppendTime.After(newest) {
			newest = r.AppendTime
			from = time.Time{}
			if onlyNewest && !r.Tombstone {
				from = newest
			}
		}
		return len(forms) <= maxForms
	})
	if len(forms) > maxForms {
		err = fmt.Errorf("the key has more than %d encodings: name the stored bytes of each: %w",
			maxForms, storage.ErrTooLarge)
	}
	return forms, err
}

func (k *Resolver) addRecord(f *form, r *record) {
	isNewest := r.AppendTime.After(f.Last.AppendTime)
	if isNewest {
		f.Last = *r
	}
	if isNewest || (!f.HasValue && f.Headers == nil) { // a tombstone can lack the header of its values
		f.Headers = r.Headers
		_, s, _ := k.findSchema(r)
		f.typeName = s.TypeName
	}
	f.HasValue = f.HasValue || !r.Tombstone
	if !r.Tombstone && r.AppendTime.After(f.valueTime) {
		f.valueTime = r.AppendTime
	}
}

// checkExclusive fails if deleting a form would delete another key too.
func (k *Resolver) checkExclusive(ctx context.Context, forms []form) error {
	for _, f := range forms {
		other, err := k.findOtherKey(ctx, f)
		if err != nil {
			return err
		}
		if other != nil {
			return refuse(v1.KeyProblem_SHARED_BYTES, "the record %s has another key with the same bytes: "+
				"to delete both keys, name those bytes", other.ID)
		}
	}
	return k.checkOneType()
}

// findOtherKey returns a value of another key that has the bytes of a form, or nil. Only a prefix
// rules that out.
func (k *Resolver) findOtherKey(ctx context.Context, f form) (*record, error) {
	if r := (record{Key: f.Key}); len(f.Headers) == 0 && r.isEncoded() && !k.dependsOnTime(&r) {
		return nil, nil
	}
	return k.findValue(ctx, f.Key, func(r *record) bool { return !k.matches(r) })
}
