package records

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"encoding/json/jsontext"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

const decodeHelp = `--decode turns Avro, Protobuf and JSON Schema records into JSON, which is then
also what is searched. --key and --key-prefix still match the stored bytes. A
record that cannot be decoded keeps its bytes, with a warning. With -o json,
keySchema and valueSchema name the schemas, and any error.`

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
	ID    int32  `json:"id,omitempty"`
	Type  string `json:"type,omitempty"`
	Error string `json:"error,omitempty"`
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
		if out = fmt.Appendf(out, "%q:%s,", name, []byte(value)); use != nil {
			about, _ := json.Marshal(schemaUse(*use)) // it has only numbers and strings
			out = fmt.Appendf(out, `"%sSchema":%s,`, name, about)
		}
	}
	out[len(out)-1] = '}' // a record has a time
	return out, nil
}

// readDecoded is get --decode. Each schema gives a key other bytes, and read looks up one such
// form.
func (f *finder) readDecoded(
	ctx context.Context,
	s *session.Session,
	key []byte,
	history bool,
	read func([]byte) iter.Seq2[client.Record, error],
) iter.Seq2[client.Record, error] {
	return func(yield func(client.Record, error) bool) {
		forms, err := codec.EncodeKeys(ctx, s, f.topic, key)
		if err != nil {
			yield(client.Record{}, err)
			return
		}
		decoder := codec.NewDecoder(ctx, s, nil)
		emit := func(r client.Record) bool {
			err := decoder.Decode(&r)
			return yield(r, err) && err == nil
		}
		for _, tried := range []struct{ keys, rest [][]byte }{{forms.Prefixed, forms.Bare}, {forms.Bare, nil}} {
			var found []client.Record // without history, the last record of each form
			for r, err := range mergeByArrival(tried.keys, read) {
				if err != nil {
					yield(r, err)
					return
				}
				if !history {
					found = append(found, r)
				} else if found = append(found[:0], r); !emit(r) {
					return
				}
			}
			if len(found) == 0 {
				continue
			}
			if last := found[len(found)-1]; !history && emit(last) && last.Tombstone {
				f.warnOfLiveForms(key, forms, slices.Concat(found, f.findLast(ctx, s, tried.rest)))
			}
			return
		}
		if forms.Misfit != nil {
			f.clearProgress()
			terminal.Say(f.std.Err, "malachi: the key was used as it is, because it %s", exit.Message(forms.Misfit))
		}
	}
}

// findLast returns the last records of those keys that it finds in time. Only a warning needs them.
func (f *finder) findLast(ctx context.Context, s *session.Session, keys [][]byte) (all []client.Record) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	for _, key := range keys {
		if r, found, err := s.Get(ctx, f.topic, key); found && err == nil {
			all = append(all, r)
		}
	}
	return all
}

// warnOfLiveForms names the forms of a deleted key whose last record is not a tombstone.
func (f *finder) warnOfLiveForms(text []byte, forms codec.KeyForms, last []client.Record) {
	tombstone := "malachi produce " + terminal.Quote(f.topic, "--key="+string(text), "--tombstone")
	for _, r := range last {
		var advice string
		switch version, isPrefixed := forms.Versions[string(r.Key)]; {
		case r.Tombstone:
			continue
		case isPrefixed:
			advice = fmt.Sprintf(
				"with version %d of its schema: --history shows it, and `%s --key-schema %s-key@%[1]d`",
				version,
				tombstone,
				f.topic,
			)
		case bytes.Equal(r.Key, text):
			advice = "as plain text: get without --decode shows it, and `" + tombstone + "`"
		case codec.HasEncodedKey(&r):
			advice = fmt.Sprintf("with its schema in a header: `malachi topic erase %s --key-base64=%s`",
				f.topic, base64.StdEncoding.EncodeToString(r.Key))
		default: // another key, which has the bytes of this one's payload
			continue
		}
		f.clearProgress()
		terminal.Say(f.std.Err, "malachi: warning: the key still has the record %s, which stores it %s deletes it",
			r.ID, advice)
	}
	if forms.IsPartial {
		f.clearProgress()
		codec.WarnOfUnknownKeyForms(f.std.Err, f.topic)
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
			if heads = heads[1:]; !yield(first.record, nil) || !advance(first.next) {
				return
			}
		}
	}
}
