package keyindex

import (
	"fmt"
	"io"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Source is a run to merge.
type Source struct {
	Run
	Read ReadFunc
}

// SourceError is a failure to read the source at Index.
type SourceError struct {
	Index int
	Err   error
}

func (e *SourceError) Error() string { return e.Err.Error() }

func (e *SourceError) Unwrap() error { return e.Err }

// Merge writes one run for the offsets of adjacent runs from start on. It holds one section of each
// in memory. Errors: *SourceError, storage.ErrInvalid (the runs are not adjacent), and those of
// out.
func Merge(out io.Writer, sources []Source, start storage.Offset) (Run, error) {
	w := &writer{out: out, span: Span{max(start, sources[0].From), sources[len(sources)-1].To}}
	var readers []*runReader
	for i, s := range sources {
		if i > 0 && s.From != sources[i-1].To { // the result would rule out the offsets in between
			return Run{}, fmt.Errorf("merge key indexes that are not adjacent: %w", storage.ErrInvalid)
		}
		readers = append(readers, &runReader{Source: s, index: i, nodes: []Block{s.Root}})
	}
	for w.err == nil {
		var lowest *runReader
		for _, r := range readers {
			if len(r.entries) == 0 {
				if err := r.fill(); err != nil {
					return Run{}, &SourceError{r.index, err}
				}
			}
			// For equal positions, the earlier run has the lower offsets.
			if len(r.entries) > 0 && (lowest == nil || r.entries[0].Position < lowest.entries[0].Position) {
				lowest = r
			}
		}
		if lowest == nil {
			break
		}
		if e := lowest.entries[0]; e.Offset >= start {
			w.add(e)
		}
		lowest.entries = lowest.entries[1:]
	}
	return w.finish()
}

// runReader reads the entries of a run in order.
type runReader struct {
	Source
	index           int
	nodes, leaves   []Block // unread
	data            []byte  // of leaves
	entries, buffer []Entry
}

// fill decodes the next leaf, if there is one.
func (r *runReader) fill() error {
	for len(r.leaves) == 0 {
		if len(r.nodes) == 0 {
			return nil
		}
		if err := r.readNode(); err != nil {
			return err
		}
	}
	leaf, err := r.leaves[0].Read(func(_ uint64, n int) ([]byte, error) { return r.data[:n], nil })
	if err != nil {
		return err
	}
	r.leaves, r.data, r.buffer = r.leaves[1:], r.data[len(leaf):], r.buffer[:0]
	err = decodeLeaf(leaf, r.From, func(e Entry) bool {
		r.buffer = append(r.buffer, e)
		return true
	})
	r.entries = r.buffer
	return err
}

// readNode reads the next node. The leaves of a section are adjacent, so they take one read.
func (r *runReader) readNode() error {
	at := r.nodes[0]
	data, err := at.Read(r.Read)
	if err != nil {
		return err
	}
	n, err := parseNode(data)
	if err != nil {
		return err
	}
	children, size := make([]Block, n.len()), 0
	for i := range children {
		children[i] = n.child(i).Block
		size += int(children[i].Bytes)
	}
	r.nodes = r.nodes[1:]
	switch {
	case n.kind == kindDirectory && at == r.Root && !slices.Contains(children, at):
		r.nodes = children
	case n.kind == kindDirectory || size == 0 || size > MaxReadBytes:
		return errMalformed
	default:
		r.leaves = children
		r.data, err = r.Read(children[0].At, size)
	}
	return err
}
