package textinput

import (
	"bytes"
	"encoding/json/jsontext"
	"errors"
	"io"
	"regexp"
	"strings"
)

// CheckNotDocument returns an EncodingError if the input starts with a JSON array or object that
// spans lines. Its lines would be fragments.
func CheckNotDocument(head []byte) error {
	if found, _ := startsDocument(head); !found {
		return nil
	}
	if trimStart(head)[0] == '{' {
		return EncodingError{invalid("it seems to be a JSON object that spans lines: convert the file with jq -c .")}
	}
	return EncodingError{invalid("it seems to be a JSON array that spans lines: convert the file with jq -c '.[]'")}
}

// arrayStart matches the start of a JSON array, but not a prefix such as [INFO] or [12:00].
var arrayStart = regexp.MustCompile(`^\[\s*(\{\s*"|\{.*\}\s*,|[\["]|-?[\d.]+\s*,)`)

// HasOneRecordPerLine reports whether JSON text with syntax errors can be read line by line. It
// cannot if a value spans lines, or if a line has an array or several objects.
func HasOneRecordPerLine(text []byte) bool {
	for len(text) > 0 {
		line, rest := cutLine(text)
		if line = bytes.TrimSpace(line); bytes.HasPrefix(line, []byte("[")) && arrayStart.Match(line) {
			return false
		}
		if !jsontext.Value(line).IsValid(lenientJSON...) {
			several := bytes.HasPrefix(line, []byte("{")) &&
				(bytes.Contains(line, []byte("}{")) || bytes.Contains(line, []byte("} {")))
			if found, _ := startsDocument(text); found || several {
				return false
			}
		}
		text = rest
	}
	return true
}

// startsDocument reports whether text starts with a JSON array or object that spans lines, valid or
// not. The result is certain if further lines cannot change it.
//
// A truncated line of JSON Lines also leaves a value open, and the next line may fit into that
// value. The two lines after the first therefore decide, and one that is a value by itself proves
// nothing.
func startsDocument(text []byte) (found, certain bool) {
	text = trimStart(text)
	line, rest := cutLine(text)
	if !opensValue(line) {
		return false, true
	}
	for range 2 {
		if line, rest = cutLine(rest); line == nil {
			return false, false
		}
		if !IsIndented(line) && jsontext.Value(line).IsValid(lenientJSON...) {
			continue
		}
		err := readValue(text[:len(text)-len(rest)])
		if err == nil || errors.Is(err, io.ErrUnexpectedEOF) || resemblesFragment(line) {
			return true, true
		}
	}
	return false, true
}

// opensValue reports whether a line starts a JSON array or object, and does not complete it.
func opensValue(line []byte) bool {
	if len(line) == 0 || (line[0] != '[' && line[0] != '{') {
		return false
	}
	err := readValue(line)
	return errors.Is(err, io.ErrUnexpectedEOF) ||
		(err != nil && (bytes.HasPrefix(line, []byte(`{"`)) || bytes.HasPrefix(line, []byte(`[{"`))))
}

// resemblesFragment reports whether a line that is not blank looks like the inside of a JSON value.
func resemblesFragment(line []byte) bool {
	starts := `"]},`
	if IsIndented(line) {
		starts += "[{"
	}
	line = bytes.TrimSpace(line)
	return strings.IndexByte(starts, line[0]) >= 0 || line[len(line)-1] == ','
}

// IsIndented reports whether a line starts with a space or a tab.
func IsIndented(line []byte) bool { return len(line) > 0 && (line[0] == ' ' || line[0] == '\t') }

// readValue returns the syntax error of the first JSON value in text, or nil.
func readValue(text []byte) error {
	_, err := jsontext.NewDecoder(bytes.NewBuffer(text), lenientJSON...).ReadValue()
	return err
}

func trimStart(text []byte) []byte {
	return bytes.TrimLeft(bytes.TrimPrefix(text, []byte("\ufeff")), " \t\r\n")
}

// cutLine returns the first line that is not blank, or nil, and what follows it.
func cutLine(text []byte) (line, rest []byte) {
	for rest = text; len(rest) > 0; {
		if end := bytes.IndexAny(rest, "\r\n"); end >= 0 {
			line, rest = rest[:end], rest[end+1:]
		} else {
			line, rest = rest, nil
		}
		if len(bytes.TrimSpace(line)) > 0 {
			return line, rest
		}
	}
	return nil, nil
}
