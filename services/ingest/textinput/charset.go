package textinput

import (
	"bytes"
	"io"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/htmlindex"
)

// labelSeparators removes the characters in which spellings of a charset differ.
var labelSeparators = strings.NewReplacer("-", "", "_", "")

// Decoded is the result of Decode.
type Decoded struct {
	Text []byte
	// failure says why some bytes were not converted. Text has them as U+FFFD or invalid UTF-8.
	failure error
}

// Check returns an error if a record from Text may have bytes that were not converted.
func (d Decoded) Check(record []byte) error {
	if d.failure != nil && bytes.ContainsRune(record, utf8.RuneError) {
		return d.failure
	}
	return nil
}

// Decode converts text from a declared charset to UTF-8. It calls reserve with the size of the
// result before allocating it. A byte order mark overrides the declaration. So does valid UTF-8,
// because many HTTP libraries declare a default charset whatever they send.
func Decode(text []byte, charset string, reserve func(bytes int) error) (Decoded, error) {
	compact := labelSeparators.Replace(strings.ToLower(charset))
	switch compact {
	case "", "utf8", "usascii", "ascii", "binary", "unknown8bit": // the last two are from file --mime
		return Decoded{Text: text}, nil
	}
	from, err := htmlindex.Get(charset)
	if err != nil {
		from, err = htmlindex.Get(compact) // such as latin-1
	}
	switch {
	case isUTF16(text) || bytes.HasPrefix(text, []byte("\ufeff")) || checkNotBinary(text) != nil:
		return Decoded{Text: text}, nil // Normalize handles these
	case utf8.Valid(text) && !resemblesUTF8(from, text):
		return Decoded{Text: text}, nil
	case err != nil || from == encoding.Replacement:
		return Decoded{text, invalid("charset %.40q is not supported: convert the text to UTF-8", charset)}, nil
	}
	size, err := io.Copy(io.Discard, from.NewDecoder().Reader(bytes.NewReader(text)))
	if err == nil {
		err = reserve(int(size))
	}
	if err != nil {
		return Decoded{}, err
	}
	out := Decoded{Text: make([]byte, size)}
	_, err = io.ReadFull(from.NewDecoder().Reader(bytes.NewReader(text)), out.Text)
	if bytes.Count(out.Text, []byte("\ufffd")) > countReplacements(from, text) {
		out.failure = invalid("it is not valid in charset %.40q: correct the charset, or send UTF-8", charset)
	}
	return out, err
}

// resemblesUTF8 reports whether text shows the signs of a charset that can pass as valid UTF-8.
func resemblesUTF8(charset encoding.Encoding, text []byte) bool {
	switch name, _ := htmlindex.Name(charset); name {
	case "utf-16le", "utf-16be":
		return bytes.IndexByte(text, 0) >= 0
	case "iso-2022-jp":
		return bytes.IndexByte(text, '\x1b') >= 0
	}
	return false
}

// countReplacements returns how often text has U+FFFD before its conversion.
func countReplacements(charset encoding.Encoding, text []byte) int {
	encoded, err := charset.NewEncoder().Bytes([]byte("\ufffd"))
	if err != nil { // the charset lacks it
		return 0
	}
	return bytes.Count(text, encoded)
}
