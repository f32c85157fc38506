package keyindex

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"github.com/malachilog/malachi/storage"
)

const (
	version = 1
	// The children of a section are leaves, and those of a directory are sections.
	kindSection, kindDirectory = 1, 2
	nodeHeaderBytes            = 6
	childBytes                 = 48

	// A filter lets about 0.3% of absent keys pass.
	filterBitsPerKey = 12
	filterProbes     = 8

	// MaxReadBytes bounds a block, and the leaves of one section.
	MaxReadBytes = 16 << 20
)

var (
	castagnoli   = crc32.MakeTable(crc32.Castagnoli)
	errMalformed = fmt.Errorf("malformed block in a key index: %w", storage.ErrCorrupt)
)

// Block locates a part of a run. Its checksum is stored with the reference, so the block of another
// run is detected as corrupt.
type Block struct {
	At         uint64
	Bytes, CRC uint32
}

// End returns the position after the block.
func (b Block) End() uint64 { return b.At + uint64(b.Bytes) }

// Read reads and verifies the block. Errors: storage.ErrCorrupt, and those of read.
func (b Block) Read(read ReadFunc) ([]byte, error) {
	if b.Bytes == 0 || b.Bytes > MaxReadBytes {
		return nil, errMalformed
	}
	data, err := read(b.At, int(b.Bytes))
	if err == nil && crc32.Checksum(data, castagnoli) != b.CRC {
		return nil, fmt.Errorf("wrong checksum at byte %d of a key index: %w", b.At, storage.ErrCorrupt)
	}
	return data, err
}

// ReadFunc returns exactly n bytes of a run.
type ReadFunc func(at uint64, n int) ([]byte, error)

// child refers to a block that holds the entries from first to last.
type child struct {
	first, last Entry
	Block
}

// node is an encoded section or directory.
type node struct {
	kind             byte
	children, filter []byte
}

func encodeNode(kind byte, children []child, keys []storage.Position) []byte {
	le := binary.LittleEndian
	out := le.AppendUint32([]byte{version, kind}, uint32(len(children)))
	for _, c := range children {
		for _, e := range [...]Entry{c.first, c.last} {
			out = le.AppendUint64(le.AppendUint64(out, uint64(e.Position)), uint64(e.Offset))
		}
		out = le.AppendUint32(le.AppendUint32(le.AppendUint64(out, c.At), c.Bytes), c.CRC)
	}
	filter := make([]byte, (len(keys)*filterBitsPerKey+7)/8)
	for _, p := range keys {
		for i := range uint32(filterProbes) {
			bit := filterBit(p, i, len(filter))
			filter[bit/8] |= 1 << (bit % 8)
		}
	}
	return append(out, filter...)
}

// filterBit mixes the position first, because the keys of a section share their highest bits.
func filterBit(p storage.Position, probe uint32, filterBytes int) uint64 {
	h := uint64(p) * 0x9e3779b97f4a7c15
	return uint64(uint32(h>>32)+probe*uint32(h)) * uint64(8*filterBytes) >> 32
}

func parseNode(b []byte) (node, error) {
	if len(b) > 0 && b[0] > version {
		return node{}, fmt.Errorf("key index of version %d: %w", b[0], storage.ErrNewerFormat)
	}
	if len(b) < nodeHeaderBytes || (b[1] != kindSection && b[1] != kindDirectory) {
		return node{}, errMalformed
	}
	end := nodeHeaderBytes + childBytes*uint64(binary.LittleEndian.Uint32(b[2:]))
	if end > uint64(len(b)) {
		return node{}, errMalformed
	}
	return node{b[1], b[nodeHeaderBytes:end], b[end:]}, nil
}

func (n node) len() int { return len(n.children) / childBytes }

func (n node) child(i int) child {
	b, le := n.children[i*childBytes:], binary.LittleEndian
	return child{
		Entry{storage.Position(le.Uint64(b)), storage.Offset(le.Uint64(b[8:]))},
		Entry{storage.Position(le.Uint64(b[16:])), storage.Offset(le.Uint64(b[24:]))},
		Block{le.Uint64(b[32:]), le.Uint32(b[40:]), le.Uint32(b[44:])},
	}
}

func (n node) mayHold(p storage.Position) bool {
	for i := uint32(0); i < filterProbes && len(n.filter) > 0; i++ {
		if bit := filterBit(p, i, len(n.filter)); n.filter[bit/8]&(1<<(bit%8)) == 0 {
			return false
		}
	}
	return true
}

// appendEntry encodes an entry of a leaf. from is the first offset of the run.
func appendEntry(leaf []byte, previous, e Entry, from storage.Offset) []byte {
	if e.Position == previous.Position {
		from = previous.Offset
	}
	return binary.AppendUvarint(binary.AppendUvarint(leaf, uint64(e.Position-previous.Position)), uint64(e.Offset-from))
}

// decodeLeaf passes the entries of a leaf to yield, until that returns false.
func decodeLeaf(leaf []byte, from storage.Offset, yield func(Entry) bool) error {
	for e := (Entry{Offset: from}); len(leaf) > 0; {
		position, n := binary.Uvarint(leaf)
		offset, m := binary.Uvarint(leaf[max(n, 0):])
		if n <= 0 || m <= 0 {
			return errMalformed
		}
		leaf = leaf[n+m:]
		if position != 0 {
			e = Entry{e.Position + storage.Position(position), from}
		}
		e.Offset += storage.Offset(offset)
		if !yield(e) {
			break
		}
	}
	return nil
}
