package textinput

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"unicode/utf8"

	"golang.org/x/text/transform"

	"github.com/malachilog/malachi/storage"
)

const (
	lineBuffer = 256 << 10
	// lineSlack allows for a byte order mark and a line ending.
	lineSlack = len("\ufeff\r\n")
)

// Lines splits a stream into lines. Unless raw is set, it converts them to UTF-8 and strips byte
// order marks and carriage returns.
type Lines struct {
	r           *bufio.Reader
	raw         bool
	anyCR       bool // every CR ends a line, even if there are LFs too
	maxBytes    int  // per line
	n           int  // the line that Next returned last, from 1
	buf         []byte
	discarding  bool  // skipping the rest of an overlong line
	isConverted bool  // from the encoding of its byte order mark
	document    error // see Warning
}

// NewLines returns a reader of lines of at most the given number of bytes.
func NewLines(r io.Reader, maxBytes int, raw bool) *Lines {
	return &Lines{
		r:        bufio.NewReaderSize(&stickyErrorReader{r: r}, lineBuffer),
		raw:      raw,
		maxBytes: maxBytes + lineSlack,
	}
}

// stickyErrorReader stops reading after the first error, because a terminal would wait for another
// EOF.
type stickyErrorReader struct {
	r     io.Reader
	ended error
}

func (u *stickyErrorReader) Read(b []byte) (n int, err error) {
	if u.ended == nil {
		n, u.ended = u.r.Read(b)
	}
	return n, u.ended
}

// Line returns the number of the line that Next returned last, from 1.
func (l *Lines) Line() int { return l.n }

// Warning returns the result of CheckNotDocument, once Next has been called.
func (l *Lines) Warning() error { return l.document }

// Next returns the next line without its ending, valid until the following call. Reading can
// continue only after an error for which IsLineError is true.
func (l *Lines) Next() ([]byte, error) {
	if l.n == 0 && !l.raw {
		l.convertByMark()
		head := l.peekHead()
		if err := checkText(head); err != nil {
			l.n++
			return nil, err
		}
		l.document = CheckNotDocument(head)
		if l.anyCR {
			l.r = bufio.NewReaderSize(&crLines{r: l.r}, lineBuffer)
		}
	}
	line, err := l.read()
	if err == nil && l.isConverted && !utf8.Valid(line) {
		return nil, errDamaged
	}
	return line, err
}

// convertByMark converts the input if it starts with the byte order mark of UTF-16 or UTF-32. It
// peeks beyond a byte only if that can start a mark, so that interactive input does not block.
func (l *Lines) convertByMark() {
	if first, _ := l.r.Peek(1); len(first) == 0 || (first[0] != 0 && first[0] < 0xfe) {
		return
	}
	head, _ := l.r.Peek(maxMarkBytes)
	if from := findMark(head); from != nil {
		l.r, l.isConverted = bufio.NewReaderSize(transform.NewReader(l.r, newStrictDecoder(from)), lineBuffer), true
	}
}

func (l *Lines) read() ([]byte, error) {
	l.n++
	l.buf = l.buf[:0]
	for {
		part, err := l.r.ReadSlice('\n')
		more := errors.Is(err, bufio.ErrBufferFull)
		switch {
		case err != nil && !more && !errors.Is(err, io.EOF):
			return nil, fmt.Errorf("read: %w", err)
		case l.discarding:
			l.discarding = more
		case l.n == 1 && err != nil && (!more || len(l.buf)+len(part) > l.maxBytes) && l.switchToCR(part):
			l.buf = l.buf[:0]
		case len(l.buf)+len(part) > l.maxBytes:
			l.discarding = more
			return nil, fmt.Errorf("it is longer than %d bytes: split or shorten it; a record is at most %d KiB: %w",
				l.maxBytes-lineSlack, storage.MaxLargeRecordBytes>>10, storage.ErrTooLarge)
		case more:
			l.buf = append(l.buf, part...)
		default:
			line := part
			if len(l.buf) > 0 {
				l.buf = append(l.buf, part...)
				line = l.buf
			}
			text := l.trimLine(line)
			if len(text) == 0 && err != nil { // a lone byte order mark is not a record
				return nil, io.EOF
			}
			return text, nil
		}
	}
}

// switchToCR is called when the input has no newline up to its end or the limit
// of a line. If it is text with carriage returns, those end its lines, and it is
// read again.
func (l *Lines) switchToCR(part []byte) bool {
	head := slices.Concat(l.buf, part)
	if l.raw || !hasCRLines(head) {
		return false
	}
	l.r = bufio.NewReaderSize(&crLines{r: io.MultiReader(bytes.NewReader(head), l.r)}, lineBuffer)
	return true
}

// hasCRLines reports whether carriage returns end the lines of text that has no newline.
func hasCRLines(text []byte) bool {
	return bytes.Contains(bytes.TrimSuffix(text, []byte("\r")), []byte("\r")) && !isBinary(text)
}

// crLines turns CR and CRLF into LF.
type crLines struct {
	r       io.Reader
	afterCR bool
}

func (c *crLines) Read(p []byte) (int, error) {
	n, err := c.r.Read(p)
	out := p[:0]
	for _, b := range p[:n] {
		if b == '\r' {
			out = append(out, '\n')
		} else if b != '\n' || !c.afterCR {
			out = append(out, b)
		}
		c.afterCR = b == '\r'
	}
	return len(out), err
}

// trimLine strips the newline and, from text, a preceding CR and a byte order mark. Concatenated
// files can have a mark on any line.
func (l *Lines) trimLine(line []byte) []byte {
	line, ended := bytes.CutSuffix(line, []byte("\n"))
	if l.raw {
		return line
	}
	text := bytes.TrimPrefix(line, []byte("\ufeff"))
	if ended {
		text = bytes.TrimSuffix(text, []byte("\r"))
	}
	if len(text) < len(line) && isBinary(text) {
		return line
	}
	return text
}

// isBinary reports whether b has control characters that do not occur in text, in which case a CR
// may be data.
func isBinary(b []byte) bool {
	return bytes.ContainsFunc(b, func(r rune) bool {
		return r < ' ' && r != '\t' && r != '\r' && r != '\v' && r != '\f' && r != '\b' && r != '\a' && r != '\x1b'
	})
}

// IsLegacyText reports whether b is text, but not UTF-8.
func IsLegacyText(b []byte) bool { return !utf8.Valid(b) && !isBinary(b) }
