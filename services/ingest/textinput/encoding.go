package textinput

import (
	"bytes"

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
