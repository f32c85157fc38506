package textinput

import (
	"bytes"
	"io"
	"strings"
	"unicode"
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
	// unconverted says why Text was not converted from its declared charset. It applies to each
	// record that is not ASCII.
	unconverted error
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
		advice := "convert the text to UTF-8"
		if utf8.Valid(text) {
			advice = "if the text is UTF-8, declare charset=utf-8"
		}
		return Decoded{Text: text, unconverted: invalid("charset %.40q is not supported: %s", charset, advice)}, nil
	}
	if name, _ := htmlindex.Name(from); strings.HasPrefix(name, "utf-16") {
		if err := checkUTF16(text, name, charset); err != nil {
			return Decoded{}, err
		}
	} else if isMislabeledUTF8(text, from) {
		return Decoded{Text: text, unconverted: refuseUTF8(charset)}, nil
	}
	return convert(text, from, notValid, reserve)
}

// checkUTF16 refuses text that contradicts charset, which stands for the named form of UTF-16.
func checkUTF16(text []byte, name, charset string) error {
	if len(text) > 0 && isNarrow(text) {
		return refuseUTF8(charset)
	}
	if found := findWide(text); found != "" && !strings.EqualFold(found, name) {
		return invalid("it looks like %s, but charset %.40q is read as %s: "+
			"correct the charset, or add a byte order mark", found, charset, strings.ToUpper(name))
	}
	return nil
}

// isMislabeledUTF8 reports whether a body is UTF-8 although it is declared as from. Most charsets
// define almost any sequence of bytes, so a conversion would not show the mistake.
//
// A short word in another charset can be valid UTF-8 by chance, so validity counts only with a
// sequence that such words rarely form.
func isMislabeledUTF8(body []byte, from encoding.Encoding) bool {
	if from == charmap.Windows1252 { // also ISO-8859-1, which many HTTP libraries declare whatever they send
		return isMostlyUTF8(body)
	}
	if !utf8.Valid(body) {
		return false
	}
	// By chance, a word forms up to three characters of one script in a charset such as GBK, and
	// one character of two or three bytes in a charset of single bytes.
	_, isSingleByte := from.(*charmap.Charmap)
	run, previous := 0, ' '
	for len(body) > 0 {
		r, size := utf8.DecodeRune(body)
		body = body[size:]
		next := ' '
		if len(body) > 0 {
			next, _ = utf8.DecodeRune(body)
		}
		switch {
		case r < utf8.RuneSelf:
			run = 0
		case !isSingleByte && r>>8 != previous>>8: // another block of Unicode
			run = 1
		default:
			run++
		}
		isLongRun := run > 3 || (isSingleByte && run > 1)
		if isLongRun || isSymbol(r) || (!isSingleByte && size > 2) || isInLatinWord(previous, r, next) {
			return true
		}
		previous = r
	}
	return false
}

// isMostlyUTF8 reports whether body has more valid multi-byte sequences than invalid bytes. A line
// that was cut within a character thus does not make the other lines pass for another charset.
func isMostlyUTF8(body []byte) bool {
	balance := 0
	for len(body) > 0 {
		r, size := utf8.DecodeRune(body)
		if size > 1 {
			balance++
		} else if r == utf8.RuneError {
			balance--
		}
		body = body[size:]
	}
	return balance > 0
}

// isSymbol reports whether r is typographic punctuation, or a symbol such as € or an emoji.
func isSymbol(r rune) bool {
	return (r >= 0x2000 && r <= 0x27ff) || (r >= 0x1f000 && r <= 0x1faff) || strings.ContainsRune("\u00a0«»©®°£µ²±×", r)
}

// isInLatinWord reports whether r is an accented letter of a European Latin alphabet, beside an
// ASCII letter and no character of another script.
func isInLatinWord(before, r, after rune) bool {
	isASCIILetter := func(r rune) bool { return r < utf8.RuneSelf && unicode.IsLetter(r) }
	const lastLatin = 'ſ'
	return r >= 'À' && max(before, r, after) <= lastLatin && (isASCIILetter(before) || isASCIILetter(after))
}

// isNarrow reports whether text is UTF-8, and has none of the NUL bytes that UTF-16 would have.
func isNarrow(text []byte) bool { return bytes.IndexByte(text, 0) < 0 && utf8.Valid(text) }

func refuseUTF8(charset string) error {
	return invalid(
		"it looks like UTF-8, but its declared charset is %.40q: send UTF-8, and declare charset=utf-8",
		charset,
	)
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
	if d.unconverted != nil && !isASCII(record) {
		return d.unconverted
	}
	if d.failure != nil && !utf8.Valid(record) {
		return d.failure
	}
	return nil
}

// CheckTranscoded is Check for a record in which invalid UTF-8 has become U+FFFD.
func (d Decoded) CheckTranscoded(record []byte) error {
	if d.failure != nil && bytes.ContainsRune(record, utf8.RuneError) {
		return d.failure
	}
	return d.Check(record)
}

func isASCII(b []byte) bool {
	return !bytes.ContainsFunc(b, func(r rune) bool { return r >= utf8.RuneSelf })
}
