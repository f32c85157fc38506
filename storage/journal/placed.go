package journal

import (
	"encoding/binary"
	"fmt"

	"github.com/malachilog/malachi/storage"
)

const placedHeaderSize = 24

// LevelPlaced is the feature level that allows KindPlaced.
const LevelPlaced storage.Level = 7

// Placed describes consecutive batches that were made durable in their segment file before the
// entry was written. It includes their bytes in the first and last block, because the neighboring
// appends rewrite those blocks.
type Placed struct {
	Pos     int64 // of the first batch in the segment file
	Size    int   // of all batches
	Headers []byte
	// First runs up to the first block boundary after Pos, and Last from the last boundary.
	First, Last []byte
	// FirstWritten is false if the direct write began after First.
	FirstWritten bool
}

// End is the position after the last batch.
func (p *Placed) End() int64 { return p.Pos + int64(p.Size) }

// EdgeSizes returns the lengths of First and Last.
func (p *Placed) EdgeSizes() (first, last int) {
	return blockSize - int(p.Pos%blockSize), int(p.End() % blockSize)
}

// EncodedSize returns the length of the entry's data for a number of batches.
func (p *Placed) EncodedSize(batches int) int {
	first, last := p.EdgeSizes()
	return placedHeaderSize + batches*storage.BatchHeaderBytes + first + last
}

// Encode returns the data of KindPlaced.
func (p *Placed) Encode() []byte {
	batches := len(p.Headers) / storage.BatchHeaderBytes
	b := make([]byte, placedHeaderSize, p.EncodedSize(batches))
	binary.LittleEndian.PutUint64(b, uint64(p.Pos))
	binary.LittleEndian.PutUint32(b[8:], uint32(p.Size))
	binary.LittleEndian.PutUint32(b[12:], uint32(batches))
	if p.FirstWritten {
		b[16] = 1
	}
	return append(append(append(b, p.Headers...), p.First...), p.Last...)
}

// ParsePlaced reads the data of KindPlaced. The result aliases b.
func ParsePlaced(b []byte) (Placed, error) {
	if len(b) >= placedHeaderSize {
		le := binary.LittleEndian
		p := Placed{Pos: int64(le.Uint64(b)), Size: int(le.Uint32(b[8:])), FirstWritten: b[16] == 1}
		batches := int(le.Uint32(b[12:]))
		first, last := p.EdgeSizes()
		if p.Pos > 0 && p.End() > p.Pos && p.Size <= MaxGroupBytes && first+last < p.Size && batches > 0 &&
			le.Uint64(b[16:]) <= 1 && len(b) == p.EncodedSize(batches) {
			edges := len(b) - first - last
			p.Headers, p.First, p.Last = b[placedHeaderSize:edges], b[edges:edges+first], b[edges+first:]
			return p, nil
		}
	}
	return Placed{}, fmt.Errorf("placed entry of %d bytes: %w", len(b), storage.ErrCorrupt)
}
