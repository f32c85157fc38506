package textinput

import (
	"bytes"
	"io"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/htmlindex"
	"golang.org/x/text/transform"
)

// labelSeparators removes the characters in which spellings of a charset differ.
var labelSeparators = strings.NewReplacer("-", "", "_", "")

// Decoded is the result of Decode.
type Decoded struct {
	Text []byte
	// failure says why Text has invalid UTF-8. It is nil if no encoding was stated.
	failure error
	// charset is set if the declaration must be checked against each record that is not ASCII.
	charset string
	// singleByte is the encoding of charset, or nil if that is not supported.
	singleByte *charmap.Charmap
}

// Decode converts text to UTF-8 from the encoding of its byte order mark, or else from a declared
// charset. It leaves other text unchanged. It calls reserve with the size of the result before
// allocating it. Check must accept each record that is taken from the result.
func Decode(text []byte, charset string, reserve func(bytes int) error) (Decoded, error) {
	if from := findMark(text); from != nil {
		// A newline in UTF-16 has a NUL byte. Without any, only the first line starts like a mark.
		if rest := text[len("\xff\xfe"):]; isNarrow(rest) && bytes.Contains(rest, []byte("\n")) {
			return Decoded{Text: text, failure: errDamaged}, nil
		}
		return convert(text, from, errDamaged, reserve)
	}
	compact := labelSeparators.Replace(strings.ToLower(charset))
	isDeclared := compact != "" && compact != "binary" && compact != "unknown8bit" // as file --mime writes
	if !isDeclared || checkNotBinary(text) != nil {                                // Normalize refuses an archive
		return Decoded{Text: text}, nil
	}
	notValid := invalid("it is not valid in charset %.40q: correct the charset, or send UTF-8", charset)
	if bytes.HasPrefix(text, []byte("\ufeff")) || compact == "utf8" || compact == "usascii" || compact == "ascii" {
		return expectUTF8(text, notValid), nil
	}
	from, err := htmlindex.Get(charset)
	if err != nil {
		from, err = htmlindex.Get(compact) // such as latin-1
	}
	if err != nil || from == encoding.Replacement {
		return Decoded{Text: text, charset: charset}, nil
	}
	if name, _ := htmlindex.Name(from); strings.HasPrefix(name, "utf-16") && len(text) > 0 && isNarrow(text) {
		return Decoded{}, refuseUTF8(charset)
	}
	out, err := convert(text, from, notValid, reserve)
	if singleByte, ok := from.(*charmap.Charmap); ok {
		out.charset, out.singleByte = charset, singleByte
	}
	return out, err
}

// isNarrow reports whether text is UTF-8, and has none of the NUL bytes that UTF-16 would have.
func isNarrow(text []byte) bool { return bytes.IndexByte(text, 0) < 0 && utf8.Valid(text) }

func refuseUTF8(charset string) error {
	return invalid("it is UTF-8, but its declared charset is %.40q: declare charset=utf-8", charset)
}

func expectUTF8(text []byte, failure error) Decoded {
	if utf8.Valid(text) {
		return Decoded{Text: text}
	}
	return Decoded{Text: text, failure: failure}
}

func convert(text []byte, from encoding.Encoding, failure error, reserve func(int) error) (Decoded, error) {
	open := func() io.Reader { return transform.NewReader(bytes.NewReader(text), newStrictDecoder(from)) }
	size, err := io.Copy(io.Discard, open())
	if err == nil {
		err = reserve(int(size))
	}
	if err != nil {
		return Decoded{}, err
	}
	out := make([]byte, size)
	_, err = io.ReadFull(open(), out)
	return expectUTF8(out, failure), err
}

// Check returns an error if a record from Text contradicts its stated encoding.
func (d Decoded) Check(record []byte) error {
	if err := d.checkCharset(record); err != nil || d.failure == nil || utf8.Valid(record) {
		return err
	}
	return d.failure
}

// CheckTranscoded is Check for a record in which invalid UTF-8 has become U+FFFD.
func (d Decoded) CheckTranscoded(record []byte) error {
	if d.failure != nil && bytes.ContainsRune(record, utf8.RuneError) {
		return d.failure
	}
	return d.Check(record)
}

func (d Decoded) checkCharset(record []byte) error {
	if d.charset == "" || isASCII(record) {
		return nil
	}
	if d.singleByte == nil {
		return invalid("charset %.40q is not supported: convert the text to UTF-8", d.charset)
	}
	// Many HTTP libraries declare ISO-8859-1 whatever they send. A charset of single bytes defines
	// almost any sequence, so only this shows the mistake.
	sent, _ := encoding.ReplaceUnsupported(d.singleByte.NewEncoder()).Bytes(record)
	if !isASCII(sent) && utf8.Valid(sent) {
		return refuseUTF8(d.charset)
	}
	return nil
}

func isASCII(b []byte) bool {
	return !bytes.ContainsFunc(b, func(r rune) bool { return r >= utf8.RuneSelf })
}
