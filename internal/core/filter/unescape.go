package filter

import (
	"bytes"
	"encoding/hex"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// containsUnescaped reports whether value has escape sequences, and contains text once they are
// decoded. The value need not be valid JSON, because log lines often only include some.
func containsUnescaped(value, text []byte) bool {
	next := bytes.IndexByte(value, '\\')
	if next < 0 {
		return false
	}
	plain := make([]byte, 0, 1024) // on the stack
	for ; next >= 0; next = bytes.IndexByte(value, '\\') {
		r, size := decodeEscape(value[next:])
		plain = utf8.AppendRune(append(plain, value[:next]...), r)
		value = value[next+size:]
	}
	return bytes.Contains(append(plain, value...), text)
}

// decodeEscape decodes the sequence at the start of b. An invalid one stands for its backslash.
func decodeEscape(b []byte) (r rune, size int) {
	if len(b) > 1 {
		if i := strings.IndexByte(`"\/bfnrt`, b[1]); i >= 0 {
			return rune("\"\\/\b\f\n\r\t"[i]), 2
		}
	}
	r, ok := decodeCodeUnit(b)
	if !ok {
		return '\\', 1
	}
	if utf16.IsSurrogate(r) {
		low, _ := decodeCodeUnit(b[codeUnitBytes:])
		if r = utf16.DecodeRune(r, low); r != utf8.RuneError {
			return r, 2 * codeUnitBytes
		}
	}
	return r, codeUnitBytes
}

// codeUnitBytes is the length of a backslash, a u and four hex digits.
const codeUnitBytes = 6

func decodeCodeUnit(b []byte) (rune, bool) {
	if len(b) < codeUnitBytes || b[0] != '\\' || b[1] != 'u' {
		return 0, false
	}
	var unit [2]byte
	if _, err := hex.Decode(unit[:], b[2:codeUnitBytes]); err != nil {
		return 0, false
	}
	return rune(unit[0])<<8 | rune(unit[1]), true
}
