package textinput

import (
	"bytes"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/malachilog/malachi/storage"
)

// separators are those that CSV detects in a header.
const separators = ",;\t"

// CSV converts rows to JSON objects. The first row names the fields, and every value is a string.
//
// encoding/csv does not fit: it has no bound on the size of a row, and either refuses a quote in an
// unquoted cell or accepts a missing closing quote.
type CSV struct {
	// Unquoted makes a quote an ordinary character. Set it before the first call of Next.
	Unquoted bool
	// Quoted lets a quoted cell span lines even between tabs. Set it before the first call of Next.
	Quoted bool
	// TimeColumn names the column for Time. Set it before the first call of Next.
	TimeColumn string

	lines     *Lines
	separator byte
	keyColumn string
	names     []string // of the columns; empty for one that must have no values
	keyIndex  int
	timeIndex int
	padded    bool // the header has a space after each separator, so cells do not begin with one
	line      int
	cells     [][]byte
	key       []byte
	object    []byte
}

// NewCSV returns a reader of rows. A separator of 0 is detected from the header. keyColumn may be
// empty.
func NewCSV(r io.Reader, separator byte, keyColumn string) *CSV {
	lines := NewLines(r, storage.MaxLargeRecordBytes, false)
	lines.anyCR = true // some spreadsheets end rows with CR, and lines within a cell with LF
	return &CSV{lines: lines, separator: separator, keyColumn: keyColumn}
}

// Line returns the number of the line on which the last row began.
func (c *CSV) Line() int { return c.line }

// Key returns the key column of the last row, or nil if there is no such column.
func (c *CSV) Key() []byte { return c.key }

// Time parses the TimeColumn of the row that Next has just returned, as TimeField does.
func (c *CSV) Time() (time.Time, error) { return parseTime(c.cells[c.timeIndex], c.TimeColumn) }

// Next returns the next row, valid until the following call. It skips rows of empty cells. Reading
// can continue only after an error for which IsLineError is true.
func (c *CSV) Next() ([]byte, error) {
	if c.names == nil {
		if err := c.readHeader(); IsLineError(err) {
			return nil, fatalError{err}
		} else if err != nil {
			return nil, err
		}
	}
	if err := c.readRow(); err != nil {
		return nil, err
	}
	if len(c.cells) != len(c.names) {
		if named := len(trimEmpty(c.names)); len(c.cells) < named || len(trimEmpty(c.cells)) > len(c.names) {
			return nil, invalid("it has %d cells, but the header has %d: the first row must name the columns, "+
				"and a cell that contains %q must be quoted", len(c.cells), named, c.separator)
		}
	}
	c.object = append(c.object[:0], '{')
	for i, cell := range c.cells[:min(len(c.cells), len(c.names))] {
		switch {
		case c.names[i] == "" && len(cell) == 0:
			continue
		case c.names[i] == "":
			return nil, invalid("it has a value in column %d, which has no name: "+
				"the first row must name the columns", i+1)
		case len(c.object) > 1:
			c.object = append(c.object, ',')
		}
		c.object, _ = jsontext.AppendQuote(c.object, c.names[i]) // readRow has checked the encoding
		c.object, _ = jsontext.AppendQuote(append(c.object, ':'), cell)
	}
	if c.keyColumn != "" {
		c.key = c.cells[c.keyIndex]
	}
	return append(c.object, '}'), nil
}

// trimEmpty removes trailing empty cells, which spreadsheets add for formatted columns.
func trimEmpty[T string | []byte](cells []T) []T {
	for len(cells) > 0 && len(cells[len(cells)-1]) == 0 {
		cells = cells[:len(cells)-1]
	}
	return cells
}

func (c *CSV) readHeader() (err error) {
	isDetected := c.separator == 0
	if err := c.readRow(); err != nil {
		return err
	}
	seen := make(map[string]bool, len(c.cells))
	for _, cell := range c.cells {
		name := strings.TrimSpace(string(cell))
		if name != "" && seen[name] {
			return invalid("the header names the column %.40q twice: rename one", name)
		}
		seen[name] = true
		c.names = append(c.names, name)
	}
	if len(c.names) == 1 && isDetected && c.separator != '|' && strings.Contains(c.names[0], "|") {
		return invalid("the header has only one column, whose name contains |: " +
			"if that separates the cells, use --separator '|', and otherwise --separator ,")
	}
	if c.keyIndex, err = c.findColumn(c.keyColumn, "key"); err == nil {
		c.timeIndex, err = c.findColumn(c.TimeColumn, "time")
	}
	return err
}

// findColumn returns the index of a column, which must exist unless name is empty.
func (c *CSV) findColumn(name, purpose string) (int, error) {
	i := slices.Index(c.names, name)
	if name != "" && i < 0 {
		return 0, invalid("the header has no column %q for the %s; its columns are %.200s",
			name, purpose, fmt.Sprintf("%q", c.names))
	}
	return i, nil
}

