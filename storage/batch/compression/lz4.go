package compression

import (
	"encoding/binary"
	"math/bits"

	"github.com/pierrec/lz4/v4"
)

const (
	lz4Magic = 0x184d2204
	// lz4Required is version 1 with independent blocks. The Java client supports no others.
	lz4Required = 0x60
	// These flags are optional.
	lz4BlockSums, lz4ContentSize, lz4ContentSum = 0x10, 0x08, 0x04
	// lz4Stored marks the size of a block that is not compressed.
	lz4Stored = 1 << 31
)

// lz4Frame reads the blocks of a frame. The library's own reader would allocate two blocks of the
// declared size, which can be 4 MiB.
type lz4Frame struct {
	cursor
	flags, contentSize uint64
	maxBlock           int
}

type lz4Block struct {
	data     []byte
	isStored bool
	sum      uint64
}

func openLZ4(frame []byte) (f lz4Frame, _ error) {
	f.rest = frame
	magic := f.readNumber(4)
	descriptor := f.rest
	f.flags = f.readNumber(1)
	sizeCode := f.readNumber(1)
	if f.flags&lz4ContentSize != 0 {
		f.contentSize = f.readNumber(8)
	}
	descriptor = descriptor[:len(descriptor)-len(f.rest)]
	hasKnownFlags := f.flags&^(lz4BlockSums|lz4ContentSize|lz4ContentSum) == lz4Required
	hasKnownSize := sizeCode&^0x30 == 0x40 // 64 KiB to 4 MiB
	if magic != lz4Magic || !hasKnownFlags || !hasKnownSize || f.readNumber(1) != hashXXH32(descriptor)>>8&0xff {
		return f, errHeader
	}
	f.maxBlock = 1 << (8 + 2*(sizeCode>>4))
	return f, nil
}

// readBlocks yields the blocks before the end mark.
func (f *lz4Frame) readBlocks(yield func(lz4Block) bool) {
	for size := f.readNumber(4); size != 0; size = f.readNumber(4) {
		b := lz4Block{data: f.take(size &^ lz4Stored), isStored: size&lz4Stored != 0}
		if f.flags&lz4BlockSums != 0 {
			b.sum = f.readNumber(4)
		}
		if !yield(b) {
			return
		}
	}
}

func decodeLZ4(dst, frame []byte) (size int, _ error) {
	f, err := openLZ4(frame)
	if err != nil {
		return 0, err
	}
	for b := range f.readBlocks {
		var n int
		if room := dst[size:min(size+f.maxBlock, len(dst))]; b.isStored {
			n, err = None.Decode(room, b.data)
		} else {
			n, err = lz4.UncompressBlock(b.data, room)
		}
		// The Java client takes an empty block for the end of the frame.
		if err != nil || n == 0 || len(b.data) > f.maxBlock {
			return 0, errBlock
		}
		size += n
	}
	if f.flags&lz4ContentSum != 0 {
		f.take(4)
	}
	return size, f.checkEnd()
}

func checkLZ4(frame, plain []byte) error {
	f, err := openLZ4(frame)
	if err != nil {
		return err
	}
	if f.flags&lz4ContentSize != 0 && f.contentSize != uint64(len(plain)) {
		return errLength
	}
	for b := range f.readBlocks {
		if f.flags&lz4BlockSums != 0 && b.sum != hashXXH32(b.data) {
			return errChecksum
		}
		if !b.isStored && !hasLZ4Ending(b.data) {
			return errBlock
		}
	}
	if f.flags&lz4ContentSum != 0 && f.readNumber(4) != hashXXH32(plain) {
		return errChecksum
	}
	return nil
}

// hasLZ4Ending reports whether a block ends with 5 literals, and its last match starts 12 bytes
// before the end. The C library relies on both to copy whole words, and Go's does not.
func hasLZ4Ending(block []byte) bool {
	const minMatch, lastLiterals, lastMatchDistance, distanceBytes = 4, 5, 12, 2
	match := 0
	for at := 0; at < len(block); {
		token := block[at]
		var literals int
		literals, at = readLZ4Length(block, at+1, token>>4)
		if at += literals; at == len(block) {
			return match == 0 || (literals >= lastLiterals && match+literals >= lastMatchDistance)
		}
		match, at = readLZ4Length(block, at+distanceBytes, token&15)
		match += minMatch
	}
	return false
}

// readLZ4Length completes a length from a token. Each part that has its maximum is continued.
func readLZ4Length(block []byte, at int, inToken byte) (length, next int) {
	length = int(inToken)
	for continues := inToken == 15; continues && at < len(block); at++ {
		length += int(block[at])
		continues = block[at] == 255
	}
	return length, at
}

// hashXXH32 is the checksum of LZ4 frames, with the seed 0. The library does not export its own.
func hashXXH32(b []byte) uint64 {
	const p1, p2, p3, p4, p5 = 2654435761, 2246822519, 3266489917, 668265263, 374761393
	le, size, h := binary.LittleEndian, uint32(len(b)), uint32(p5)
	if size >= 16 {
		var v1, v2, v3, v4 uint32 = p1 + p2 - 1<<32, p2, 0, 1<<32 - p1
		for ; len(b) >= 16; b = b[16:] {
			v1 = bits.RotateLeft32(v1+le.Uint32(b[0:4])*p2, 13) * p1
			v2 = bits.RotateLeft32(v2+le.Uint32(b[4:8])*p2, 13) * p1
			v3 = bits.RotateLeft32(v3+le.Uint32(b[8:12])*p2, 13) * p1
			v4 = bits.RotateLeft32(v4+le.Uint32(b[12:16])*p2, 13) * p1
		}
		h = bits.RotateLeft32(v1, 1) + bits.RotateLeft32(v2, 7) + bits.RotateLeft32(v3, 12) + bits.RotateLeft32(v4, 18)
	}
	h += size
	for ; len(b) >= 4; b = b[4:] {
		h = bits.RotateLeft32(h+le.Uint32(b)*p3, 17) * p4
	}
	for _, c := range b {
		h = bits.RotateLeft32(h+uint32(c)*p5, 11) * p1
	}
	h = (h ^ h>>15) * p2
	h = (h ^ h>>13) * p3
	return uint64(h ^ h>>16)
}
