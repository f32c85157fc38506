package textinput

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"math"
	"math/big"
	"strconv"
	"strings"
	"unicode/utf8"
)

// KeyField returns the string, number or boolean at a dotted path, for use as a key. Integers
// below 2^53 are normalized, so that 5, 5.0 and 5e0 are the same key.
func KeyField(object []byte, path string) ([]byte, error) {
	if !bytes.HasPrefix(bytes.TrimSpace(object), []byte("{")) || !json.Valid(object) {
		const advice = "it is not a complete JSON object: write one per line (jq -c '.[]' converts an array)"
		if err := json.Unmarshal(object, new(json.RawMessage)); err != nil {
			return nil, invalid("%s: %w", advice, err)
		}
		return nil, invalid("%s", advice)
	}
	at := findField(object, path)
	if !utf8.Valid(at) || at == nil && !utf8.Valid(object) {
		return nil, invalid("%s", NotUTF8)
	}
	if at == nil {
		return nil, invalid("it has no field %s for the key", path)
	}
	switch at[0] {
	case '"':
		key, err := jsontext.AppendUnquote([]byte{}, at)
		if err != nil { // replacing half a character would make different keys equal
			return nil, invalid("its field %s is not valid Unicode: %w", path, err)
		}
		return key, nil
	case '{', '[', 'n':
		return nil, invalid("its key field %s is not a string, number or boolean", path)
	}
	return normalizeInteger(at), nil
}

// normalizeInteger returns the plain digits of a JSON number that is an integer below 2^53, and
// any other text unchanged. Programs may have rounded larger numbers already.
func normalizeInteger(text []byte) []byte {
	const exactBits, maxLength = 53, 1000
	f, err := strconv.ParseFloat(string(text), 64)
	switch { // exact arithmetic is slow for a long number or a large exponent
	case err != nil || len(text) > maxLength || math.Abs(f) > 1<<exactBits:
		return text
	case f == 0:
		if mantissa, _, _ := strings.Cut(strings.ToLower(string(text)), "e"); strings.Trim(mantissa, "-0.") != "" {
			return text
		}
	}
	if n, ok := new(big.Rat).SetString(string(text)); ok && n.IsInt() && n.Num().BitLen() <= exactBits {
		return n.Num().Append(nil, 10)
	}
	return text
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
