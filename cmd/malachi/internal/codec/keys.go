package codec

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/schema"
)

const (
	// sampleRecords are examined at each end of a topic that has no key subject.
	sampleRecords = 100
	// probeTimeout is short, so that an outage of the registry or the bucket does not block
	// commands for plain keys.
	probeTimeout = 2 * time.Second
)

// HasEncodedKeys reports whether a key must be resolved, which reads the whole topic. That is so if
// the topic has a key subject, or if one of its newest or oldest keys names a schema, as with
// subjects that are named after records. It ignores the checks that fail.
func HasEncodedKeys(ctx context.Context, s *session.Session, topic string) bool {
	for _, check := range []func(context.Context) bool{
		func(ctx context.Context) bool {
			_, err := s.Schemas().GetSchema(ctx, &v1.GetSchemaRequest{Schema: &v1.SchemaName{Subject: topic + "-key"}})
			return err == nil
		},
		func(ctx context.Context) bool {
			return sampleKeys(s.Search(ctx, topic, client.SearchConfig{Limit: sampleRecords, OnGap: ignoreGap}))
		},
		func(ctx context.Context) bool {
			c, err := s.Consume(topic, client.ConsumeConfig{From: client.Earliest(), ExitAtEnd: true, OnGap: ignoreGap})
			return err == nil && sampleKeys(c.Records(ctx))
		},
	} {
		brief, cancel := context.WithTimeout(ctx, probeTimeout)
		found := check(brief)
		cancel()
		if found {
			return true
		}
	}
	return false
}

func ignoreGap(client.Gap) {}

func sampleKeys(records iter.Seq2[client.Record, error]) bool {
	seen := 0
	for r, err := range records {
		if seen++; err != nil || HasEncodedKey(&r) || seen == sampleRecords {
			return HasEncodedKey(&r)
		}
	}
	return false
}

// HasEncodedKey reports whether a record's key names a schema, in its prefix or in a header.
func HasEncodedKey(r *client.Record) bool {
	_, isFramed := parseFrame(r.Key, r, schema.KeyHeader)
	return isFramed && r.Key != nil
}

// ResolveFilter makes the Key of a filter select that key in every encoding. The filter then uses
// the decoder.
func (d *Decoder) ResolveFilter(ctx context.Context, s *session.Session, topic string, f *client.Filter) {
	if f.Key != nil && HasEncodedKeys(ctx, s, topic) {
		f.DecodedKey, f.MatchKey = f.Key, d.matchKey(f.Key, d.report.AddUnsearched)
		f.Key = nil
	}
}

func (d *Decoder) matchKey(text []byte, onUndecoded func(count int, reason string)) func(*client.Record) bool {
	key := &schema.Key{Text: text}
	return func(r *client.Record) bool {
		isMatch, err := key.Match(&d.inner, r.Key, d.prepare(r, schema.KeyHeader))
		if err != nil && d.err == nil {
			onUndecoded(1, exit.Message(err))
		}
		return isMatch
	}
}

// Form is one way in which a topic stores a key. Compaction and erasure treat each as a key.
type Form struct {
	Key []byte
	// Headers name its schema, unless it has a prefix or no schema.
	Headers []client.Header
	// Last is its newest record, as it is stored.
	Last client.Record

	hasValue bool
}

// Resolver finds the forms of a key, for one goroutine. Lookups, tombstones and erasures use it.
type Resolver struct {
	// Search has the callbacks for gaps and progress.
	Search client.SearchConfig

	session *session.Session
	topic   string
	text    []byte
	decoder *Decoder
	matches func(*client.Record) bool

	undecoded int
	reason    string
}

// NewResolver takes a key as schema.Key does.
func NewResolver(ctx context.Context, s *session.Session, topic string, text []byte) *Resolver {
	k := &Resolver{session: s, topic: topic, text: text, decoder: NewDecoder(ctx, s, nil)}
	k.Search.OnGap = ignoreGap
	k.matches = k.decoder.matchKey(text, k.addUndecoded)
	return k
}

func (k *Resolver) addUndecoded(count int, reason string) {
	k.undecoded += count
	k.reason = cmp.Or(k.reason, reason)
}

// CheckComplete fails if the search has passed keys whose schema is not available.
func (k *Resolver) CheckComplete() error {
	if k.undecoded == 0 {
		return nil
	}
	return fmt.Errorf("%s could not be decoded, and may be this key (%s)", terminal.Count(k.undecoded, "key"), k.reason)
}

