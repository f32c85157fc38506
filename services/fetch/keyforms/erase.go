package keyforms

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
)

// ErasureOptions say what an erasure may leave open.
type ErasureOptions struct {
	// AcceptUndecoded turns the refusal for keys that cannot be compared with this key into a
	// warning. Their schema is not available, or spells keys differently.
	AcceptUndecoded bool
	// MaySearchLater means that the erasure can call FindOtherForms in the background.
	MaySearchLater bool
	// IsMarkerFinal means that a marker deletes the records with its bytes even if its erasure is
	// withdrawn, as it does in a compacted topic and in a table.
	IsMarkerFinal bool
}

// Selection is what an erasure must remove.
type Selection struct {
	// Forms is not empty.
	Forms []*v1.KeyForm
	// HasHiddenText means that trimmed or expired records can also have the key as plain text. They
	// get no marker, because consumers that deserialize keys would fail on it.
	HasHiddenText bool
	// NeedsSearch means that Forms has only the plain key, and that the topic may have others.
	NeedsSearch bool
}

// SelectForErasure fails unless the selection holds all records of the key, and no others.
func (k *Resolver) SelectForErasure(ctx context.Context, o ErasureOptions) (out Selection, _ error) {
	plain := []form{{Key: k.key.Text}}
	// A search in the background knows neither a type nor a consent.
	if k.query.Type == "" {
		isPlain, isCertain, err := k.checkPlain(ctx, o)
		if isPlain || err != nil {
			return Selection{Forms: formsToProto(plain), NeedsSearch: !isCertain}, err
		}
	}
	forms, err := k.findForms(ctx, false)
	if err != nil {
		return out, err
	}
	if len(forms) == 0 {
		k.warnOfAbsence()
	}
	sample, encodings, err := k.sampleEncodings(ctx, forms)
	if err != nil {
		return out, err
	}
	if forms, out.HasHiddenText, err = k.addHiddenForms(ctx, forms, sample, encodings); err != nil {
		return out, err
	}
	if len(forms) == 0 && k.query.Type != "" {
		return out, refuse(v1.KeyProblem_MISFIT, "the key fits no type with the full name %.200s", k.query.Type)
	}
	if len(forms) == 0 {
		forms = plain
	}
	if err := k.checkExclusive(ctx, forms); err != nil {
		return out, err
	}
	if err := k.checkDecoded(o.AcceptUndecoded); err != nil {
		return out, err
	}
	out.Forms = formsToProto(forms)
	return out, k.checkSpellings(ctx, forms, encodings, o.AcceptUndecoded)
}

// checkPlain reports whether the topic shows no key with a schema, and whether it has read all
// keys. It can stop before that only if the erasure may search later.
func (k *Resolver) checkPlain(ctx context.Context, o ErasureOptions) (isPlain, isCertain bool, _ error) {
	isBrief := o.MaySearchLater && !o.AcceptUndecoded
	if p := k.probeKeys(ctx); p.isEncoded || p.isSubjectUnknown {
		return false, false, nil
	}
	survey, cancel := withProbeTimeout(ctx)
	defer cancel()
	if !isBrief {
		survey = ctx
	}
	isEncoded, err := k.source.SurveyKeys(survey)
	switch {
	case isEncoded || (err != nil && !isBrief):
		return false, false, err
	case err != nil:
		isEncoded, err = k.isTextEncoded(ctx, o.IsMarkerFinal)
		return !isEncoded, false, err
	}
	k.describeText(ctx)
	return true, true, nil
}

// isTextEncoded reports whether a value has the key's text as its stored key, and names a schema.
// That can be another key, which erasing the plain key would remove. The lookup is brief if the
// search can still withdraw the erasure, or if no schema can make these bytes another key.
func (k *Resolver) isTextEncoded(ctx context.Context, isMarkerFinal bool) (bool, error) {
	isBrief := !isMarkerFinal || !k.source.MayHaveSchemas(ctx)
	if isBrief {
		var cancel context.CancelFunc
		ctx, cancel = withProbeTimeout(ctx)
		defer cancel()
	}
	found, err := k.findValue(ctx, k.key.Text, (*record).isEncoded)
	if isBrief {
		err = nil
	}
	return found != nil, err
}

