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
	out := normalize(text, isUTF16(text), func(n int, cause error) bool {
		line, err = n, cause
		return false
	})
	return out, line, err
}

// NormalizeSkipping is like Normalize, but calls skip for each line that it cannot read, and leaves
// that line empty. If the first line shows that the input is not text, that line is skipped, and so
// is every other that is not UTF-8 text. One damaged line thus does not affect the lines after it.
func NormalizeSkipping(text []byte, skip func(line int, err error)) []byte {
	// Newlines without zero bytes mean that only the first line looks like UTF-16.
	wide := isUTF16(text) && (!bytes.Contains(text, []byte("\n")) ||
		bytes.Contains(text, []byte("\n\x00")) || bytes.Contains(text, []byte("\x00\n")))
	return normalize(text, wide, func(line int, err error) bool {
		skip(line, err)
		return true
	})
}

// normalize returns nil as soon as skip returns false.
func normalize(text []byte, wide bool, skip func(line int, err error) bool) []byte {
	if wide {
		return convertUTF16(text, skip)
	}
	notText := checkNotBinary(text)
	switch {
	case notText == nil && bytes.IndexByte(text, '\r') < 0 && bytes.IndexByte(text, 0) < 0 &&
		!bytes.Contains(text, []byte("\ufeff")):
		return text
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
		if l.n++; l.n == 1 && notText == nil {
			notText = l.checkEncoding(trimmed)
		}
		if notText != nil && (l.n == 1 || isBinary(trimmed) || !utf8.Valid(trimmed)) {
			if trimmed = nil; !skip(l.n, notText) {
				return nil
			}
		}
		if out = append(out, trimmed...); ended {
			out = append(out, '\n')
		}
	}
	return out
}

func convertUTF16(text []byte, skip func(line int, err error) bool) []byte {
	out := make([]byte, 0, len(text)/2+1)
	var notText error
	for l := NewLines(bytes.NewReader(text), 2*len(text), false); ; {
		next, err := l.Next()
		switch {
		case errors.Is(err, io.EOF):
			return out
		case errors.As(err, new(EncodingError)):
			notText = err
		case notText != nil && isBinary(next):
			next, err = nil, notText
		}
		if err != nil && !skip(l.Line(), err) {
			return nil
		}
		out = append(append(out, next...), '\n')
	}
}
