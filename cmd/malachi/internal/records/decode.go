package records

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"encoding/json/jsontext"
	"fmt"
	"iter"
	"slices"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

const decodeHelp = `--decode turns Avro, Protobuf and JSON Schema records into JSON, which is then
also what is searched. --key then finds a key in every encoding, whereas
--key-prefix matches the stored bytes. A record that cannot be decoded keeps its
bytes, with a warning. With -o json, keySchema and valueSchema name the schemas,
the type of an event, and any error.`

const limitedTokenNote = "malachi: the credential cannot read all keys, so other encodings of the key are not read"

// newReport returns nil without --decode.
func (f *outputFlags) newReport(std terminal.Streams) *codec.Report {
	if !f.decode {
		return nil
	}
	return &codec.Report{Say: func(format string, args ...any) {
		if terminal.Is(std.Err) {
			fmt.Fprint(std.Err, terminal.ClearLine) // of the progress
		}
		terminal.Say(std.Err, "malachi: "+format, args...)
	}}
}

// schemaUse is a malachi.v1.SchemaUse. The API and older versions of produce refuse a record with
// one, so that its JSON is never stored as plain text by mistake.
type schemaUse struct {
	ID      int32  `json:"id,omitempty"`
	Type    string `json:"type,omitempty"`
	Error   string `json:"error,omitempty"`
	Message string `json:"message,omitempty"`
}

// addDecoded rewrites the JSON form of a decoded record. The JSON of its key and value is embedded
// as it is, because protojson would round 64-bit integers.
func addDecoded(line []byte, r *client.Record) ([]byte, error) {
	out, in := []byte{'{'}, jsontext.NewDecoder(bytes.NewBuffer(line))
	_, _ = in.ReadToken() // the brace
	for in.PeekKind() == '"' {
		member, err := in.ReadToken()
		if err != nil {
			return nil, fmt.Errorf("encode record: %w", err)
		}
		name := member.String()
		value, err := in.ReadValue()
		if err != nil {
			return nil, fmt.Errorf("encode record: %w", err)
		}
		var use *client.SchemaUse
		var text []byte
		if name == "key" {
			use, text = r.Decoded.Key, r.Key
		} else if name == "value" {
			use, text = r.Decoded.Value, r.Value
		}
		if use.IsJSON() {
			value = slices.Concat([]byte(`{"json":`), text, []byte("}"))
		}
		out = fmt.Appendf(out, "%q:%s,", name, []byte(value))
		if use != nil {
			about, _ := json.Marshal(schemaUse(*use)) // it has only numbers and strings
			out = fmt.Appendf(out, `"%sSchema":%s,`, name, about)
		}
	}
	out[len(out)-1] = '}' // a record has a time
	return out, nil
}

// lookup is a get command.
type lookup struct {
	*finder
	key                     []byte
	history, scan, rawBytes bool
	keySubject, keyMessage  string
}

// read yields the stored records of the key.
func (l *lookup) read(ctx context.Context, s *session.Session) (iter.Seq2[client.Record, error], error) {
	readForm := func(key []byte) iter.Seq2[client.Record, error] {
		if l.history {
			return s.History(ctx, l.topic, key, client.HistoryConfig{OnGap: l.reportGap})
		}
		return l.search(ctx, s, client.SearchConfig{Filter: client.Filter{Key: key}, Limit: 1})
	}
	if l.keySubject != "" {
		e, err := openEncoder(ctx, s, l.keySubject, l.keyMessage, l.rawBytes)
		if err != nil {
			return nil, err
		}
		key, err := e.EncodeKey(l.key)
		if err != nil {
			return nil, exit.Usage("the key %w", err)
		}
		return readForm(key), nil
	}
	probe := new(codec.Probe)
	if l.output.decode && !l.scan {
		probe = codec.ProbeKeys(ctx, s, l.topic)
	}
	if probe.IsPartial {
		terminal.Say(l.std.Err, "malachi: %s: --scan finds all", codec.PartialWarning)
	}
	if !probe.IsEncoded && !l.scan {
		return readForm(l.key), nil
	}
	resolver := codec.NewResolver(ctx, s, l.topic, l.key)
	forms, err := l.findForms(ctx, resolver, probe)
	return func(yield func(client.Record, error) bool) {
		if !l.history && len(forms) > 0 {
			yield(forms[0].Last, nil)
			return
		}
		var keys [][]byte
		for _, f := range forms {
			keys = append(keys, f.Key)
		}
		for r, err := range mergeByArrival(keys, readForm) {
			if (err != nil || resolver.Owns(&r)) && !yield(r, err) {
				return
			}
		}
	}, err
}

