package codec

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// ResolveFilter makes the Key of a filter select that key in every encoding. The filter then uses
// the decoder.
func (d *Decoder) ResolveFilter(ctx context.Context, s *session.Session, topic string, f *client.Filter) {
	if f.Key == nil {
		return
	}
	// An export cannot return to a record that it has missed, so a warning is not enough there.
	if p := ProbeKeys(ctx, s, topic); p.IsEncoded || (p.IsPartial && d.NeedsSchemas) {
		f.DecodedKey, f.MatchKey = f.Key, d.matchKey(&schema.Key{Text: f.Key, Topic: topic}, d.report.AddUnsearched)
		f.Key = nil
	} else if p.IsPartial && d.report != nil {
		d.report.Say(PartialWarning)
	}
}

func (d *Decoder) matchKey(key *schema.Key, onUndecoded func(count int, reason string)) func(*client.Record) bool {
	return func(r *client.Record) bool {
		isMatch, err := key.Match(&d.inner, r.Key, d.prepare(r, schema.KeyHeader))
		d.stopIfMissing(err)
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
	// HasValue means that one of its records is not a tombstone.
	HasValue bool

	typeName string
}

// Resolver finds the forms of a key, for one goroutine. Lookups, tombstones and erasures use it.
type Resolver struct {
	// Search has the callbacks for gaps and progress.
	Search client.SearchConfig
	// Type, unless it is empty, excludes the keys whose type has another full name.
	Type string

	session *session.Session
	key     schema.Key
	decoder *Decoder

	versions    []version
	versionsErr error
	hasVersions bool

	types     []string // the latest names of the types in which the key has values, or will be erased
	undecoded int
	reason    string
}

// NewResolver takes a key as schema.Key does.
func NewResolver(ctx context.Context, s *session.Session, topic string, text []byte) *Resolver {
	return &Resolver{
		Search:  client.SearchConfig{OnGap: ignoreGap},
		session: s, key: schema.Key{Text: text, Topic: topic}, decoder: NewDecoder(ctx, s, nil),
	}
}

func (k *Resolver) matches(r *client.Record) bool {
	if !k.decoder.matchKey(&k.key, k.addUndecoded)(r) {
		return false
	}
	_, s, _ := k.findSchema(r) // a plain key has no type
	if k.isOtherType(s.TypeName, k.Type) {
		return false
	}
	if !r.Tombstone {
		k.noteType(s.TypeName)
	}
	return true
}

// findSchema returns the payload and the schema of a key. TypeName is set even for an only type.
func (k *Resolver) findSchema(r *client.Record) ([]byte, schema.Compiled, error) {
	payload, s, err := k.decoder.inner.Resolve(r.Key, k.decoder.prepare(r, schema.KeyHeader), schema.KeyHeader)
	s.TypeName = schema.NameType(s.Schema, payload)
	return payload, s, err
}

func (k *Resolver) isOtherType(a, b string) bool {
	return a != "" && b != "" && k.findLatestName(a) != k.findLatestName(b)
}

// DropDeletedTypes removes the forms of types that have only tombstones, if one type has values. It
// is for reads only.
func (k *Resolver) DropDeletedTypes(forms []Form) []Form {
	if len(k.types) != 1 {
		return forms
	}
	return slices.DeleteFunc(forms, func(f Form) bool { return !f.HasValue && k.isOtherType(f.typeName, k.types[0]) })
}

// NoteDeletedTypes makes CheckOneType count the types that have only tombstones. Otherwise,
// repeating the deletion of user 1 would delete order 1.
func (k *Resolver) NoteDeletedTypes(forms []Form) {
	for _, f := range forms {
		k.noteType(f.typeName)
	}
}

func (k *Resolver) noteType(name string) {
	name = k.findLatestName(name)
	if i, isKnown := slices.BinarySearch(k.types, name); !isKnown && name != "" {
		k.types = slices.Insert(k.types, i, name)
	}
}

// ErrSeveralTypes means that the JSON of a key names several keys, such as user 1 and order 1.
var ErrSeveralTypes = errors.New("keys of several types have this value")

// CheckOneType fails with ErrSeveralTypes, as a storage.ErrConflict, if such keys were found so
// far.
func (k *Resolver) CheckOneType() error {
	if len(k.types) < 2 {
		return nil
	}
	return fmt.Errorf("%w (%.500s): %w", ErrSeveralTypes, strings.Join(k.types, ", "), storage.ErrConflict)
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
// no header to delete those bytes, and the tombstone of an erasure can lack it.
func (k *Resolver) Owns(r *client.Record) bool {
	return k.matches(r) || (r.Tombstone && !HasEncodedKey(r))
}

// FindForms returns the forms that have records, the most recently written first. With onlyNewest,
// it can omit forms that were last written before the key's current value.
func (k *Resolver) FindForms(ctx context.Context, onlyNewest bool) ([]Form, error) {
	_ = k.loadVersions(ctx) // without them, a renamed type counts as two, which only causes a refusal
	forms, err := k.scanForms(ctx, onlyNewest)
	if err != nil {
		return nil, err
	}
	for i := range forms {
		f := &forms[i]
		// A lookup knows which partition decides, and also finds a tombstone without a header.
		last, found, err := k.session.Get(ctx, k.key.Topic, f.Key)
		if err != nil {
			return nil, err
		} else if found && k.Owns(&last) {
			f.Last = last
		}
	}
	sortByArrival(forms)
	return k.dropForeignTombstone(forms), k.decoder.Err()
}

// isTextAnotherKey reports whether the key's text decodes to another key if it has these headers.
func (k *Resolver) isTextAnotherKey(headers []client.Header) bool {
	r := client.Record{Key: k.key.Text, Headers: headers}
	isMatch, _ := k.key.Match(&k.decoder.inner, r.Key, k.decoder.prepare(&r, schema.KeyHeader))
	return !isMatch
}

// dropForeignTombstone removes a plain tombstone that belongs to another key. Where headers name
// the schema, the bytes "2" are the Avro number 25.
func (k *Resolver) dropForeignTombstone(forms []Form) []Form {
	if !slices.ContainsFunc(forms, func(f Form) bool { return k.isTextAnotherKey(f.Headers) }) {
		return forms
	}
	return slices.DeleteFunc(forms, func(f Form) bool { return !f.HasValue && bytes.Equal(f.Key, k.key.Text) })
}

func sortByArrival(forms []Form) {
	slices.SortStableFunc(forms, func(a, b Form) int { return b.Last.AppendTime.Compare(a.Last.AppendTime) })
}

func (k *Resolver) scanForms(ctx context.Context, onlyNewest bool) (forms []Form, _ error) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var newest client.Record
	isDone, positions := false, map[string]int{}
	cfg := k.Search
	cfg.Filter, cfg.OnUndecoded = client.Filter{DecodedKey: k.key.Text, MatchKey: k.matches}, k.addUndecoded
	cfg.OnProgress = func(reached time.Time, scanned int64) {
		// The first match need not be the newest, because a compacted range can be read ahead.
		if onlyNewest && !newest.Tombstone && reached.Before(newest.AppendTime) {
			isDone = true
			stop()
		} else if k.Search.OnProgress != nil {
			k.Search.OnProgress(reached, scanned)
		}
	}
	for r, err := range k.session.Search(ctx, k.key.Topic, cfg) {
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
		k.addRecord(&forms[i], &r)
		if r.AppendTime.After(newest.AppendTime) {
			newest = r
		}
	}
	return forms, nil
}

func (k *Resolver) addRecord(f *Form, r *client.Record) {
	isNewest := r.AppendTime.After(f.Last.AppendTime)
	if isNewest {
		f.Last = *r
	}
	if isNewest || (!f.HasValue && f.Headers == nil) { // a tombstone can lack the header of its values
		f.Headers = CopyKeyHeaders(r)
		_, s, _ := k.findSchema(r)
		f.typeName = s.TypeName
	}
	f.HasValue = f.HasValue || !r.Tombstone
}

// CopyKeyHeaders returns the headers that name the schema of a record's key.
func CopyKeyHeaders(r *client.Record) (headers []client.Header) {
	for _, h := range r.Headers {
		if h.Key == schema.KeyHeader {
			headers = append(headers, client.Header{Key: h.Key, Value: bytes.Clone(h.Value)})
		}
	}
	return headers
}

// GuessForm returns the form to delete if none has a record: the key in the latest version of the
// key subject, or else its text. misfit says why the key does not fit that version.
func (k *Resolver) GuessForm(ctx context.Context) (_ Form, misfit error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if e, err := OpenEncoder(ctx, k.session, k.key.Topic+"-key", 0); err == nil {
		var key []byte
		if key, misfit = e.EncodeKey(k.key.Text); misfit == nil {
			return Form{Key: key}, nil
		}
	}
	return Form{Key: k.key.Text}, misfit
}

// CheckExclusive fails with storage.ErrConflict if deleting a form would delete another key too.
func (k *Resolver) CheckExclusive(ctx context.Context, forms []Form) error {
	for i := range forms {
		if err := k.checkBytes(ctx, &forms[i]); err != nil {
			return err
		}
	}
	return k.CheckOneType()
}

// checkBytes fails if another key has the bytes of a form, which only a prefix rules out.
func (k *Resolver) checkBytes(ctx context.Context, f *Form) error {
	if len(f.Headers) == 0 && HasEncodedKey(&client.Record{Key: f.Key}) {
		return nil
	}
	for r, err := range k.session.History(ctx, k.key.Topic, f.Key, client.HistoryConfig{OnGap: ignoreGap}) {
		if err != nil {
			return err
		}
		if !r.Tombstone && !k.matches(&r) {
			return cmp.Or(k.decoder.Err(), fmt.Errorf("the record %s has another key with the same bytes "+
				"(%s in base64): %w", r.ID, base64.StdEncoding.EncodeToString(f.Key), storage.ErrConflict))
		}
	}
	return nil
}

func hasReason(err error, reason v1.Reason) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && e.Reason == reason
}
