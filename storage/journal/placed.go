package journal

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const placedHeaderSize = 40

// Span is the byte range [From, To) of a segment file.
type Span struct{ From, To int64 }

// Len is the number of bytes in s. It is not positive if s is empty.
func (s Span) Len() int64 { return s.To - s.From }

// Clip returns the part of data, which starts at pos in the file, that is inside s.
func (s Span) Clip(data []byte, pos int64) []byte {
	n := int64(len(data))
	from := min(max(s.From-pos, 0), n)
	return data[from:min(max(s.To-pos, from), n)]
}

// Extent describes consecutive batches of a segment.
type Extent struct {
	Span
	// End and Digest are those of the segment after the last batch.
	End    storage.End
	Digest storage.Digest
}

// Body is the part of the extent that is written to the segment file before the journal.
//
// It consists of whole blocks, so its write cannot tear acknowledged bytes, and no later append
// rewrites it (INV-D13). It excludes the first batch's header, so a valid batch after the journal's
// end still proves that the journal has lost a group (INV-R2).
func (e Extent) Body() Span {
	first := e.From + batch.HeaderSize
	return Span{From: (first + blockSize - 1) / blockSize * blockSize, To: e.To / blockSize * blockSize}
}

// PlacedAppend is the data of KindPlaced: an extent whose body is durable in the segment file.
type PlacedAppend struct {
	Extent
	Batches uint32
	BodyCRC uint32
	// Head and Tail are the bytes before and after the body.
	Head, Tail []byte
}

func (p PlacedAppend) encode() []byte {
	le := binary.LittleEndian
	b := make([]byte, 0, placedHeaderSize+len(p.Head)+len(p.Tail))
	for _, n := range []uint64{uint64(p.From), uint64(p.To), uint64(p.End), uint64(p.Digest)} {
		b = le.AppendUint64(b, n)
	}
	b = le.AppendUint32(le.AppendUint32(b, p.Batches), p.BodyCRC)
	return append(append(b, p.Head...), p.Tail...)
}

// ParsePlaced reads the data of KindPlaced. The result aliases b.
func ParsePlaced(b []byte) (p PlacedAppend, err error) {
	if len(b) < placedHeaderSize {
		return p, fmt.Errorf("placed entry of %d bytes: %w", len(b), storage.ErrCorrupt)
	}
	le := binary.LittleEndian
	p.Span = Span{From: int64(le.Uint64(b)), To: int64(le.Uint64(b[8:]))}
	p.End = storage.End(le.Uint64(b[16:]))
	p.Digest = storage.Digest(le.Uint64(b[24:]))
	p.Batches = le.Uint32(b[32:])
	p.BodyCRC = le.Uint32(b[36:])
	body, edges := p.Body(), b[placedHeaderSize:]
	if p.From < 0 || body.From < p.From || body.To <= body.From || int64(len(edges)) != p.Len()-body.Len() {
		return PlacedAppend{}, fmt.Errorf("placed entry of %d bytes for positions %d to %d: %w",
			len(b), p.From, p.To, storage.ErrCorrupt)
	}
	p.Head, p.Tail = edges[:body.From-p.From], edges[body.From-p.From:]
	return p, nil
}

// VerifyBody returns storage.ErrCorrupt unless the segment file holds the body.
func (p PlacedAppend) VerifyBody(file io.ReaderAt) error {
	body, sum := p.Body(), crc32.New(castagnoli)
	n, err := io.Copy(sum, io.NewSectionReader(file, body.From, body.Len()))
	if err == nil && (n != body.Len() || sum.Sum32() != p.BodyCRC) {
		err = fmt.Errorf("bytes %d to %d do not match their CRC in the journal: %w",
			body.From, body.To, storage.ErrCorrupt)
	}
	return err
}
