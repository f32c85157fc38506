package textinput

// This file recognizes UTF-16 and UTF-32 that have no byte order mark.

import (
	"bytes"
	"cmp"
	"regexp"
	"strings"
	"unicode/utf8"
)

// wideASCII matches an ASCII character with the NUL bytes that UTF-16 or UTF-32 adds to it.
var wideASCII = regexp.MustCompile(`[\t\n\r -~]\x00(?:\x00\x00)?`)

// checkNotWide refuses input that starts like UTF-16 or UTF-32 without a byte order mark. Nothing
// says how to convert it, and a split at each LF byte would garble it. Other text with NUL bytes
// passes.
func checkNotWide(head []byte) error {
	if name := findWide(head); name != "" {
		return EncodingError{invalid("it looks like %s without a byte order mark: "+
			"convert the file, such as with iconv -f %s -t UTF-8", name, name)}
	}
	return nil
}

// findWide returns the name of the form of UTF-16 or UTF-32 that the input starts like, or "".
func findWide(head []byte) string {
	const sampleBytes, minTextBytes = 1024, 8
	sample := head[:min(len(head), sampleBytes)]
	if bytes.IndexByte(sample, 0) < 0 {
		return ""
	}
	line, _, _ := bytes.Cut(sample, []byte("\n"))
	if name := cmp.Or(findWideLatin(sample), findWideLatin(line)); name != "" {
		return name
	}
	if len(line) >= minTextBytes && isUTF8Text(line) { // a shorter one can end at a part of a character
		return ""
	}
	return findWideNewlines(sample)
}

// findWideLatin recognizes text in a Latin script, most of which consists of ASCII characters.
func findWideLatin(text []byte) string {
	const minCharacters = 2
	characters := map[string]int{}
	for _, m := range wideASCII.FindAllIndex(text, -1) {
		width := m[1] - m[0]
		name := nameWide(m[0], width)
		characters[name]++
		if n := characters[name]; n >= minCharacters && 3*n*width > 2*len(text) {
			return name
		}
	}
	return ""
}

// findWideNewlines recognizes UTF-16 in another script, which is not UTF-8 text, and has newlines
// of two bytes.
func findWideNewlines(sample []byte) string {
	name, newlines, last := "", 0, 0
	for at := 0; at+2 <= len(sample); at += 2 {
		switch unit := string(sample[at : at+2]); unit {
		case "\x00\x00":
			return ""
		case "\n\x00", "\x00\n":
			name, last = nameWide(strings.IndexByte(unit, '\n'), 2), at
			newlines++
		}
	}
	if newlines == 0 || isUTF8Text(sample[:last]) {
		return ""
	}
	// Any other LF byte ends a line in a legacy encoding, or is half of a character. Text with such
	// characters almost always has halves that are other control characters, or DEL, too.
	if bytes.Count(sample, []byte("\n")) > newlines && !hasControls(sample) && bytes.IndexByte(sample, '\x7f') < 0 {
		return ""
	}
	return name
}

// isUTF8Text reports whether b is UTF-8 without binary control characters other than NUL.
func isUTF8Text(b []byte) bool { return utf8.Valid(b) && !hasControls(b) }

// hasControls reports whether lines of text have binary control characters other than NUL.
func hasControls(b []byte) bool {
	return isBinary([]byte(strings.NewReplacer("\x00", "", "\n", "").Replace(string(b))))
}

// nameWide names an encoding by the width of a character and the position of its low byte.
func nameWide(lowByte, width int) string {
	name := "UTF-16"
	if width == 4 {
		name = "UTF-32"
	}
	if lowByte%width == 0 {
		return name + "LE"
	}
	return name + "BE"
}
