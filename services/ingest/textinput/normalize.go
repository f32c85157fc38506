package textinput

import (
	"bytes"
	"unicode/utf8"
)

// Normalize returns a file's text as UTF-8 with LF line endings and without byte order marks, as
// Lines reads it. It overwrites text. After an error, line is where it is.
func Normalize(text []byte) (_ []byte, line int, err error) {
	d := Decoded{Text: text}
	if from := findMark(text); from != nil {
		d, err = convert(text, from, errDamaged, func(int) error { return nil })
	}
	if err == nil {
		text, err = d.Normalize(nil)
	}
	if err != nil {
		return nil, 1, err
	}
	for next := range bytes.Lines(text) {
		line++
		if err := d.Check(next); err != nil {
			return nil, line, err
		}
	}
	return text, 0, nil
}

// Normalize returns Text with LF line endings and without byte order marks. Lines keep their
// numbers. It overwrites Text. Only the first line can cause an error.
//
// If skip is not nil, it tolerates a first line that looks like the start of a binary file if all
// other lines are text. It then calls skip, and leaves that line empty.
func (d Decoded) Normalize(skip func(err error)) ([]byte, error) {
	first, rest, _ := bytes.Cut(d.Text, []byte("\n"))
	out, err := trimLines(d.Text)
	if err == nil || skip == nil || !isText(rest) {
		return out, err
	}
	skip(err)
	return trimLines(d.Text[len(first):])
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

func trimLines(text []byte) ([]byte, error) {
	if err := checkText(text); err != nil {
		return nil, err
	}
	switch {
	case bytes.IndexByte(text, '\r') < 0 && !bytes.Contains(text, []byte("\ufeff")):
		return text, nil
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
		ended := raw[len(raw)-1] == '\n'
		out = append(out, l.trimLine(raw)...)
		if ended {
			out = append(out, '\n')
		}
	}
	return out, nil
}
