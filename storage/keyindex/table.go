package keyindex

import (
	"io"
	"slices"
	"sort"

	"github.com/malachilog/malachi/storage"
)

// binBits trades the memory of an empty table for the length of the bin that a lookup scans.
const binBits = 8

// Table indexes consecutive offsets in memory, with 16 bytes for each record. Only Add modifies it.
type Table struct {
	Span
	slice   storage.Slice
	entries int
	bins    [1 << binBits][]Entry // by position; each is in the order of offsets
}

// NewTable returns an empty table for the records of a slice, from an offset on.
func NewTable(slice storage.Slice, from storage.Offset) *Table {
	return &Table{Span: Span{from, from}, slice: slice}
}

// Entries returns the number of entries.
func (t *Table) Entries() int { return t.entries }

// binOf ignores the prefix that all keys of the slice share.
func (t *Table) binOf(p storage.Position) *[]Entry {
	return &t.bins[min(max(p, t.slice.First()), t.slice.Last())<<t.slice.Depth>>(64-binBits)]
}

// Add extends the table up to an offset, given all entries in between, by offset.
func (t *Table) Add(entries []Entry, to storage.Offset) {
	for _, e := range entries {
		bin := t.binOf(e.Position)
		*bin = append(*bin, e)
	}
	t.entries, t.To = t.entries+len(entries), to
}

// Narrow advances q to its next candidate, or else to the edge of the table.
func (t *Table) Narrow(q *Query) {
	_ = q.narrow(t.Span, func(q Query) (storage.Offset, bool, error) { // it never fails
		bin := *t.binOf(q.Position)
		bin = bin[sort.Search(len(bin), func(i int) bool { return bin[i].Offset >= q.From }):]
		bin = bin[:sort.Search(len(bin), func(i int) bool { return bin[i].Offset >= q.To })]
		for i := range bin {
			if q.Backward {
				i = len(bin) - 1 - i
			}
			if bin[i].Position == q.Position {
				return bin[i].Offset, true, nil
			}
		}
		return 0, false, nil
	})
}

// WriteRun writes the table as a run. Errors: those of out.
func (t *Table) WriteRun(out io.Writer) (Run, error) {
	w := &writer{out: out, span: t.Span}
	var sorted []Entry
	for _, bin := range &t.bins {
		sorted = append(sorted[:0], bin...)
		slices.SortFunc(sorted, compareEntries)
		for _, e := range sorted {
			w.add(e)
		}
	}
	return w.finish()
}
