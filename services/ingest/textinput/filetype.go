package textinput

import (
	"bytes"
	"encoding/json/jsontext"
	"errors"
	"io"
	"strings"
)

// headBytes is how much of the input is examined to recognize a file type.
const headBytes = 512

const (
	extractFirst = "extract its files first"
	exportFirst  = "export it as JSON Lines or CSV first"
	encodeFirst  = "to store it as one record, encode it as base64"
)

// binaryTypes has the first bytes of common files that are not text; ? matches any byte. Each
// signature is long enough that no ordinary line starts with it.
var binaryTypes = []struct{ signature, name, advice string }{
	{"\x1f\x8b\x08", "compressed with gzip", "pipe the file through zcat"},
	{"BZh?1AY&SY", "compressed with bzip2", "pipe the file through bzcat"},
	{"\xfd7zXZ\x00", "compressed with xz", "pipe the file through xzcat"},
	{"\x28\xb5\x2f\xfd", "compressed with zstd", "pipe the file through zstdcat"},
	{"\x04\x22\x4d\x18", "compressed with lz4", "pipe the file through lz4cat"},
	{"PK\x03\x04", "a zip archive or an Excel workbook", extractFirst + ", or save the workbook as CSV"},
	{"7z\xbc\xaf\x27\x1c", "a 7z archive", extractFirst},
	{"Rar!\x1a\x07", "a RAR archive", extractFirst},
	{strings.Repeat("?", 257) + "ustar\x00", "a tar archive", extractFirst},
	{strings.Repeat("?", 257) + "ustar  \x00", "a tar archive", extractFirst},
	{"PAR1\x15", "a Parquet file", exportFirst},
	{"Obj\x01", "an Avro file", exportFirst},
	{"ARROW1\x00\x00", "an Arrow file", exportFirst},
	{"SQLite format 3\x00", "an SQLite database", exportFirst},
	{"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1", "a Microsoft Office file", exportFirst},
	{"ElfFile\x00", "a Windows event log", exportFirst},
	{"LPKSHHRH???\x00", "a systemd journal", "export it with journalctl -o json first"},
	{"%PDF-?.?\n", "a PDF document", encodeFirst},
	{"%PDF-?.?\r", "a PDF document", encodeFirst},
	{"\x89PNG\r", "a PNG image", encodeFirst},
	{"\xff\xd8\xff", "a JPEG image", encodeFirst},
	{"\x7fELF", "an executable", encodeFirst},
}

// checkNotBinary returns an EncodingError if the input starts like one of binaryTypes.
func checkNotBinary(head []byte) error {
	for _, t := range binaryTypes {
		matches := len(head) >= len(t.signature)
		for i := 0; matches && i < len(t.signature); i++ {
			matches = t.signature[i] == '?' || t.signature[i] == head[i]
		}
		if matches {
			return EncodingError{invalid("it seems to be %s: %s", t.name, t.advice)}
		}
	}
	return nil
}

// CheckNotDocument returns an EncodingError if the input starts with a JSON array or object that
// spans lines. Its lines would be fragments.
func CheckNotDocument(head []byte) error {
	first, rest := cutFirstLine(head)
	if !opensDocument(first) || len(rest) == 0 {
		return nil
	}
	for dec := jsontext.NewDecoder(bytes.NewReader(trimHead(head)), lenientJSON...); ; {
		_, err := dec.ReadToken()
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			break
		} else if err != nil {
			return nil
		}
	}
	if first[0] == '{' {
		return EncodingError{invalid("it seems to be a JSON object that spans lines: convert the file with jq -c .")}
	}
	return EncodingError{invalid("it seems to be a JSON array that spans lines: convert the file with jq -c '.[]'")}
}

func trimHead(head []byte) []byte {
	return bytes.TrimSpace(bytes.TrimPrefix(head[:min(len(head), headBytes)], []byte("\ufeff")))
}

// cutFirstLine returns the first line that is not blank, and what follows it.
func cutFirstLine(head []byte) (first, rest []byte) {
	head = trimHead(head)
	if i := bytes.IndexAny(head, "\r\n"); i >= 0 {
		return bytes.TrimSpace(head[:i]), head[i:]
	}
	return head, nil
}

// opensDocument reports whether a line is a lone brace, or the incomplete start of a JSON array.
func opensDocument(line []byte) bool {
	if !bytes.HasPrefix(line, []byte("[")) {
		return string(line) == "{"
	}
	_, err := jsontext.NewDecoder(bytes.NewReader(line), lenientJSON...).ReadValue()
	return errors.Is(err, io.ErrUnexpectedEOF)
}

// peekHead returns the start of the input. It waits for a second line only if the first opens a
// JSON document, so that interactive input does not block.
func (l *Lines) peekHead() []byte {
	for {
		head, _ := l.r.Peek(min(l.r.Buffered(), headBytes))
		first, rest := cutFirstLine(head)
		if len(head) == headBytes || bytes.ContainsAny(head, "\r\n") && (len(rest) > 0 || !opensDocument(first)) {
			return head
		}
		if head, err := l.r.Peek(len(head) + 1); err != nil {
			return head
		}
	}
}
