package textinput

import (
	"bufio"
	"bytes"
	"cmp"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// maxHeadBytes is the most input that is examined to recognize a file type. It has room for the
// longest record and the start of the next.
const maxHeadBytes = storage.MaxRecordBytes + lineBuffer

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

// checkText returns an EncodingError if the start of the input shows that it is not lines of text.
func checkText(head []byte) error { return cmp.Or(checkNotBinary(head), checkNotWide(head)) }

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

// peekHead returns the start of the input. It waits for more than one line only if the first may
// open a JSON document, so that interactive input does not block.
func (l *Lines) peekHead() []byte {
	for seen := 0; ; {
		head, _ := l.r.Peek(l.r.Buffered())
		if end := bytes.LastIndexAny(head[seen:], "\r\n"); end >= 0 {
			if _, certain := startsDocument(head[:seen+end]); certain {
				return head
			}
		}
		if seen = len(head); seen == l.r.Size() {
			l.r = bufio.NewReaderSize(l.r, maxHeadBytes) // does nothing if it has that size
		}
		if head, err := l.r.Peek(seen + 1); err != nil {
			return head
		}
	}
}