// readRow reads the cells of the next row that has any text.
func (c *CSV) readRow() error {
	for {
		line, err := c.lines.Next()
		c.line = c.lines.Line() // an error needs its line number too
		if err != nil {
			if errors.Is(err, storage.ErrTooLarge) { // the skipped text may have opened a quote
				err = fatalError{err}
			}
			return err
		}
		if c.names == nil {
			if skip, err := c.detectSeparator(line); err != nil {
				return err
			} else if skip {
				continue
			}
			spaced := bytes.Count(line, []byte{c.separator, ' '})
			c.padded = spaced > 0 && spaced == bytes.Count(line, []byte{c.separator})
		}
		if err := c.splitRow(line); err != nil {
			return err
		}
		if slices.ContainsFunc(c.cells, func(cell []byte) bool { return !utf8.Valid(cell) }) {
			return invalid("%s", NotUTF8)
		}
		if slices.ContainsFunc(c.cells, func(cell []byte) bool { return len(bytes.TrimSpace(cell)) > 0 }) {
			return nil
		}
	}
}

// detectSeparator chooses the most frequent separator outside quotes, unless one is set. It reports
// whether the line precedes the header: it is blank, or names the separator as Excel does.
func (c *CSV) detectSeparator(line []byte) (skip bool, _ error) {
	if named, ok := bytes.CutPrefix(line, []byte("sep=")); ok && len(named) == 1 {
		if c.separator == 0 {
			c.separator = named[0]
		}
		return true, nil
	}
	if blank := len(bytes.TrimSpace(line)) == 0; blank || c.separator != 0 {
		return blank, nil
	}
	var counts [len(separators)]int
	quoted := false
	for _, b := range line {
		if i := strings.IndexByte(separators, b); i >= 0 && !quoted {
			counts[i]++
		}
		quoted = quoted != (b == '"' && !c.Unquoted)
	}
	highest := slices.Max(counts[:])
	first := slices.Index(counts[:], highest)
	if second := slices.Index(counts[first+1:], highest); highest > 0 && second >= 0 {
		return false, invalid("the header has as many %q as %q: choose one with --separator",
			separators[first], separators[first+1+second])
	}
	c.separator = separators[first]
	return false, nil
}

// splitRow splits a row into c.cells, and reads more lines while a quoted cell is open.
func (c *CSV) splitRow(rest []byte) (err error) {
	c.cells = c.cells[:0]
	size := len(rest)
	for more := true; more; {
		cell := []byte{}
		var text []byte
		quoted, isQuoted := bytes.CutPrefix(bytes.TrimLeft(rest, " "), []byte(`"`))
		if isQuoted = isQuoted && !c.Unquoted; isQuoted {
			if cell, rest, err = c.readQuoted(quoted, &size); err != nil {
				return err
			}
		}
		text, rest, more = bytes.Cut(rest, []byte{c.separator})
		if c.padded {
			text = bytes.TrimLeft(text, " ")
		}
		if !isQuoted {
			cell = append(cell, text...)
		} else if len(bytes.TrimSpace(text)) > 0 {
			return invalid(`cell %d has text after its closing quote: write a quote within a cell as "", `+
				"or use --quote none",
				len(c.cells)+1)
		}
		c.cells = append(c.cells, cell)
	}
	return nil
}

// readQuoted returns the cell that begins at rest, and what follows its closing quote. It adds the
// lines that it reads to rowBytes.
func (c *CSV) readQuoted(rest []byte, rowBytes *int) (cell, _ []byte, err error) {
	cell = []byte{}
	for {
		text, after, found := bytes.Cut(rest, []byte(`"`))
		cell = append(cell, text...)
		if found {
			if rest, found = bytes.CutPrefix(after, []byte(`"`)); !found {
				return cell, after, nil
			}
			cell = append(cell, '"')
			continue
		}
		if c.separator == '\t' && !c.Quoted { // many programs write TSV without quoting
			return nil, nil, fatalError{invalid("cell %d starts with a quote that its line does not close: use "+
				"--quote none if quotes are ordinary characters, or --quote double if cells can span lines",
				len(c.cells)+1)}
		}
		rest, err = c.lines.Next()
		switch *rowBytes += len(rest) + 1; {
		case errors.Is(err, io.EOF):
			return nil, nil, fatalError{invalid("cell %d has no closing quote", len(c.cells)+1)}
		case err != nil:
			return nil, nil, fatalError{err}
		case *rowBytes > storage.MaxLargeRecordBytes:
			return nil, nil, fatalError{invalid("cell %d has no closing quote within %d KiB, the limit of a record",
				len(c.cells)+1, storage.MaxLargeRecordBytes>>10)}
		}
		cell = append(cell, '\n')
	}
}
