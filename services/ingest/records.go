package ingest

import (
	"bytes"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/ingest/textinput"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// maxKeyFieldBytes bounds key_field, because the work per record grows with its length.
const maxKeyFieldBytes = 256

// format is how a body is divided into records.
type format int

const (
	unspecified format = iota // the sender did not say; see guessFormat
	textLines
	jsonLines
	jsonValues // any sequence of JSON values; an array stands for its elements
)

// lenientJSON accepts what common encoders write. Values are stored, not interpreted.
var lenientJSON = []jsontext.Options{jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true)}

func mediaType(r *http.Request) string {
	name, _, _ := strings.Cut(r.Header.Get("Content-Type"), ";")
	return strings.ToLower(strings.TrimSpace(name))
}

func parseFormat(mediaType string) (format, error) {
	switch mediaType {
	case "", "application/x-www-form-urlencoded", "application/octet-stream": // defaults of curl and others
		return unspecified, nil
	case "text/plain":
		return textLines, nil
	case "application/x-ndjson", "application/ndjson", "application/jsonl", "application/jsonlines",
		"application/x-jsonlines":
		return jsonLines, nil
	}
	if mediaType == "application/json" || strings.HasSuffix(mediaType, "+json") {
		return jsonValues, nil
	}
	return 0, invalid("Content-Type %.100q: want text/plain, application/x-ndjson or application/json", mediaType)
}

// guessFormat recognizes a JSON document: an array of objects, or a value that spans lines. It goes
// by the start where it can, so that a broken document is refused instead of stored as lines.
// Anything else may be a log, whose lines often begin with a bracket.
func guessFormat(text []byte) format {
	text = bytes.TrimSpace(text)
	firstLine, _, _ := bytes.Cut(text, []byte("\n"))
	elements, isArray := bytes.CutPrefix(text, []byte("["))
	elements = bytes.TrimSpace(elements)
	switch start := string(bytes.TrimSpace(firstLine[:min(len(firstLine), 80)])); {
	case start == "[", start == "{", isArray && (bytes.HasPrefix(elements, []byte("{")) || string(elements) == "]"),
		strings.HasPrefix(start, "{") && jsontext.Value(text).IsValid(lenientJSON...):
		return jsonValues
	}
	return textLines
}

// keying says where the keys of records come from. The zero value gives no keys.
type keying struct {
	constant []byte
	field    string
}

func parseQuery(raw string) (k keying, _ error) {
	query, err := url.ParseQuery(raw)
	if err != nil {
		return k, invalid("the query string is malformed: %v", err)
	}
	for name, values := range query {
		switch {
		case name != "key" && name != "key_field":
			return k, invalid("query parameter %.40q: want key or key_field", name)
		case query.Has("key") && query.Has("key_field") || len(values) > 1:
			return k, invalid("give only one key or key_field")
		case name == "key":
			k.constant = append([]byte{}, values[0]...)
		case values[0] == "" || len(values[0]) > maxKeyFieldBytes:
			return k, invalid(
				"key_field %.40q: want the name of a JSON field, of at most %d bytes",
				values[0],
				maxKeyFieldBytes,
			)
		default:
			k.field = values[0]
		}
	}
	return k, nil
}

func (k keying) makeRecord(value []byte) (r batch.Record, err error) {
	r = batch.Record{Key: k.constant, Value: value}
	if k.field != "" && len(value) <= storage.MaxRecordBytes { // a longer one is refused anyway
		r.Key, err = textinput.KeyField(value, k.field)
	}
	return r, err
}

