package ingest

import (
	"bytes"
	"cmp"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"mime"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/ingest/textinput"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// maxFieldBytes bounds key_field and time_field, because their length adds to the work per record.
const maxFieldBytes = 256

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

// decodeCharset converts a body to UTF-8, by its byte order mark or the charset of its
// Content-Type.
func decodeCharset(r *http.Request, body []byte) (textinput.Decoded, error) {
	_, params, _ := mime.ParseMediaType(r.Header.Get("Content-Type")) // malformed parameters declare nothing
	return textinput.Decode(body, params["charset"], func(size int) error {
		if size > storage.LimitBody.Max {
			return storage.LimitBody.Exceeded(size)
		}
		return reserve(r.Context(), admission.From(r.Context()), size)
	})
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
		textinput.CheckNotDocument(text) != nil,
		strings.HasPrefix(start, "{") && jsontext.Value(text).IsValid(lenientJSON...):
		return jsonValues
	}
	return textLines
}

// options are the query parameters of a request.
type options struct {
	key                 []byte
	keyField, timeField string
	skip                bool // skip invalid lines
}

// needsJSON reports whether every record must be a JSON object.
func (k options) needsJSON() bool { return k.keyField != "" || k.timeField != "" }

func parseQuery(raw string) (k options, _ error) {
	query, err := url.ParseQuery(raw)
	if err != nil {
		return k, invalid("the query string is malformed: %v", err)
	}
	for name, values := range query {
		switch {
		case name == "on_error":
			if k.skip = values[0] == "skip"; len(values) > 1 || (!k.skip && values[0] != "stop") {
				return k, invalid("on_error %.40q: want stop or skip, once", values[0])
			}
		case name != "key" && name != "key_field" && name != "time_field":
			return k, invalid("query parameter %.40q: want key or key_field, time_field, or on_error", name)
		case name == "time_field" && len(values) > 1:
			return k, invalid("give only one time_field")
		case (query.Has("key") && query.Has("key_field")) || len(values) > 1:
			return k, invalid("give only one key or key_field")
		case name == "key":
			k.key = append([]byte{}, values[0]...)
		case values[0] == "" || len(values[0]) > maxFieldBytes:
			return k, invalid("%s %.40q: want the name of a JSON field, of at most %d bytes",
				name, values[0], maxFieldBytes)
		case name == "time_field":
			k.timeField = values[0]
		default:
			k.keyField = values[0]
		}
	}
	return k, nil
}

func (k options) makeRecord(value []byte, limit *recordLimit) (r batch.Record, err error) {
	r = batch.Record{Key: k.key, Value: value, Time: arrivalTime}
	if err := limit.check(&r); err != nil { // before an oversized value is parsed
		return r, err
	}
	if k.keyField != "" {
		if r.Key, err = textinput.KeyField(value, k.keyField); err != nil {
			return r, err
		}
	}
	if k.timeField != "" {
		t, err := textinput.TimeField(value, k.timeField)
		if err != nil {
			return r, err
		}
		r.Time = storage.Time(t.UnixNano())
	}
	return r, limit.check(&r)
}

// recordsResponse is the body of a successful response.
type recordsResponse struct {
	Stored     int    `json:"stored"`
	Skipped    int    `json:"skipped,omitempty"`
	FirstError string `json:"firstError,omitempty"`
	Warning    string `json:"warning,omitempty"`
}

// lineHandler receives the errors of single lines, and returns nil to skip the line. line is a
// function because finding the number can take long.
type lineHandler func(line func() int, err error) error

func stopAtLine(line func() int, err error) error { return wrapLineError(line(), err) }

// skipLine is a lineHandler that skips every invalid line.
func (r *rejections) skipLine(line func() int, err error) error {
	if isOfRequest(err) {
		return err
	}
	r.add(err, func() string { return storage.Text(wrapLineError(line(), err)) })
	return nil
}

