package textinput

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"io"
	"math"
	"math/big"
	"strconv"
	"strings"
	"sync"
	"unicode/utf8"
)

// KeyField returns the string, number or boolean at a dotted path, for use as a key. Integers
// below 2^53 are normalized, so that 5, 5.0 and 5e0 are the same key.
func KeyField(object []byte, path string) ([]byte, error) {
	at, err := readField(object, path)
	if err != nil {
		return nil, err
	}
	if at == nil {
		return nil, invalid("it has no field %s for the key", path)
	}
	return makeKey(at, path)
}

// makeKey is KeyField for a value that findField has returned. The key is a copy.
func makeKey(at []byte, path string) ([]byte, error) {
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
	return normalizeInteger(bytes.Clone(at)), nil
}

// readField returns the JSON value at a dotted path, or nil if there is none.
func readField(object []byte, path string) ([]byte, error) {
	at, isObject := findField(object, path)
	if !isObject {
		const advice = "it is not a complete JSON object: write one per line (jq -c '.[]' converts an array)"
		if err := json.Unmarshal(object, new(json.RawMessage)); err != nil {
			return nil, invalid("%s: %w", advice, err)
		}
		return nil, invalid("%s", advice)
	}
	if !utf8.Valid(at) || (at == nil && !utf8.Valid(object)) {
		return nil, invalid("%s", NotUTF8)
	}
	return at, nil
}

// normalizeInteger returns the plain digits of a JSON number that is an integer below 2^53, and
// any other text unchanged. Programs may have rounded larger numbers already.
func normalizeInteger(text []byte) []byte {
	const exactBits, maxLength = 53, 1000
	if text[0] != '-' && !bytes.ContainsAny(text, ".eE") {
		return text
	}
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

// scanner is a reusable decoder that reads its input in place.
type scanner struct {
	jsontext.Decoder
	input bytes.Buffer
}

var scanners = sync.Pool{New: func() any { return new(scanner) }}

// findField returns the value at a dotted path, or nil, and whether object is one valid JSON
// object. A dot may also be part of a name, as in "service.name"; a nested field takes precedence.
// Of repeated names, the last counts.
func findField(object []byte, path string) (_ []byte, isObject bool) {
	s := scanners.Get().(*scanner)
	defer scanners.Put(s)
	s.input = *bytes.NewBuffer(object)
	s.Reset(&s.input, lenientJSON...)
	if open, err := s.ReadToken(); err != nil || open.Kind() != jsontext.KindBeginObject {
		return nil, false
	}
	// candidates[n] is the value of the field whose name is the path up to its nth dot, or its end.
	candidates := append(make([][]byte, 0, 8), make([][]byte, strings.Count(path, ".")+1)...)
	for s.PeekKind() != jsontext.KindEndObject {
		quoted, err := s.ReadValue()
		if err != nil {
			return nil, false
		}
		name := []byte(quoted[1 : len(quoted)-1])
		if bytes.IndexByte(name, '\\') >= 0 {
			name, _ = jsontext.AppendUnquote(nil, quoted) // invalid Unicode is replaced
		}
		n := len(name)
		matches := n <= len(path) && path[:n] == string(name) && (n == len(path) || path[n] == '.')
		value, err := s.ReadValue()
		if err != nil {
			return nil, false
		}
		if end := int(s.InputOffset()); matches {
			candidates[strings.Count(path[:n], ".")] = object[end-len(value) : end : end]
		}
	}
	if _, err := s.ReadToken(); err != nil {
		return nil, false
	}
	if _, err := s.ReadToken(); err != io.EOF {
		return nil, false
	}
	for _, candidate := range candidates[:len(candidates)-1] {
		_, path, _ = strings.Cut(path, ".")
		if candidate != nil {
			if value, _ := findField(candidate, path); value != nil {
				return value, true
			}
		}
	}
	return candidates[len(candidates)-1], true
}