func (s *service) serveRecords(w http.ResponseWriter, r *http.Request, read func() ([]byte, error)) error {
	keys, err := parseQuery(r.URL.RawQuery)
	if err != nil {
		return err
	}
	form, err := parseFormat(mediaType(r))
	if err != nil {
		return err
	}
	body, err := read()
	if err == nil {
		err = reserve(r.Context(), admission.From(r.Context()), textinput.NormalizeMemory(body))
	}
	if err != nil {
		return err
	}
	text, line, err := textinput.Normalize(body)
	if err != nil {
		return wrapLineError(line, err)
	}
	if form == unspecified && keys.field != "" {
		form = jsonValues
	} else if form == unspecified {
		form = guessFormat(text)
	}
	stored, err := s.store(r.Context(), r.PathValue("topic"), func(emit func(batch.Record) error) error {
		each := func(value []byte) error {
			record, err := keys.makeRecord(value)
			if err != nil {
				return err
			}
			return emit(record)
		}
		if form == jsonValues {
			return splitJSON(text, each)
		}
		return splitLines(text, form == jsonLines, each)
	})
	if err != nil {
		return err
	}
	w.Header().Set("Content-Type", "application/json")
	_, _ = fmt.Fprintf(w, "{\"stored\":%d}\n", stored) // the sender retries without a response
	return nil
}

// splitLines calls each for every line that is not blank.
func splitLines(text []byte, requireJSON bool, each func([]byte) error) error {
	n := 0
	for line := range bytes.Lines(text) {
		if n++; len(bytes.TrimSpace(line)) == 0 {
			continue
		}
		if requireJSON && !jsontext.Value(line).IsValid(lenientJSON...) {
			return wrapLineError(n, errors.New("it is not one JSON value: "+
				"send text as text/plain, and JSON that spans lines as application/json"))
		}
		if err := each(bytes.TrimSuffix(line, []byte("\n"))); err != nil {
			return wrapLineError(n, err)
		}
	}
	return nil
}

// splitJSON calls each for every top-level value, or for its elements if it is an array.
func splitJSON(text []byte, each func([]byte) error) error {
	lineAt := func(offset int) int { return 1 + bytes.Count(text[:min(offset, len(text))], []byte("\n")) }
	dec := jsontext.NewDecoder(bytes.NewBuffer(text), lenientJSON...)
	for {
		var value jsontext.Value
		var err error
		before := int(dec.InputOffset())
		if kind := dec.PeekKind(); kind == jsontext.KindEndArray ||
			kind == jsontext.KindBeginArray && dec.StackDepth() == 0 {
			_, err = dec.ReadToken()
		} else {
			value, err = dec.ReadValue()
		}
		start := len(text) - len(bytes.TrimLeft(text[before:], " \t\r\n,"))
		switch syntax, isSyntax := errors.AsType[*jsontext.SyntacticError](err); {
		case err == io.EOF:
			return nil
		case errors.Is(err, io.ErrUnexpectedEOF):
			return wrapLineError(lineAt(min(start, len(bytes.TrimRight(text, "\n")))),
				errors.New("the body ends within a JSON value"))
		case isSyntax: // its own text has field names, which are record data
			return wrapLineError(lineAt(start), fmt.Errorf("invalid JSON: %w (on line %d); send text as text/plain",
				syntax.Err, lineAt(int(syntax.ByteOffset))))
		case err == nil && value != nil:
			err = each(dropBlankLines(text[start : start+len(value)]))
		}
		if err != nil {
			return wrapLineError(lineAt(start), err)
		}
	}
}

// dropBlankLines removes blank lines from a JSON value that spans lines.
func dropBlankLines(value []byte) []byte {
	if bytes.IndexByte(value, '\n') < 0 {
		return value
	}
	out := make([]byte, 0, len(value))
	for line := range bytes.Lines(value) {
		if len(bytes.TrimSpace(line)) > 0 {
			out = append(out, line...)
		}
	}
	return out
}

// wrapLineError attributes invalid input to a line. Errors of the produce service pass unchanged.
func wrapLineError(line int, err error) error {
	if errors.As(err, new(*rpc.Error)) {
		return err
	}
	reason := v1.Reason_INVALID_RECORD
	if errors.Is(err, storage.ErrTooLarge) {
		reason = v1.Reason_LIMIT_EXCEEDED
	}
	return &rpc.Error{
		Reason: reason, Text: fmt.Sprintf("line %d", line), Cause: err,
		Metadata: map[string]string{"line": strconv.Itoa(line)},
	}
}
