package textinput

import (
	"bytes"
	"io"
	"strings"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/htmlindex"
)

// Decode converts text from a declared charset to UTF-8. It calls reserve with the size of the
// result before allocating it. A byte order mark overrides the declaration.
func Decode(text []byte, charset string, reserve func(bytes int) error) ([]byte, error) {
	switch strings.ToLower(charset) {
	case "", "utf-8", "utf8", "us-ascii", "ascii", "binary", "unknown-8bit": // the last two are from file --mime
		return text, nil
	}
	if isUTF16(text) || bytes.HasPrefix(text, []byte("\ufeff")) || checkNotBinary(text) != nil {
		return text, nil // Normalize handles these
	}
	from, err := htmlindex.Get(charset)
	if err != nil || from == encoding.Replacement {
		return nil, invalid("charset %.40q is not supported: convert the text to UTF-8", charset)
	}
	size, err := io.Copy(io.Discard, from.NewDecoder().Reader(bytes.NewReader(text)))
	if err == nil {
		err = reserve(int(size))
	}
	if err != nil {
		return nil, err
	}
	out := make([]byte, size)
	_, err = io.ReadFull(from.NewDecoder().Reader(bytes.NewReader(text)), out)
	return out, err
}
