package textinput

import (
	"bytes"
	"errors"
	"io"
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
func Normalize(text []byte) (_ []byte, line int, _ error) {
	switch {
	case isUTF16(text):
		return convertUTF16(text)
	case len(text) == 0 || text[0] != 0x1f && bytes.IndexByte(text, '\r') < 0 && bytes.IndexByte(text, 0) < 0 &&
		!bytes.Contains(text, []byte("\ufeff")):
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
		if out = append(out, trimmed...); ended {
			out = append(out, '\n')
		}
	}
	return out, 0, nil
}

func convertUTF16(text []byte) (_ []byte, line int, _ error) {
	out := make([]byte, 0, len(text)/2+1)
	for l := NewLines(bytes.NewReader(text), 2*len(text), false); ; {
		next, err := l.Next()
		if errors.Is(err, io.EOF) {
			return out, 0, nil
		} else if err != nil {
			return nil, l.Line(), err
		}
		out = append(append(out, next...), '\n')
	}
}