// findForms also prints why the result may surprise.
func (l *lookup) findForms(
	ctx context.Context, resolver *codec.Resolver, probe *codec.Probe,
) (forms []codec.Form, err error) {
	resolver.Search.OnProgress = l.showProgress
	if !l.history { // a history reports its own gaps
		resolver.Search.OnGap = l.reportGap
	}
	scans := l.scan || !resolver.CanPredict(ctx, probe)
	if scans {
		forms, err = resolver.FindForms(ctx, !l.history)
	} else {
		forms, err = resolver.LookUpForms(ctx, probe, !l.history)
	}
	if err != nil {
		return nil, err
	}
	l.clearProgress()
	l.progress = ""
	if probe.IsLimited {
		terminal.Say(l.std.Err, limitedTokenNote)
	} else if !scans && len(forms) == 0 {
		terminal.Say(l.std.Err, "malachi: only the usual encodings of the key were looked up: --scan finds all")
	}
	if !l.history {
		forms = resolver.DropDeletedTypes(forms)
	}
	if err := resolver.CheckComplete(); err != nil && len(forms) == 0 { // the key must not seem absent
		return nil, fmt.Errorf("the lookup is incomplete: %w", err)
	} else if err != nil {
		terminal.Say(l.std.Err, "malachi: warning: %v", err)
	}
	if err := resolver.CheckOneType(); err != nil && !l.history {
		return nil, fmt.Errorf("choose a type with --key-schema and --key-message, or as {\"TYPE\": KEY}: %w", err)
	}
	live := slices.IndexFunc(forms, func(f codec.Form) bool { return !f.Last.Tombstone })
	if live > 0 && !l.history {
		terminal.Say(l.std.Err, "malachi: warning: the key still has the record %s in another encoding: "+
			"`malachi produce %s` deletes it",
			forms[live].Last.ID, terminal.Quote(l.topic, "--key="+string(l.key), "--tombstone"))
	}
	if len(forms) == 0 {
		if _, misfit := resolver.GuessForm(ctx); misfit != nil {
			terminal.Say(l.std.Err, "malachi: the key %s", exit.Message(misfit))
		}
	}
	return forms, nil
}

// find yields the records of the key as they are printed.
func (l *lookup) find(ctx context.Context, s *session.Session) iter.Seq2[client.Record, error] {
	return func(yield func(client.Record, error) bool) {
		records, err := l.read(ctx, s)
		if err != nil {
			yield(client.Record{}, err)
			return
		}
		var decoder *codec.Decoder
		if l.output.decode {
			decoder = codec.NewDecoder(ctx, s, nil)
		}
		for r, err := range records {
			if err == nil {
				err = decoder.Decode(&r)
			}
			if !yield(r, err) || err != nil {
				return
			}
		}
	}
}

// searchDecoded is search --decode. It decodes the records of a resolved key itself, because
// brokers of 0.5.0 ignore such a key, and only their stored records can be compared with it.
func (f *finder) searchDecoded(
	ctx context.Context, s *session.Session, cfg client.SearchConfig,
) iter.Seq2[client.Record, error] {
	cfg.Decode, cfg.OnUndecoded = true, f.report.AddUnsearched
	decoder, byKey := codec.NewDecoder(ctx, s, nil), cfg
	matcher := codec.NewDecoder(ctx, s, f.report) // run reports the records that decoder fails on
	matcher.ResolveFilter(ctx, s, f.topic, &byKey.Filter)
	hasText, err := (&client.Filter{Contains: cfg.Filter.Contains, UnescapeJSON: true}).Matcher()
	if byKey.Filter.DecodedKey == nil || err != nil { // the search reports an invalid text
		return f.searchWithTypes(ctx, s, cfg, decoder)
	}
	byKey.Decode, byKey.Filter.Contains, byKey.Limit = false, nil, 0
	return func(yield func(client.Record, error) bool) {
		found := 0
		for r, err := range f.search(ctx, s, byKey) {
			if found == 0 && exit.Code(err) == exit.Denied {
				terminal.Say(f.std.Err, limitedTokenNote)
				f.searchWithTypes(ctx, s, cfg, decoder)(yield)
				return
			}
			if err = cmp.Or(err, matcher.Err()); err == nil {
				err = decoder.Decode(&r)
			}
			if err == nil && !hasText(&r) {
				f.report.Note(&r)
				continue
			}
			found++
			if !yield(r, err) || err != nil || found == cfg.Limit {
				return
			}
		}
		if err := matcher.Err(); err != nil {
			yield(client.Record{}, err)
		}
	}
}

// searchWithTypes lets the broker decode, and names the types if the output shows them.
func (f *finder) searchWithTypes(
	ctx context.Context, s *session.Session, cfg client.SearchConfig, decoder *codec.Decoder,
) iter.Seq2[client.Record, error] {
	return func(yield func(client.Record, error) bool) {
		for r, err := range f.search(ctx, s, cfg) {
			if err == nil && f.output.kind.Value == "json" {
				err = decoder.NameTypes(&r)
			}
			if !yield(r, err) || err != nil {
				return
			}
		}
	}
}

// mergeByArrival yields the records of several keys, oldest first. An error ends it.
func mergeByArrival(keys [][]byte, read func([]byte) iter.Seq2[client.Record, error]) iter.Seq2[client.Record, error] {
	type head struct {
		record client.Record
		next   func() (client.Record, error, bool)
	}
	return func(yield func(client.Record, error) bool) {
		var heads []head
		advance := func(next func() (client.Record, error, bool)) bool {
			r, err, more := next()
			if err != nil {
				yield(r, err)
			} else if more {
				heads = append(heads, head{r, next})
			}
			return err == nil
		}
		for _, key := range keys {
			next, stop := iter.Pull2(read(key))
			defer stop()
			if !advance(next) {
				return
			}
		}
		for len(heads) > 0 {
			slices.SortStableFunc(
				heads,
				func(a, b head) int { return a.record.AppendTime.Compare(b.record.AppendTime) },
			)
			first := heads[0]
			heads = heads[1:]
			if !yield(first.record, nil) || !advance(first.next) {
				return
			}
		}
	}
}
