package textinput

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"slices"
	"unicode/utf16"
	"unicode/utf8"

	"golang.org/x/text/transform"
)

// NotUTF8 describes a line of text in a legacy encoding.
const NotUTF8 = "it is not UTF-8: convert the file, such as with iconv -f WINDOWS-1252 -t UTF-8"

// EncodingError means that no line of the input can be read as text.
type EncodingError struct{ error }

// Unwrap returns the cause.
func (e EncodingError) Unwrap() error { return e.error }

// detectUTF16 switches to decoding UTF-16 if the input starts with a byte order mark. It peeks at a
// second byte only if the first matches, so that interactive input does not block.
func (l *Lines) detectUTF16() {
	if first, _ := l.r.Peek(1); len(first) == 0 || (first[0] != 0xff && first[0] != 0xfe) {
		return
	}
	mark, _ := l.r.Peek(2)
	var order binary.ByteOrder
	switch string(mark) {
	case "\xff\xfe":
		order = binary.LittleEndian
	case "\xfe\xff":
		order = binary.BigEndian
	default:
		return
	}
	_, _ = l.r.Discard(len(mark)) // it is in the buffer
	l.r, l.wide = bufio.NewReaderSize(transform.NewReader(l.r, utf16Decoder{order: order}), lineBuffer), true
}

// utf16Decoder converts UTF-16 to UTF-8. An incomplete character becomes the invalid byte 0xff, so
// that the line can be rejected; the usual U+FFFD could be legitimate content.
type utf16Decoder struct {
	transform.NopResetter
	order binary.ByteOrder
}

// Transform implements transform.Transformer.
func (w utf16Decoder) Transform(dst, src []byte, atEnd bool) (written, read int, err error) {
	for read < len(src) {
		r, size := w.decodeRune(src[read:])
		switch {
		case r < 0 && len(src)-read < 4 && !atEnd:
			return written, read, transform.ErrShortSrc
		case len(dst)-written < utf8.UTFMax:
			return written, read, transform.ErrShortDst
		case r < 0:
			dst[written] = 0xff
			written++
		default:
			written += utf8.EncodeRune(dst[written:], r)
		}
		read += size
	}
	return written, read, nil
}

// decodeRune returns the first character of b and its size, or -1 if it is incomplete.
func (w utf16Decoder) decodeRune(b []byte) (r rune, size int) {
	if len(b) < 2 {
		return -1, len(b)
	}
	if r = rune(w.order.Uint16(b)); !utf16.IsSurrogate(r) {
		return r, 2
	}
	if len(b) >= 4 {
		if r = utf16.DecodeRune(r, rune(w.order.Uint16(b[2:]))); r != utf8.RuneError {
			return r, 4
		}
	}
	return -1, 2
}

// unsupportedEncoding returns the name of the first line's encoding if it cannot be converted, or
// "".
func (l *Lines) unsupportedEncoding(line []byte) string {
	switch {
	case l.wide && bytes.HasPrefix(line, []byte{0}): // the mark of UTF-32 begins with that of UTF-16
		return "UTF-32LE"
	case l.wide:
		return ""
	case bytes.HasPrefix(line, []byte("\x00\x00\xfe\xff")):
		return "UTF-32BE"
	}
	return guessWideEncoding(line)
}

// guessWideEncoding recognizes Latin text in UTF-16 or UTF-32 by the pattern of zero bytes.
func guessWideEncoding(line []byte) string {
	var zeros [4]int // by offset modulo 4
	for i, b := range line {
		if b == 0 {
			zeros[i%4]++
		}
	}
	even := zeros[0] + zeros[2]
	odd := zeros[1] + zeros[3]
	pairs := len(line) / 2
	fours := func(letter int, around ...int) bool {
		n := len(line) / 4
		return n >= 2 && zeros[letter] == 0 && !slices.ContainsFunc(around, func(i int) bool { return zeros[i] < n }) &&
			!isBinary(bytes.ReplaceAll(line, []byte{0}, nil)) // small numbers look the same
	}
	switch {
	case pairs >= 2 && even == 0 && odd >= pairs-1:
		return "UTF-16LE"
	case pairs >= 2 && odd == 0 && even >= pairs-1:
		return "UTF-16BE"
	case fours(0, 1, 2, 3):
		return "UTF-32LE"
	case fours(3, 0, 1, 2):
		return "UTF-32BE"
	}
	return ""
}
