package keyforms

import (
	"bytes"
	"context"
	"encoding/json/jsontext"
	"errors"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/schema"
)

// This file finds a key by its predicted bytes, which the key index can serve.

// canPredict reports whether lookUpForms would find each sampled key.
func (k *Resolver) canPredict(ctx context.Context, p *probe) bool {
	if k.loadVersions(ctx) != nil {
		return false
	}
	return !slices.ContainsFunc(p.sample, func(r record) bool { return r.isEncoded() && !k.isUsual(&r) })
}

// isUsual reports whether a key has a live version of the key subject, and the bytes that our own
// encoder would give it.
func (k *Resolver) isUsual(r *record) bool {
	payload, s, err := k.findSchema(r)
	if err != nil || !slices.ContainsFunc(k.versions, func(v version) bool { return v.ID == s.ID }) {
		return false
	}
	text, err := s.AppendJSON(nil, payload, new(schema.Budget))
	if err != nil {
		return true // it equals no decoded key
	}
	if s.Type == schema.JSON { // its encoder keeps the order and the escapes that it is given
		if bytes.Contains(payload, []byte(`\u`)) || !slices.Equal(listNames(text), listNames(k.key.Text)) {
			return false
		}
	}
	again, err := schema.AppendAs(nil, &s, text, s.TypeName, new(schema.Budget))
	return err == nil && slices.ContainsFunc(listVariants(&s, again), func(v []byte) bool {
		return bytes.Equal(v, payload)
	})
}

// listNames returns the names of all members in JSON, in their order.
func listNames(text []byte) (names []string) {
	for in := jsontext.NewDecoder(bytes.NewReader(text)); ; {
		token, err := in.ReadToken()
		if err != nil {
			return names
		}
		if kind, read := in.StackIndex(in.StackDepth()); kind == '{' && read%2 == 1 {
			names = append(names, token.String())
		}
	}
}

// lookUpForms is findForms without a scan. It tries each version of the key subject, with a prefix
// and with a header, and the plain key. It fails if a token that is limited to some keys covers no
// form.
func (k *Resolver) lookUpForms(ctx context.Context, p *probe, onlyNewest bool) (forms []form, _ error) {
	if err := k.loadVersions(ctx); err != nil {
		return nil, err
	}
	sampled := k.listEncodings(p.sample)
	likely, _ := k.predictForms(k.addVersions(sampled, hasHeaders(sampled)))
	all, _ := k.predictForms(k.addVersions(append(sampled, encoding{}), true))
	rest := slices.DeleteFunc(all, func(f form) bool { return hasForm(likely, f.Key) })
	isCovered := false
	for i, f := range slices.Concat(likely, rest) {
		// Without an index, each form that has no record costs a scan of its range, so the unlikely
		// forms are sought only where they could replace the value.
		var from time.Time
		if onlyNewest && i >= len(likely) && len(forms) > 0 && forms[0].HasValue && !p.isLimited {
			from = forms[0].Last.AppendTime
		}
		last, found, err := k.readLast(ctx, f.Key, from)
		if errors.Is(err, ErrLimited) {
			continue
		} else if err != nil {
			return nil, err
		}
		isCovered = true
		if found && k.owns(&last) {
			forms = append(forms, form{Key: f.Key})
			k.addRecord(&forms[len(forms)-1], &last)
			sortByArrival(forms)
		}
	}
	if !isCovered {
		return nil, ErrLimited
	}
	return k.dropForeignTombstone(forms), nil
}
