package codec

import (
	"bytes"
	"context"
	"encoding/json/jsontext"
	"slices"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/internal/schema"
)

// This file finds a key by its predicted bytes, which the key index can serve.

// CanPredict reports whether LookUpForms would find each sampled key.
func (k *Resolver) CanPredict(ctx context.Context, p *Probe) bool {
	if k.loadVersions(ctx) != nil {
		return false
	}
	return !slices.ContainsFunc(p.sample, func(r client.Record) bool { return HasEncodedKey(&r) && !k.isUsual(&r) })
}

// isUsual reports whether a key has a live version of the key subject, and the bytes that our own
// encoder would give it.
func (k *Resolver) isUsual(r *client.Record) bool {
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

// LookUpForms is FindForms without a scan. It tries each version of the key subject, with a prefix
// and with a header, and the plain key. It fails if a token that is limited to some keys covers no
// form.
func (k *Resolver) LookUpForms(ctx context.Context, p *Probe, onlyNewest bool) (forms []Form, _ error) {
	if err := k.loadVersions(ctx); err != nil {
		return nil, err
	}
	sampled := k.listEncodings(p.sample)
	likely, _ := k.predictForms(k.addVersions(sampled, hasHeaders(sampled)))
	all, _ := k.predictForms(k.addVersions(append(sampled, encoding{}), true))
	rest := slices.DeleteFunc(all, func(f Form) bool { return hasForm(likely, f.Key) })
	var denial error
	isCovered := false
	for i, f := range slices.Concat(likely, rest) {
		// Without an index, each form that has no record costs a scan of its range, so the unlikely
		// forms are sought only where they could replace the value.
		var from time.Time
		if onlyNewest && i >= len(likely) && len(forms) > 0 && forms[0].HasValue && !p.IsLimited {
			from = forms[0].Last.AppendTime
		}
		last, found, err := k.readLast(ctx, f.Key, from)
		if exit.Code(err) == exit.Denied {
			denial = err
			continue
		} else if err != nil {
			return nil, err
		}
		isCovered = true
		if found && k.Owns(&last) {
			forms = append(forms, Form{Key: f.Key})
			k.addRecord(&forms[len(forms)-1], &last)
			sortByArrival(forms)
		}
	}
	if !isCovered {
		return nil, denial
	}
	return k.dropForeignTombstone(forms), k.decoder.Err()
}

func (k *Resolver) readLast(ctx context.Context, key []byte, from time.Time) (r client.Record, found bool, err error) {
	cfg := k.Search
	cfg.Filter, cfg.From, cfg.Limit = client.Filter{Key: key}, from, 1
	for r, err = range k.session.Search(ctx, k.key.Topic, cfg) {
		found = err == nil
	}
	return r, found, err
}