// chooseFormat returns how to split text, given the format that the sender declared. The warning
// says why lines of text may be fragments of JSON. That is an error unless lines are skipped, as
// by a shipper, whose batch may start with anything. A JSON document with a syntax error is an
// error even then, because its records cannot be separated or counted.
func (k options) chooseFormat(declared format, text []byte) (_ format, warning, err error) {
	form := declared
	if form == unspecified && k.needsJSON() {
		form = jsonValues
	} else if form == unspecified {
		form = guessFormat(text)
	}
	discard := func([]byte) error { return nil }
	switch {
	case form == textLines:
		if warning = textinput.CheckNotDocument(text); warning != nil && !k.skip {
			return form, nil, invalid("the body is declared as lines of text, but %s, or send it with "+
				"Content-Type: application/json", storage.Text(warning))
		}
		return form, warning, nil
	case form == jsonLines && k.skip && textinput.CheckNotDocument(text) != nil:
		return form, nil, splitLines(text, true, discard, stopAtLine)
	case form == jsonLines || !k.skip:
		return form, nil, nil
	}
	// After a syntax error, only newlines show where the next record starts.
	switch err := splitJSON(text, discard, stopAtLine); {
	case err == nil || !textinput.HasOneRecordPerLine(text):
		return form, nil, err
	case declared == unspecified && !k.needsJSON():
		return textLines, fmt.Errorf("it starts like JSON: %s", storage.Text(err)), nil
	}
	return jsonLines, nil, nil
}

func (s *service) serveRecords(w http.ResponseWriter, r *http.Request, read func() ([]byte, error)) error {
	opts, err := parseQuery(r.URL.RawQuery)
	if err != nil {
		return err
	}
	if isCloudEvent(r) {
		return s.serveCloudEvent(w, r, opts, read)
	}
	form, err := parseFormat(mediaType(r))
	if err != nil {
		return err
	}
	body, err := read()
	if err != nil {
		return err
	}
	decoded, err := decodeCharset(r, body)
	if err != nil {
		return err
	}
	var unreadable, skipped rejections
	var skipFirstLine func(error)
	onError := lineHandler(stopAtLine)
	if opts.skip {
		onError = skipped.skipLine
		skipFirstLine = func(err error) {
			_ = unreadable.skipLine(func() int { return 1 }, err) // it skips every error of a line
		}
	}
	text, err := decoded.Normalize(skipFirstLine)
	if err != nil {
		return wrapLineError(1, err)
	}
	form, warning, err := opts.chooseFormat(form, text)
	if err != nil {
		return err
	}
	var res recordsResponse
	res.Stored, err = s.storeEncoded(r, opts.keyField, func(emit func(batch.Record) error, limit *recordLimit) error {
		skipped = unreadable // the text may be read twice
		each := func(value []byte) error {
			if err := decoded.Check(value); err != nil {
				return err
			}
			record, err := opts.makeRecord(value, limit)
			if err != nil {
				return err
			}
			return emit(record)
		}
		if form == jsonValues {
			return splitJSON(text, each, onError)
		}
		return splitLines(text, form == jsonLines, each, onError)
	})
	if err != nil {
		return err
	}
	s.reporter.rejected(r.Context(), r.PathValue("topic"), skipped)
	res.Skipped, res.FirstError = skipped.count(), skipped.first
	if warning != nil {
		res.Warning = "the body was stored line by line, but " + warning.Error()
	}
	res.write(w, r)
	return nil
}

