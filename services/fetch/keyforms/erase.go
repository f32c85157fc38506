package keyforms

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// SelectForErasure returns at least one form. It fails unless the forms hold all records of the key
// that it can find, and no others. With acceptUndecoded, or if the keys seem plain, keys whose
// schema is not available cause only a warning.
func (k *Resolver) SelectForErasure(ctx context.Context, acceptUndecoded bool) ([]*v1.KeyForm, error) {
	plain := []form{{Key: k.key.Text}}
	if !k.query.Scan && k.query.Type == "" && k.seemsPlain(ctx) {
		return formsToProto(plain), k.checkDecoded(true)
	}
	k.Warnings = nil // the scan replaces what the quick reads have found
	k.undecoded = 0
	forms, err := k.findForms(ctx, false)
	if err != nil {
		return nil, err
	}
	if len(forms) == 0 {
		k.warnOfAbsence()
	}
	if forms, err = k.addHiddenForms(ctx, forms); err != nil {
		return nil, err
	}
	if len(forms) == 0 && k.query.Type != "" {
		return nil, refuse(v1.KeyProblem_MISFIT, "the key fits no type with the full name %.200s", k.query.Type)
	}
	if len(forms) == 0 {
		forms = plain
	}
	if err := k.checkExclusive(ctx, forms); err != nil {
		return nil, err
	}
	return formsToProto(forms), k.checkDecoded(acceptUndecoded)
}

// seemsPlain reports whether quick reads find no reason to scan a topic to its start.
func (k *Resolver) seemsPlain(ctx context.Context) bool {
	if k.probeKeys(ctx).isEncoded {
		return false
	}
	if value := k.findExactValue(ctx); value != nil && value.isEncoded() {
		return false
	}
	// A plain value does not rule out other encodings of the same key.
	ctx, cancel := withProbeTimeout(ctx)
	defer cancel()
	forms, _ := k.searchEncodings(ctx) // it has warned of a failure
	return !slices.ContainsFunc(forms, func(f form) bool { return !bytes.Equal(f.Key, k.key.Text) })
}

// findExactValue returns the newest value whose stored key is the key's text, or nil if a quick
// lookup finds none.
func (k *Resolver) findExactValue(ctx context.Context) *record {
	ctx, cancel := withProbeTimeout(ctx)
	defer cancel()
	found, _ := k.findValue(ctx, k.key.Text, func(*record) bool { return true })
	return found
}

// searchEncodings returns the forms that have a value. After an error, it returns those in the
// part of the topic that was scanned.
func (k *Resolver) searchEncodings(ctx context.Context) ([]form, error) {
	forms, err := k.scanForms(ctx, false)
	if err != nil {
		k.warn(v1.KeyProblem_NOT_SCANNED, "topic %s was not searched to its start for encodings of the key",
			k.query.Topic)
	} else if len(forms) == 0 {
		k.warnOfAbsence()
	}
	return slices.DeleteFunc(forms, func(f form) bool { return !f.HasValue }), err
}

// CheckText fails if erasing the key's text would complete, and leave all its records (INV-K6).
func (k *Resolver) CheckText(ctx context.Context) error {
	isEncoded := k.probeKeys(ctx).isEncoded
	if isEncoded {
		k.warnOfOtherEncodings()
	}
	if k.findExactValue(ctx) != nil {
		return nil
	}
	// An erasure in a topic that shows no schemas must not depend on a long scan.
	if !isEncoded {
		var cancel context.CancelFunc
		ctx, cancel = withProbeTimeout(ctx)
		defer cancel()
	}
	forms, err := k.searchEncodings(ctx)
	isOnlyEncoded := len(forms) > 0 && !hasForm(forms, k.key.Text)
	switch {
	case isOnlyEncoded:
		return refuse(v1.KeyProblem_OTHER_ENCODINGS, "topic %s has this key only with a schema, so no record has "+
			"these bytes: pass the key in decoded_key, or exact bytes in key.data", k.query.Topic)
	case err != nil && isEncoded:
		return fmt.Errorf("search for encodings of the key (key.data needs no search): %w", err)
	}
	return k.checkDecoded(true)
}

// DescribeBytes returns the key's text as a form, with the header of its last record.
func (k *Resolver) DescribeBytes(ctx context.Context) []*v1.KeyForm {
	if k.probeKeys(ctx).isEncoded {
		k.warnOfOtherEncodings()
	}
	ctx, cancel := withProbeTimeout(ctx)
	defer cancel()
	last, found, err := k.readLast(ctx, k.key.Text, time.Time{})
	if err == nil && !found {
		k.warnOfAbsence()
	}
	return formsToProto([]form{{Key: k.key.Text, Headers: last.Headers}})
}

func (k *Resolver) warnOfOtherEncodings() {
	k.warn(v1.KeyProblem_OTHER_ENCODINGS, "erasing exact bytes leaves any other encodings of the key")
}

// warnOfAbsence is no refusal, because expired records can still need the erasure.
func (k *Resolver) warnOfAbsence() {
	k.warn(v1.KeyProblem_ABSENT, "topic %s has no record with this key: check its spelling", k.query.Topic)
}

// addHiddenForms adds the forms that trimmed or expired records can have to the result of
// findForms: those of every version of the key subject, and of the encodings that other keys use.
// It invents no others, not even the plain key, because a consumer can fail on the marker of an
// encoding that it does not expect. It warns of what can remain.
func (k *Resolver) addHiddenForms(ctx context.Context, forms []form) ([]form, error) {
	sample, err := k.sampleKeys(ctx)
	if err != nil {
		return nil, err
	}
	if err := k.loadVersions(ctx); err != nil {
		k.addUndecoded(1, storage.Text(err))
	}
	k.noteDeletedTypes(forms)
	for _, f := range forms {
		sample = append(sample, record{Key: f.Key, Headers: f.Headers, Tombstone: true})
	}
	known := k.listEncodings(sample)
	mayBePlain := !slices.ContainsFunc(sample, func(r record) bool {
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
		other, err := k.findOtherKey(ctx, f)
		if err != nil {
			return nil, err
		}
		if other == nil { // otherwise only another key is known to have these bytes
			k.noteType(f.typeName)
			forms = append(forms, f)
		}
	}
	if len(forms) == 0 && len(misfits) > 0 && k.query.Type == "" {
		return nil, refuse(v1.KeyProblem_MISFIT, "the key has no record, and does not fit schema %d", misfits[0])
	}
	k.warnOfSpellings(misfits)
	if mayBePlain && len(forms) > 0 && !hasForm(forms, k.key.Text) {
		k.warn(v1.KeyProblem_PLAIN_REMAINS, "trimmed or expired records that have this key as plain text remain, "+
			"because consumers that deserialize keys would fail on their tombstone")
	}
	return forms, nil
}

// warnOfSpellings says why records of the key may decode to other JSON.
func (k *Resolver) warnOfSpellings(misfits []schema.ID) {
	var reason string
	switch {
	case len(misfits) > 0:
		reason = fmt.Sprint("the key does not fit schema ", misfits[0])
	case slices.ContainsFunc(k.versions, func(v version) bool { return v.hasJSONDefaults }):
		reason = "the defaults of a JSON Schema are not applied"
	default:
		return
	}
	k.warn(v1.KeyProblem_MISFIT, "%s, so records that spell the key differently may remain: look for them "+
		"with `malachi consume %s --decode --exit-at-end -o json`", reason, k.query.Topic)
}
