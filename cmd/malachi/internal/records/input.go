package records

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"io"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/ingest/textinput"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// input converts lines to records.
type input struct {
	format    string // "text", "csv", or "json" for one malachi.v1.Record per line
	raw       bool
	separator byte           // of CSV; 0 to detect it
	quote     string         // of CSV cells: "double", "none", or "" if the user has not chosen
	csv       *textinput.CSV // set by open
	keySep    string
	keyField  string
	timeField string
	template  client.Record  // key, headers and partition of all records
	schemas   *schemaEncoder // may be nil

	hasTextKey bool // the last tombstone has a key that is neither given as bytes nor resolved
}

// errBlank marks a line that is ignored.
var errBlank = errors.New("blank line")

// lineReader returns lines, or CSV rows as JSON objects.
type lineReader interface {
	Next() ([]byte, error)
	Line() int
}

// open returns the reader of the lines for parseLine.
func (in *input) open(r io.Reader) lineReader {
	in.schemas.expectKeyField(in.keyField)
	if in.format == "csv" {
		in.csv = textinput.NewCSV(r, in.separator, in.keyField)
		in.csv.Quoted, in.csv.Unquoted = in.quote == "double", in.quote == "none"
		in.csv.TimeColumn = in.timeField
		in.schemas.expectRows()
		return in.csv
	}
	return textinput.NewLines(r, in.maxLineBytes(), in.raw)
}

// maxLineBytes returns the longest line that can encode a valid record.
func (in *input) maxLineBytes() int {
	if in.format == "json" {
		const fields = 64 * storage.MaxLargeHeaders // names, braces, spaces
		return len(`\u0000`)*storage.MaxLargeRecordBytes + fields
	}
	return storage.MaxLargeRecordBytes + len(in.keySep)
}

// parseLine converts a line to a record that shares its memory. It returns errBlank for a line to
// ignore.
func (in *input) parseLine(line []byte) (client.Record, error) {
	r, err := in.parseContent(line)
	switch {
	case in.timeField == "" || err != nil:
	case in.format == "csv":
		r.Time, err = in.csv.Time()
	case len(bytes.TrimSpace(line)) == 0:
		err = errBlank
	default:
		r.Time, err = textinput.TimeField(r.Value, in.timeField)
	}
	if err == nil {
		err = in.schemas.encode(&r, line)
	}
	return r, err
}

// parseContent is parseLine without --time-field.
func (in *input) parseContent(line []byte) (client.Record, error) {
	r := in.template
	r.Value = line
	switch {
	case in.format == "csv":
		if in.keyField != "" {
			r.Key = in.csv.Key()
		}
	case in.format == "json" || in.keyField != "":
		if len(bytes.TrimSpace(line)) == 0 {
			return r, errBlank
		}
		if in.format == "json" {
			return in.parseJSONRecord(line)
		}
		key, err := textinput.KeyField(line, in.keyField)
		r.Key = key
		return r, err
	case in.keySep != "":
		key, value, ok := bytes.Cut(line, []byte(in.keySep))
		if !ok && len(bytes.TrimSpace(line)) == 0 {
			return r, errBlank
		}
		if !ok {
			return r, exit.Usage("no key separator %q: check --key-sep", in.keySep)
		}
		r.Key, r.Value = key[:len(key):len(key)], value
	}
	return r, nil
}

// hasKeyInBase64 examines the line, because rpc.ParseRecord also returns a key in JSON as bytes.
func hasKeyInBase64(line []byte) bool {
	var record struct{ Key struct{ Data *string } }
	return json.Unmarshal(line, &record) == nil && record.Key.Data != nil
}

// parseJSONRecord parses a malachi.v1.Record, as recordJSON writes it.
func (in *input) parseJSONRecord(line []byte) (client.Record, error) {
	if !utf8.Valid(line) {
		return client.Record{}, exit.Usage("%s", textinput.NotUTF8)
	}
	in.schemas.noteSources(nil, nil)
	var b batch.Record
	m, err := rpc.ParseRecord(line)
	if err != nil {
		if plain, refusal := in.schemas.removeDecoded(line); refusal != nil {
			return client.Record{}, refusal
		} else if plain != nil {
			m, err = rpc.ParseRecord(plain)
		}
	}
	if errors.Is(err, rpc.ErrNullValue) {
		return client.Record{}, exit.AsUsage(err)
	}
	if err == nil {
		b, err = rpc.RecordFrom(m, storage.Time(time.Now().UnixNano()))
	}
	if err != nil {
		return client.Record{}, exit.Usage("it is not a JSON record in the format of consume -o json: %w", err)
	}
	in.hasTextKey = b.Tombstone && b.Key != nil && !hasKeyInBase64(line)
	r := client.Record{
		Key: b.Key, Value: b.Value, Headers: slices.Clone(in.template.Headers), Time: time.Unix(0, int64(b.Time)),
		Tombstone: b.Tombstone, ToPartition: cmp.Or(m.ToPartition, in.template.ToPartition),
	}
	for _, h := range b.Headers {
		header := client.Header{Key: string(h.Key), Value: append([]byte{}, h.Value...)}
		if h.Null && len(h.Value) > 0 {
			return client.Record{}, exit.Usage("a null header cannot have a value")
		} else if h.Null {
			header.Value, r.NullHeaders = nil, true
		}
		r.Headers = append(r.Headers, header)
	}
	return r, nil
}
