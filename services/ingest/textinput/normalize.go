package textinput

import (
	"bytes"
	"errors"
	"io"
	"unicode/utf8"
)

func isUTF16(text []byte) bool {
	return bytes.HasPrefix(text, []byte("\xff\xfe")) || bytes.HasPrefix(text, []byte("\xfe\xff"))
}

// NormalizeMemory returns about how many bytes Normalize allocates for text.
func NormalizeMemory(text []byte) int {
	if isUTF16(text) {
		return len(text) / 2 * 3
	}
	return 0
}

// Normalize returns text as UTF-8 with LF line endings and without byte order marks, as Lines reads
// it. Lines keep their numbers. It overwrites text. After an error, line is where it is.
func Normalize(text []byte) (_ []byte, line int, err error) {
	if isUTF16(text) {
		return convertUTF16(text, nil)
	}
	return trimLines(text)
}

// NormalizeSkipping is like Normalize, but tolerates a first line that looks like the start of a
// binary file if all other lines are text. It then calls skip, and leaves that line empty. Damaged
// UTF-16 is left to Check, because a record can span lines.
func (d *Decoded) NormalizeSkipping(skip func(err error)) (_ []byte, line int, err error) {
	text := d.Text
	first, rest, found := bytes.Cut(text, []byte("\n"))
	// Newlines without zero bytes mean that only the first line looks like UTF-16.
	if isUTF16(text) && (!found || bytes.Contains(text, []byte("\n\x00")) || bytes.Contains(text, []byte("\x00\n"))) {
		return convertUTF16(text, func(err error) { d.failure = err })
	}
	out, line, err := trimLines(text)
	if err == nil || !isText(rest) {
		return out, line, err
	}
	skip(err)
	return trimLines(text[len(first):])
}

// isText reports whether b is lines of UTF-8 text, and too long to be so by chance.
func isText(b []byte) bool {
	const minBytes = 16
	for line := range bytes.SplitSeq(b, []byte("\n")) {
		if isBinary(line) || !utf8.Valid(line) {
			return false
		}
	}
	return len(b) >= minBytes
}

// trimLines is Normalize for text that is not UTF-16. Only the first line can cause an error.
func trimLines(text []byte) (_ []byte, line int, err error) {
	if err := checkNotBinary(text); err != nil {
		return nil, 1, err
	}
	switch {
	case bytes.IndexByte(text, '\r') < 0 && bytes.IndexByte(text, 0) < 0 && !bytes.Contains(text, []byte("\ufeff")):
		return text, 0, nil
	case bytes.IndexByte(text, '\n') < 0 && hasCRLines(text):
		for i, b := range text {
			if b == '\r' {
				text[i] = '\n'
			}
		}
	}
	var l Lines
	out := text[:0] // never overtakes the line being read, because lines only shrink
	for raw := range bytes.Lines(text) {
		ended, trimmed := raw[len(raw)-1] == '\n', l.trimLine(raw)
		if l.n++; l.n == 1 {
			if err := l.checkEncoding(trimmed); err != nil {
				return nil, 1, err
			}
		}
		out = append(out, trimmed...)
		if ended {
			out = append(out, '\n')
		}
	}
	return out, 0, nil
}

// convertUTF16 keeps damaged lines if onDamage is not nil.
func convertUTF16(text []byte, onDamage func(error)) (_ []byte, line int, err error) {
	out := make([]byte, 0, len(text)/2+1)
	for l := NewLines(bytes.NewReader(text), 2*len(text), false); ; {
		next, err := l.Next()
		switch {
		case errors.Is(err, io.EOF):
			return out, 0, nil
		case err != nil && next != nil && onDamage != nil:
			onDamage(err)
		case err != nil:
			return nil, l.Line(), err
		}
		out = append(append(out, next...), '\n')
	}
}