// Owns reports whether a record that has the bytes of a form belongs to the key. A tombstone needs
// no header to delete those bytes, and the tombstone of an erasure has none.
func (k *Resolver) Owns(r *client.Record) bool {
	return k.matches(r) || (r.Tombstone && !HasEncodedKey(r))
}

// FindForms returns the forms that have records, the most recently written first. With onlyNewest,
// it can omit forms that were last written before the key's current value.
func (k *Resolver) FindForms(ctx context.Context, onlyNewest bool) ([]Form, error) {
	forms, err := k.scanForms(ctx, onlyNewest)
	if err != nil {
		return nil, err
	}
	isTextAnotherKey := false
	for i := range forms {
		f := &forms[i]
		if len(f.Headers) == 0 {
			continue
		}
		last, found, err := k.session.Get(ctx, k.topic, f.Key)
		if err != nil {
			return nil, err
		} else if found && k.Owns(&last) {
			f.Last = last
		}
		isTextAnotherKey = isTextAnotherKey || !k.matches(&client.Record{Key: k.text, Headers: f.Headers})
	}
	if isTextAnotherKey { // a tombstone with the bytes "2" is then that of the Avro number 25
		forms = slices.DeleteFunc(forms, func(f Form) bool { return !f.hasValue && bytes.Equal(f.Key, k.text) })
	}
	slices.SortStableFunc(forms, func(a, b Form) int { return b.Last.AppendTime.Compare(a.Last.AppendTime) })
	return forms, k.decoder.Err()
}

func (k *Resolver) scanForms(ctx context.Context, onlyNewest bool) (forms []Form, _ error) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var newest client.Record
	isDone, positions := false, map[string]int{}
	cfg := k.Search
	cfg.Filter, cfg.OnUndecoded = client.Filter{DecodedKey: k.text, MatchKey: k.matches}, k.addUndecoded
	cfg.OnProgress = func(reached time.Time, scanned int64) {
		// The first match need not be the newest, because a compacted range can be read ahead.
		if onlyNewest && !newest.Tombstone && reached.Before(newest.AppendTime) {
			isDone = true
			stop()
		} else if k.Search.OnProgress != nil {
			k.Search.OnProgress(reached, scanned)
		}
	}
	for r, err := range k.session.Search(ctx, k.topic, cfg) {
		if isDone {
			break
		} else if err != nil {
			return nil, err
		}
		i, isKnown := positions[string(r.Key)]
		if !isKnown {
			i = len(forms)
			positions[string(r.Key)] = i
			forms = append(forms, Form{Key: r.Key})
		}
		forms[i].add(&r)
		if r.AppendTime.After(newest.AppendTime) {
			newest = r
		}
	}
	return forms, nil
}

func (f *Form) add(r *client.Record) {
	f.hasValue = f.hasValue || !r.Tombstone
	if r.AppendTime.After(f.Last.AppendTime) {
		f.Last = *r
		f.Headers = slices.DeleteFunc(slices.Clone(r.Headers), func(h client.Header) bool {
			return h.Key != schema.KeyHeader
		})
	}
}

// GuessForm returns the form to delete if none has a record: the key in the latest version of the
// key subject, or else its text. misfit says why the key does not fit that version.
func (k *Resolver) GuessForm(ctx context.Context) (_ Form, misfit error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if e, err := OpenEncoder(ctx, k.session, k.topic+"-key", 0); err == nil {
		var key []byte
		if key, misfit = e.EncodeKey(k.text); misfit == nil {
			return Form{Key: key}, nil
		}
	}
	return Form{Key: k.text}, misfit
}

// CheckExclusive fails with storage.ErrConflict if deleting a form would delete another key too.
// Only a prefix keeps two keys from having the same bytes.
func (k *Resolver) CheckExclusive(ctx context.Context, forms []Form) error {
	for _, f := range forms {
		if len(f.Headers) == 0 && HasEncodedKey(&client.Record{Key: f.Key}) {
			continue
		}
		for r, err := range k.session.History(ctx, k.topic, f.Key, client.HistoryConfig{OnGap: ignoreGap}) {
			if err != nil {
				return err
			}
			if !r.Tombstone && !k.matches(&r) {
				return cmp.Or(k.decoder.Err(), fmt.Errorf("the record %s has another key with the same bytes "+
					"(%s in base64): %w", r.ID, base64.StdEncoding.EncodeToString(f.Key), storage.ErrConflict))
			}
		}
	}
	return nil
}

func hasReason(err error, reason v1.Reason) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && e.Reason == reason
}
