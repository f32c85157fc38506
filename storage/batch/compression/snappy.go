package compression

import (
	"bytes"
	"encoding/binary"
	"io"
	"math/bits"

	"github.com/klauspost/compress/s2"
)

// The Java client wraps Snappy blocks in the framing of the xerial library.
const (
	xerialMagic  = "\x82SNAPPY\x00"
	xerialHeader = xerialMagic + "\x00\x00\x00\x01\x00\x00\x00\x01" // its version, and the oldest compatible one
)

// forEachSnappyBlock visits the blocks of xerial's framing, or else the frame as one block.
func forEachSnappyBlock(frame []byte, visit func(block []byte) error) error {
	if !bytes.HasPrefix(frame, []byte(xerialMagic)) {
		return visit(frame)
	}
	blocks, isKnown := bytes.CutPrefix(frame, []byte(xerialHeader))
	if !isKnown {
		return errHeader
	}
	for in := (cursor{rest: blocks}); len(in.rest) > 0; {
		size := bits.ReverseBytes32(uint32(in.readNumber(4)))
		block := in.take(uint64(size))
		if in.isTruncated {
			return errLength
		}
		if err := visit(block); err != nil {
			return err
		}
	}
	return nil
}

func decodeSnappy(dst, frame []byte) (size int, _ error) {
	err := forEachSnappyBlock(frame, func(block []byte) error {
		n, err := s2.DecodedLen(block)
		if err != nil {
			return err
		}
		if n > len(dst)-size {
			return io.ErrShortBuffer
		}
		_, err = s2.Decode(dst[size:size+n], block)
		size += n
		return err
	})
	return size, err
}

// checkSnappyBlock refuses the extension of S2, in which the distance 0 repeats the previous one.
func checkSnappyBlock(block []byte) error {
	const literal, nearCopy, midCopy, farCopy = 0, 1, 2, 3
	const firstLongLiteral = 60 // from here on, the tag counts the bytes of the length
	_, n := binary.Uvarint(block)
	if n <= 0 || block[n-1] == 0 { // the block is empty, or its size is padded
		return errBlock
	}
	in := cursor{rest: block[n:]}
	for len(in.rest) > 0 {
		var distance uint64
		switch tag := in.readNumber(1); tag & 3 {
		case literal:
			length := tag >> 2
			if length >= firstLongLiteral {
				length = in.readNumber(length - firstLongLiteral + 1)
			}
			in.take(length + 1)
			continue
		case nearCopy:
			distance = tag>>5<<8 | in.readNumber(1)
		case midCopy:
			distance = in.readNumber(2)
		case farCopy:
			distance = in.readNumber(4)
		}
		if distance == 0 {
			return errBlock
		}
	}
	return in.checkEnd()
}
