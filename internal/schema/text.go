package schema

import (
	"encoding/binary"
	"encoding/json/jsontext"
)

// AppendString appends text as a JSON string, and reports whether it is UTF-8. Strings are most of
// a typical record, so it passes over plain ASCII eight bytes at a time.
func AppendString(dst, text []byte) (_ []byte, isValid bool) {
	isPlain := len(text) >= 8 && isPlainASCII(text[len(text)-8:])
	for rest := text; isPlain && len(rest) > 8; rest = rest[8:] {
		isPlain = isPlainASCII(rest)
	}
	if isPlain {
		return append(append(append(dst, '"'), text...), '"'), true
	}
	dst, err := jsontext.AppendQuote(dst, text)
	return dst, err == nil
}

// isPlainASCII reports whether the first eight bytes are ASCII, and need no escape. Subtracting n
// from each byte of ASCII sets a high bit only if some byte is less than n.
func isPlainASCII(text []byte) bool {
	const each = 0x0101010101010101
	w := binary.LittleEndian.Uint64(text)
	return (w|(w-each*' ')|((w^each*'"')-each)|((w^each*'\\')-each))&(each*0x80) == 0
}
