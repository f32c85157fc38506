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

// input converts lines to records.
type input struct {
	format   string // "text", or "json" for one malachi.v1.Record per line
	keySep   string
	keyField string
	template client.Record // key and headers of all records
}

// errBlank marks a line that is ignored.
var errBlank = errors.New("blank line")

// maxLineBytes returns the longest line that can encode a valid record.
func (in *input) maxLineBytes() int {
	if in.format == "json" {
		const fields = 64 << 10 // names, braces, spaces
		return len(`\u0000`)*storage.MaxRecordBytes + fields
	}
	return storage.MaxRecordBytes + len(in.keySep)
}

// parseLine converts a line to a record that shares its memory. It returns errBlank for a line to
// ignore.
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
			return r, exit.Usage("no key separator %q: check --key-sep", in.keySep)
		}
		r.Key, r.Value = key[:len(key):len(key)], value
	}
	return r, nil
}

// parseJSONRecord parses a malachi.v1.Record, as recordJSON writes it.
func (in *input) parseJSONRecord(line []byte) (client.Record, error) {
	if !utf8.Valid(line) {
		return client.Record{}, exit.Usage("%s", notUTF8)
	}
	b, err := rpc.ParseRecord(line, storage.Time(time.Now().UnixNano()))
	if err != nil {
		return client.Record{}, exit.Usage("it is not a JSON record in the format of consume -o json: %w", err)
	}
	r := client.Record{
		Key: b.Key, Value: b.Value, Headers: slices.Clone(in.template.Headers), Time: time.Unix(0, int64(b.Time)),
	}
	for _, h := range b.Headers {
		r.Headers = append(r.Headers, client.Header{Key: string(h.Key), Value: h.Value})
	}
	return r, nil
}

// jsonField returns the string, number or boolean at a dotted path, for use as a key. Integers
// below 2^53 are normalized, so that 5, 5.0 and 5e0 are the same key.
func jsonField(object []byte, path string) ([]byte, error) {
	if !bytes.HasPrefix(bytes.TrimSpace(object), []byte("{")) || !json.Valid(object) {
		const advice = "it is not a complete JSON object: write one per line (jq -c '.[]' converts an array)"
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
		return nil, exit.Usage("its key field %s is not a string, number or boolean: %.40q", path, at)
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
