package layout

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/vfs"
)

// placedBatch is a batch that the journal locates in a segment file.
type placedBatch struct {
	header batch.Header
	pos    int64
	entry  *journal.Placed
}

// appendPlaced appends the batches of a placed entry.
func appendPlaced(to []placedBatch, data []byte) ([]placedBatch, error) {
	p, err := journal.ParsePlaced(bytes.Clone(data))
	if err != nil {
		return to, err
	}
	pos := p.Pos
	for raw := range slices.Chunk(p.Headers, batch.HeaderSize) {
		h, err := batch.ParseHeader(raw)
		if err != nil {
			return to, err
		}
		to = append(to, placedBatch{h, pos, &p})
		pos += int64(h.Size())
	}
	return to, nil
}

// verifyPlaced verifies batches as they will be once recovery has restored their partial blocks.
func (v *verifier) verifyPlaced(name string, f vfs.File, placed []placedBatch) error {
	var data []byte
	for _, b := range placed {
		data = slices.Grow(data[:0], b.header.Size())[:b.header.Size()]
		n, err := f.ReadAt(data, b.pos)
		if err != nil && !errors.Is(err, io.EOF) {
			return fmt.Errorf("verify %s: %w", name, err)
		}
		overlay(data, b.pos, b.entry.First, b.entry.Pos)
		overlay(data, b.pos, b.entry.Last, b.entry.End()-int64(len(b.entry.Last)))
		h, err := batch.Verify(data[:n])
		if err == nil && h != b.header {
			err = fmt.Errorf("the batch differs from the one in the journal: %w", storage.ErrCorrupt)
		}
		if err != nil {
			return &FileDamage{name, b.pos, err}
		}
		v.countBatch(&h)
	}
	return nil
}

// overlay copies to dst the part of src that overlaps it, given their positions in a file.
func overlay(dst []byte, dstPos int64, src []byte, srcPos int64) {
	from := max(dstPos, srcPos)
	if from-dstPos < int64(len(dst)) && from-srcPos < int64(len(src)) {
		copy(dst[from-dstPos:], src[from-srcPos:])
	}
}