// FindOtherForms completes a selection that NeedsSearch, whose plain key was erased at a time. It
// fails with storage.ErrConflict unless the forms hold all other records of the key, and erasing
// them now removes nothing else.
func (k *Resolver) FindOtherForms(ctx context.Context, erased time.Time) ([]*v1.KeyForm, error) {
	// The call has not read all records with the plain key's bytes.
	switch other, err := k.findOtherKey(ctx, form{Key: k.key.Text}); {
	case err != nil:
		return nil, err
	case other != nil:
		return nil, fmt.Errorf("the record %s has another key with the same bytes, which the marker hides from "+
			"lookups: write its current value again, if it has one: %w", other.ID, compaction.ErrSharedBytes)
	}
	forms, err := k.findForms(ctx, false)
	// Any value that follows the plain key's marker is later. The other forms' markers would follow
	// it in turn, and delete it for readers that decode keys.
	hasLaterValue := false
	if i := findForm(forms, k.key.Text); i >= 0 {
		hasLaterValue = len(forms) > 1 && !forms[i].Last.Tombstone
		forms = slices.Delete(forms, i, i+1)
	}
	if err == nil {
		err = k.checkExclusive(ctx, forms)
	}
	if err == nil {
		err = k.checkDecoded(false)
	}
	if isRefusal(err) || errors.Is(err, storage.ErrTooLarge) {
		return nil, fmt.Errorf("%s: %w", storage.Text(err), storage.ErrConflict)
	} else if err != nil {
		return nil, err
	}
	if hasLaterValue || slices.ContainsFunc(forms, func(f form) bool { return f.valueTime.After(erased) }) {
		return nil, fmt.Errorf("the key may have been written again: %w", storage.ErrConflict)
	}
	return formsToProto(forms), nil
}

// DescribeBytes returns the key's text as a form, with the header of its last record.
func (k *Resolver) DescribeBytes(ctx context.Context) []*v1.KeyForm {
	if k.probeKeys(ctx).isEncoded {
		k.warn(v1.KeyProblem_OTHER_ENCODINGS, "erasing exact bytes leaves any other encodings of the key")
	}
	return formsToProto([]form{k.describeText(ctx)})
}

// describeText is DescribeBytes without its probe. It warns if a quick lookup finds no record.
func (k *Resolver) describeText(ctx context.Context) form {
	ctx, cancel := withProbeTimeout(ctx)
	defer cancel()
	last, found, err := k.readLast(ctx, k.key.Text)
	if err == nil && !found {
		k.warnOfAbsence()
	}
	return form{Key: k.key.Text, Headers: last.Headers}
}

// warnOfAbsence is no refusal, because expired records can still need the erasure.
func (k *Resolver) warnOfAbsence() {
	k.warn(v1.KeyProblem_ABSENT, "topic %s has no record with this key: check its spelling", k.query.Topic)
}

// sampleEncodings returns a sample of keys that includes the result of findForms, and their
// encodings together with those of every version of the key subject.
func (k *Resolver) sampleEncodings(ctx context.Context, forms []form) ([]record, []encoding, error) {
	sample, err := k.sampleKeys(ctx)
	if err != nil {
		return nil, nil, err
	}
	if err := k.loadVersions(ctx); err != nil {
		k.addUndecoded(1, storage.Text(err))
	}
	k.noteDeletedTypes(forms)
	for _, f := range forms {
		sample = append(sample, record{Key: f.Key, Headers: f.Headers, Tombstone: true})
	}
	known := k.listEncodings(sample)
	return sample, k.addVersions(known, hasHeaders(known)), nil
}

// addHiddenForms adds the forms that trimmed or expired records can have in the encodings of
// sampleEncodings. It invents no others, not even the plain key, because a consumer can fail on the
// marker of an encoding that it does not expect. hasHiddenText is for Selection.
func (k *Resolver) addHiddenForms(
	ctx context.Context, forms []form, sample []record, encodings []encoding,
) (_ []form, hasHiddenText bool, _ error) {
	mayBePlain := !slices.ContainsFunc(sample, func(r record) bool {
		return k.isTextAnotherKey(r.Headers)
	})
	predicted, misfits := k.predictForms(encodings)
	for _, f := range predicted {
		if i := findForm(forms, f.Key); i >= 0 {
			if !forms[i].HasValue && forms[i].Headers == nil { // replaces a marker that lacks its header
				forms[i].Headers = f.Headers
			}
			continue
		}
		other, err := k.findOtherKey(ctx, f)
		if err != nil {
			return nil, false, err
		}
		if other == nil { // otherwise only another key is known to have these bytes
			k.noteType(f.typeName)
			forms = append(forms, f)
		}
	}
	if len(forms) == 0 && len(misfits) > 0 && k.query.Type == "" {
		return nil, false, refuse(v1.KeyProblem_MISFIT, "the key has no record, and does not fit schema %d", misfits[0])
	}
	if !mayBePlain || len(forms) == 0 || hasForm(forms, k.key.Text) || (record{Key: k.key.Text}).isEncoded() {
		return forms, false, nil
	}
	other, err := k.findOtherKey(ctx, form{Key: k.key.Text})
	return forms, other == nil, err
}
