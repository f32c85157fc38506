package records

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"math/big"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
)

// input is how lines become records.
type input struct {
	format   string // text, or json: a malachi.v1.Record a line
	keySep   string
	keyField string
	template client.Record // what all records have in common
}

// errBlank is a line that stands for no record.
var errBlank = errors.New("blank line")

// maxLineBytes is the number of bytes that a line can need for one record.
func (in *input) maxLineBytes() int {
	if in.format == "json" {
		const fields = 64 << 10 // names, braces, spaces
		return len(`\u0000`)*storage.MaxRecordBytes + fields
	}
	return storage.MaxRecordBytes + len(in.keySep)
}

// parseLine reads a line. The record shares its memory. Errors: errBlank, or a fault of the line.
func (in *input) parseLine(line []byte) (client.Record, error) {
	r := in.template
	r.Value = line
	switch {
	case in.format == "json" || in.keyField != "":
		if len(bytes.TrimSpace(line)) == 0 {
			return r, errBlank
		}
		if in.format == "json" {
			return in.parseJSONRecord(line)
		}
		key, err := jsonField(line, in.keyField)
		r.Key = key
		return r, err
	case in.keySep != "":
		key, value, ok := bytes.Cut(line, []byte(in.keySep))
		if !ok && len(bytes.TrimSpace(line)) == 0 {
			return r, errBlank
		}
		if !ok {
			return r, exit.Usage("it has no %q between key and value", in.keySep)
		}
		r.Key, r.Value = key[:len(key):len(key)], value
	}
	return r, nil
}

// parseJSONRecord reads a malachi.v1.Record, as recordJSON writes it.
func (in *input) parseJSONRecord(line []byte) (client.Record, error) {
	if !utf8.Valid(line) {
		return client.Record{}, exit.Usage("%s", notUTF8)
	}
	b, err := rpc.ParseRecord(line, storage.Time(time.Now().UnixNano()))
	if err != nil {
		return client.Record{}, exit.Usage("it is no record in JSON, as consume -o json writes it: %w", err)
	}
	r := client.Record{Key: b.Key, Value: b.Value, Headers: slices.Clone(in.template.Headers), Time: time.Unix(0, int64(b.Time))}
	for _, h := range b.Headers {
		r.Headers = append(r.Headers, client.Header{Key: string(h.Key), Value: h.Value})
	}
	return r, nil
}

// jsonField gives what stands in a JSON object under names joined by dots: a string's text, or a number or truth value as it is written. Of a whole
// number below 2^53 it gives the digits: 5.0 and 5e0 are the key 5, for programs write one number in several ways.
func jsonField(object []byte, path string) ([]byte, error) {
	if !bytes.HasPrefix(bytes.TrimSpace(object), []byte("{")) || !json.Valid(object) {
		const advice = "it is not a whole JSON object: write one a line (jq -c '.[]' does that to a list)"
		if err := json.Unmarshal(object, new(json.RawMessage)); err != nil {
			return nil, exit.Usage("%s: %w", advice, err)
		}
		return nil, exit.Usage("%s", advice)
	}
	at := findField(object, path)
	if !utf8.Valid(at) || at == nil && !utf8.Valid(object) {
		return nil, exit.Usage("%s", notUTF8)
	}
	if at == nil {
		return nil, exit.Usage("it has no field %s for the key", path)
	}
	switch at[0] {
	case '"':
		key, err := jsontext.AppendUnquote([]byte{}, at)
		if err != nil { // replacing half a character would make different keys equal
			return nil, exit.Usage("its field %s is not valid Unicode: %w", path, err)
		}
		return key, nil
	case '{', '[', 'n':
		return nil, exit.Usage("its field %s is no text, number or truth value for a key: %.40q", path, at)
	}
	const exact = 53 // bits: beyond them, programs may have rounded a number already
	if n, ok := new(big.Rat).SetString(string(at)); ok && n.IsInt() && n.Num().BitLen() <= exact {
		return n.Num().Append(nil, 10), nil
	}
	return at, nil
}

// findField returns the value at a dotted path, or nil. A dot may also be part
// of a name, as in "service.name"; a nested field takes precedence.
func findField(object []byte, path string) []byte {
	var fields map[string]json.RawMessage
	if json.Unmarshal(object, &fields) != nil {
		return nil
	}
	for i, c := range path {
		if c != '.' {
			continue
		}
		if value := findField(fields[path[:i]], path[i+1:]); value != nil {
			return value
		}
	}
	return fields[path]
}
