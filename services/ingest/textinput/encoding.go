package textinput

import (
	"bytes"
	"regexp"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/encoding/unicode/utf32"
	"golang.org/x/text/transform"
)

// NotUTF8 describes a line of text in a legacy encoding.
const NotUTF8 = "it is not UTF-8: convert the file, such as with iconv -f WINDOWS-1252 -t UTF-8"

// EncodingError means that no line of the input can be read as text.
type EncodingError struct{ error }

// Unwrap returns the cause.
func (e EncodingError) Unwrap() error { return e.error }

const maxMarkBytes = 4

var errDamaged = invalid("it is not valid in the encoding of the byte order mark: the file is truncated or corrupt")

// findMark returns the encoding of text that starts with the byte order mark of UTF-16 or UTF-32,
// or nil. The mark becomes that of UTF-8, which is removed from each line.
func findMark(text []byte) encoding.Encoding {
	switch {
	case bytes.HasPrefix(text, []byte("\xff\xfe\x00\x00")):
		return utf32.UTF32(utf32.LittleEndian, utf32.IgnoreBOM)
	case bytes.HasPrefix(text, []byte("\x00\x00\xfe\xff")):
		return utf32.UTF32(utf32.BigEndian, utf32.IgnoreBOM)
	case bytes.HasPrefix(text, []byte("\xff\xfe")):
		return unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM)
	case bytes.HasPrefix(text, []byte("\xfe\xff")):
		return unicode.UTF16(unicode.BigEndian, unicode.IgnoreBOM)
	}
	return nil
}

// strictDecoder converts text to UTF-8, but turns an invalid sequence into invalid UTF-8. The
// library turns it into U+FFFD, which could also be content.
type strictDecoder struct {
	transform.Transformer
	replacement []byte // U+FFFD in the source's encoding, or nil if that lacks it
}

func newStrictDecoder(from encoding.Encoding) strictDecoder {
	replacement, _ := from.NewEncoder().Bytes([]byte("\ufffd"))
	return strictDecoder{from.NewDecoder(), replacement}
}

// Transform implements transform.Transformer.
func (d strictDecoder) Transform(dst, src []byte, atEOF bool) (written, read int, err error) {
	written, read, err = d.Transformer.Transform(dst, src, atEOF)
	out, content := dst[:written], 0
	if len(d.replacement) > 0 {
		content = bytes.Count(src[:read], d.replacement)
	}
	if bytes.Count(out, []byte("\ufffd")) > content {
		copy(out, bytes.ReplaceAll(out, []byte("\ufffd"), []byte("\xff\xff\xff")))
	}
	return written, read, err
}

// wideASCII matches an ASCII character with the NUL bytes that UTF-16 or UTF-32 adds to it.
var wideASCII = regexp.MustCompile(`[\t\r -~]\x00(?:\x00\x00)?`)

// checkNotWide refuses input that starts like UTF-16 or UTF-32 without a byte order mark. Nothing
// says how to convert it, and a split at each LF byte would garble it. Other text with NUL bytes
// passes.
func checkNotWide(head []byte) error {
	const sampleBytes, minCharacters, minTextBytes = 1024, 2, 8
	head = head[:min(len(head), sampleBytes)]
	if bytes.IndexByte(head, 0) < 0 {
		return nil
	}
	// Most of a first line in a Latin script consists of such characters.
	line, _, _ := bytes.Cut(head, []byte("\n"))
	matches, covered := wideASCII.FindAllIndex(line, -1), 0
	for _, m := range matches {
		covered += m[1] - m[0]
	}
	if len(matches) >= minCharacters && 3*covered > 2*len(line) {
		return refuseWide(matches[0][0], matches[0][1]-matches[0][0])
	}
	if len(line) >= minTextBytes && isUTF8Text(line) { // a shorter one can end at a part of a character
		return nil
	}
	// A first line in another script is not UTF-8 text, and has a newline of two bytes.
	for at := 0; at+2 <= len(head); at += 2 {
		switch string(head[at : at+2]) {
		case "\x00\x00":
			return nil
		case "\n\x00", "\x00\n":
			if !isUTF8Text(head[:at]) {
				return refuseWide(bytes.IndexByte(head[at:], '\n'), 2)
			}
			return nil
		}
	}
	return nil
}

// isUTF8Text reports whether b is UTF-8 without binary control characters other than NUL.
func isUTF8Text(b []byte) bool {
	return utf8.Valid(b) && !isBinary([]byte(strings.NewReplacer("\x00", "", "\n", "").Replace(string(b))))
}

// refuseWide names an encoding by the width of a character and the position of its low byte.
func refuseWide(lowByte, width int) error {
	name := "UTF-16"
	if width == 4 {
		name = "UTF-32"
	}
	if lowByte%width == 0 {
		name += "LE"
	} else {
		name += "BE"
	}
	return EncodingError{invalid("it looks like %s without a byte order mark: "+
		"convert the file, such as with iconv -f %s -t UTF-8", name, name)}
}
