package records

import (
	"bytes"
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
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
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

// schemaUse is a malachi.v1.SchemaUse. The API refuses a record with one, so that its JSON is never
// stored as plain text by mistake.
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
	key                    []byte
	history                bool
	keySubject, keyMessage string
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
		e, err := openEncoder(ctx, s, l.keySubject, l.keyMessage)
		if err != nil {
			return nil, err
		}
		key, err := e.EncodeKey(l.key)
		if err != nil {
			return nil, exit.Usage("the key %w", err)
		}
		return readForm(key), nil
	}
	// A plain key is read page by page, which shows the progress.
	if !l.output.decode || !codec.MayHaveEncodedKeys(ctx, s, l.topic) {
		return readForm(l.key), nil
	}
	found, err := l.resolve(ctx, s)
	return func(yield func(client.Record, error) bool) {
		if !l.history {
			if found.Last != nil {
				yield(*found.Last, nil)
			}
			return
		}
		// Another key can have the bytes of a form. A tombstone needs no header to delete them.
		matches := codec.NewDecoder(ctx, s, l.report).MatchKey(l.topic, l.key)
		for r, err := range mergeByArrival(found.Forms, readForm) {
			isWanted := err != nil || matches(&r) || (r.Tombstone && !codec.HasEncodedKey(&r))
			if isWanted && !yield(r, err) {
				return
			}
		}
	}, err
}

// resolve also prints why the result may surprise.
func (l *lookup) resolve(ctx context.Context, s *session.Session) (client.ResolvedKey, error) {
	req := &v1.ResolveKeyRequest{Topic: l.topic, DecodedKey: codec.Data(l.key)}
	if l.history {
		req.Purpose = v1.ResolveKeyRequest_HISTORY
	}
	found, err := session.CallWithTimeout(ctx, s, codec.ScanTimeout, "look up the key", s.ResolveKey, req)
	deletion := terminal.Quote(l.topic, "--key="+string(l.key), "--tombstone")
	hints := codec.Hints{
		v1.KeyProblem_SEVERAL_TYPES:   `choose a type with --key-schema and --key-message, or as {"TYPE": KEY}`,
		v1.KeyProblem_OTHER_ENCODINGS: "`malachi produce " + deletion + "` deletes it",
	}
	hints.Warn(l.std.Err, found.Warnings)
	if !l.history { // a history reports its own gaps
		for _, g := range found.Gaps {
			l.reportGap(g)
		}
	}
	return found, hints.Explain("the lookup is incomplete", err)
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

// searchDecoded is search --decode.
func (f *finder) searchDecoded(
	ctx context.Context, s *session.Session, cfg client.SearchConfig,
) iter.Seq2[client.Record, error] {
	cfg.Decode = true
	if len(cfg.Filter.Contains) > 0 || cfg.Filter.Key != nil { // otherwise no match depends on the decoding
		cfg.OnUndecoded = f.report.AddUnsearched
	}
	decoder, byKey := codec.NewDecoder(ctx, s, nil), cfg
	codec.NewDecoder(ctx, s, f.report).ResolveFilter(ctx, s, f.topic, &byKey.Filter)
	return func(yield func(client.Record, error) bool) {
		isFirst := true
		for r, err := range f.searchWithTypes(ctx, s, byKey, decoder) {
			if isFirst && byKey.Filter.DecodedKey != nil && exit.Code(err) == exit.Denied {
				terminal.Say(f.std.Err, limitedTokenNote)
				f.searchWithTypes(ctx, s, cfg, decoder)(yield)
				return
			}
			isFirst = false
			if !yield(r, err) {
				return
			}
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
func mergeByArrival(
	forms []*v1.KeyForm, read func([]byte) iter.Seq2[client.Record, error],
) iter.Seq2[client.Record, error] {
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
		for _, f := range forms {
			next, stop := iter.Pull2(read(append([]byte{}, f.GetKey()...))) // an empty key is not nil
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
