package keyindex

import (
	"hash/crc32"
	"io"

	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/storage"
)

// A lookup reads a section of at most about 240 KiB, however large the run is.
const (
	sectionKeys   = 128 << 10
	sectionLeaves = 1 << 10
)

// leafBytes is the size at which a leaf is closed.
var leafBytes = sizes.Get("keys.leaf-bytes", 4<<10)

// writer encodes sorted entries, and holds one section in memory.
type writer struct {
	out     io.Writer
	span    Span
	written uint64
	err     error

	leaf             []byte
	first, last      Entry // of leaf
	keys             []storage.Position
	leaves, sections []child
}

func (w *writer) add(e Entry) {
	if len(w.leaf) == 0 {
		w.first, w.last = e, Entry{Offset: w.span.From}
	}
	if len(w.keys) == 0 || w.keys[len(w.keys)-1] != e.Position {
		w.keys = append(w.keys, e.Position)
	}
	w.leaf, w.last = appendEntry(w.leaf, w.last, e, w.span.From), e
	if len(w.leaf) < leafBytes {
		return
	}
	w.endLeaf()
	if len(w.keys) >= sectionKeys || len(w.leaves) >= sectionLeaves {
		w.endSection()
	}
}

func (w *writer) endLeaf() {
	if len(w.leaf) > 0 {
		w.leaves, w.leaf = append(w.leaves, child{w.first, w.last, w.write(w.leaf)}), w.leaf[:0]
	}
}

func (w *writer) endSection() {
	if len(w.leaves) > 0 {
		section := child{w.leaves[0].first, w.last, w.write(encodeNode(kindSection, w.leaves, w.keys))}
		w.sections, w.leaves, w.keys = append(w.sections, section), w.leaves[:0], w.keys[:0]
	}
}

func (w *writer) write(data []byte) Block {
	b := Block{w.written, uint32(len(data)), crc32.Checksum(data, castagnoli)}
	w.written = b.End()
	if w.err == nil {
		_, w.err = w.out.Write(data)
	}
	return b
}

func (w *writer) finish() (Run, error) {
	w.endLeaf()
	w.endSection()
	if len(w.sections) == 1 {
		return Run{w.span, w.sections[0].Block}, w.err
	}
	root := w.write(encodeNode(kindDirectory, w.sections, nil))
	return Run{w.span, root}, w.err
}