func (res recordsResponse) write(w http.ResponseWriter, r *http.Request) {
	if awaitsReplyEvent(r) {
		return
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(res) // the sender retries without a response
}

// storeEncoded is store for the topic in a request's path. It gives each record the topic's
// schemas, and then applies the rules for tokens, so that one refused record stores nothing.
func (s *service) storeEncoded(
	r *http.Request, keyField string, records func(emit func(batch.Record) error, limit *recordLimit) error,
) (int, error) {
	ctx, topic := r.Context(), r.PathValue("topic")
	encode, err := s.appender.NewEncoder(ctx, topic, keyField)
	if err != nil {
		return 0, wrapProduceError(err, false)
	}
	limit, err := s.findLimit(ctx, topic)
	if err != nil {
		return 0, err
	}
	author := produce.FindAuthor(ctx, admission.From(ctx))
	return s.store(ctx, topic, func(emit func(batch.Record) error) error {
		return records(encodeBefore(signBefore(emit, author, limit), encode, limit), limit)
	})
}

// signBefore makes emit sign each record first, unless author is nil.
func signBefore(emit func(batch.Record) error, author *produce.Author, limit *recordLimit) func(batch.Record) error {
	if author == nil {
		return emit
	}
	return func(r batch.Record) error {
		if err := cmp.Or(author.Sign(&r), limit.check(&r)); err != nil {
			return err
		}
		return emit(r)
	}
}

// encodeBefore makes emit encode each record first, unless encode is nil. It bounds how much the
// defaults of a schema add to a request.
func encodeBefore(
	emit func(batch.Record) error, encode func(*batch.Record) error, limit *recordLimit,
) func(batch.Record) error {
	if encode == nil {
		return emit
	}
	added := 0
	return func(r batch.Record) error {
		before := r.Bytes()
		if err := encode(&r); err != nil {
			return err
		}
		if added += r.Bytes() - before; added > storage.LimitBody.Max {
			return rpc.Fail(v1.Reason_LIMIT_EXCEEDED, nil,
				"the schema adds more than %d MiB to the records: send fewer at a time", storage.LimitBody.Max>>20)
		}
		if err := limit.check(&r); err != nil {
			return err
		}
		return emit(r)
	}
}

var errNotJSONLine = errors.New("it is not one JSON value: " +
	"send text as text/plain, and JSON that spans lines as application/json")

// splitLines calls each for every line that is not blank.
func splitLines(text []byte, requireJSON bool, each func([]byte) error, onError lineHandler) error {
	n, isJSON := 0, true
	number := func() int { return n }
	for line := range bytes.Lines(text) {
		n++
		if len(bytes.TrimSpace(line)) == 0 {
			continue
		}
		if requireJSON { // an indented value after an invalid line is part of a larger value
			isJSON = (isJSON || !textinput.IsIndented(line)) && jsontext.Value(line).IsValid(lenientJSON...)
		}
		err := errNotJSONLine
		if isJSON {
			err = each(bytes.TrimSuffix(line, []byte("\n")))
		}
		if err != nil {
			err = onError(number, err)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// splitJSON calls each for every top-level value, or for its elements if it is an array. A syntax
// error always ends it.
func splitJSON(text []byte, each func([]byte) error, onError lineHandler) error {
	lineAt := func(offset int) int { return 1 + bytes.Count(text[:min(offset, len(text))], []byte("\n")) }
	dec := jsontext.NewDecoder(bytes.NewBuffer(text), lenientJSON...)
	for {
		var value jsontext.Value
		var err error
		before := int(dec.InputOffset())
		if kind := dec.PeekKind(); kind == jsontext.KindEndArray ||
			(kind == jsontext.KindBeginArray && dec.StackDepth() == 0) {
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
			if err = each(dropBlankLines(text[start : start+len(value)])); err != nil {
				err = onError(func() int { return lineAt(start) }, err)
			}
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

// isOfRequest reports whether an error is a denial, or comes from the produce service. No line is
// to blame for it.
func isOfRequest(err error) bool {
	return errors.As(err, new(*rpc.Error)) || errors.As(err, new(*access.Denial))
}

// wrapLineError attributes invalid input to a line.
func wrapLineError(line int, err error) error {
	return wrapRecordError(fmt.Sprintf("line %d", line), map[string]string{"line": strconv.Itoa(line)}, err)
}

// wrapRecordError attributes invalid input to a place. Errors of the whole request pass unchanged.
func wrapRecordError(place string, metadata map[string]string, err error) error {
	if isOfRequest(err) {
		return err
	}
	reason := v1.Reason_INVALID_RECORD
	if errors.Is(err, storage.ErrTooLarge) {
		reason = v1.Reason_LIMIT_EXCEEDED
	}
	return &rpc.Error{Reason: reason, Text: place, Cause: err, Metadata: metadata}
}
