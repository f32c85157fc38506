package keyforms

import (
	"context"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// Resolve serves the RPC. It takes the key from the resolver's query.
func (k *Resolver) Resolve(ctx context.Context, req *v1.ResolveKeyRequest) (_ *v1.ResolveKeyResponse, err error) {
	p := k.probeKeys(ctx)
	wantsLast := req.GetPurpose() == v1.ResolveKeyRequest_PURPOSE_UNSPECIFIED
	isProbe := req.GetPurpose() == v1.ResolveKeyRequest_PROBE
	out := &v1.ResolveKeyResponse{HasEncodedKeys: k.mayBeEncoded(ctx, p, isProbe || wantsLast)}
	var forms []form
	switch {
	case isProbe:
	case !out.HasEncodedKeys:
		forms = []form{{Key: k.key.Text}}
	case req.GetPurpose() == v1.ResolveKeyRequest_TOMBSTONE:
		forms, err = k.selectForTombstones(ctx)
	default:
		forms, err = k.selectForRead(ctx, p, wantsLast)
	}
	if err == nil && wantsLast && len(forms) > 0 {
		out.Record, err = k.readWhole(ctx, forms[0], req)
	}
	if err != nil {
		return nil, err
	}
	out.Forms = formsToProto(forms)
	out.Warnings = k.Warnings
	out.Gaps = k.Gaps
	return out, nil
}

// readWhole returns the last record of a form with its value, or nil.
func (k *Resolver) readWhole(
	ctx context.Context, f form, want *v1.ResolveKeyRequest,
) (found *v1.FetchedRecord, _ error) {
	req := &v1.ReadLastRequest{
		Filter: &v1.Filter{Key: toPayload(f.Key)}, Count: 1, Encoding: want.GetEncoding(), Decode: want.GetDecode(),
	}
	// Another key can have newer records with the same bytes. The decoded key excludes them, but
	// would also exclude a tombstone that lacks its header.
	if f.HasValue && !f.Last.Tombstone {
		req.Filter.DecodedKey = toPayload(k.key.Text)
	}
	err := k.walk(ctx, req, nil, func(m *v1.FetchedRecord) bool {
		if !f.Last.Tombstone || m.GetId() == f.Last.ID {
			found = m
		}
		return found == nil
	})
	return found, err
}

// selectForRead returns the forms that have records, the most recently written first.
func (k *Resolver) selectForRead(ctx context.Context, p *probe, onlyNewest bool) (forms []form, err error) {
	if p.isLimited {
		forms, err = k.lookUpForms(ctx)
	} else {
		forms, err = k.findForms(ctx, onlyNewest)
	}
	if err != nil {
		return nil, err
	}
	if onlyNewest {
		forms = k.dropDeletedTypes(forms)
		if err := k.checkOneType(); err != nil {
			return nil, err
		}
		if live := slices.IndexFunc(forms, func(f form) bool { return !f.Last.Tombstone }); live > 0 {
			k.warn(v1.KeyProblem_OTHER_ENCODINGS, "the key still has the record %s in another encoding",
				forms[live].Last.ID)
		}
	}
	if len(forms) > 0 {
		return forms, k.checkDecoded(true)
	}
	if _, misfit := k.guessForm(); misfit != nil {
		k.warn(v1.KeyProblem_MISFIT, "%s", storage.Text(misfit))
	}
	return nil, k.checkDecoded(false) // the key must not seem absent
}

// selectForTombstones returns each form that has a value, or else the most likely form.
func (k *Resolver) selectForTombstones(ctx context.Context) ([]form, error) {
	forms, err := k.findForms(ctx, false)
	if err != nil {
		return nil, err
	}
	if slices.ContainsFunc(forms, hasValue) {
		k.noteDeletedTypes(forms)
	}
	// A form whose newest record is a tombstone can still have a value in another partition.
	forms = slices.DeleteFunc(forms, func(f form) bool { return !f.HasValue })
	if len(forms) == 0 {
		guess, _ := k.guessForm() // the text of a misfit is a plain key
		forms = append(forms, guess)
	}
	if err := k.checkExclusive(ctx, forms); err != nil {
		return nil, err
	}
	return forms, k.checkDecoded(false)
}
