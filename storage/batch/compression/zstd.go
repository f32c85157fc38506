package compression

import (
	"io"
	"math/bits"
	"sync"

	"github.com/klauspost/compress/zstd"
)

// maxZstdWindow is what RFC 8878 asks every decoder to support.
const maxZstdWindow = 8 << 20

// A decoder without concurrency has no goroutine, so the collector may drop idle ones.
var zstdDecoders = sync.Pool{New: func() any {
	d, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true),
		zstd.WithDecoderMaxMemory(maxZstdWindow), zstd.WithDecoderMaxWindow(maxZstdWindow),
		zstd.WithDecodeAllCapLimit(true))
	if err != nil {
		panic("compression: zstd decoder options: " + err.Error()) // constants above, no input
	}
	return d
}}

// forEachZstdBlock checks that frame is exactly one frame without a dictionary, and visits its
// compressed blocks. visit may be nil.
func forEachZstdBlock(frame []byte, visit func(block []byte) error) error {
	const repeated, compressed = 1, 2
	var h zstd.Header
	blocks, err := h.DecodeAndStrip(frame)
	if err != nil || h.Skippable || h.DictionaryID != 0 {
		return errHeader
	}
	in := cursor{rest: blocks}
	for isLast := false; !isLast && !in.isTruncated; {
		head := in.readNumber(3)
		isLast = head&1 != 0
		kind, size := head>>1&3, head>>3
		if kind == repeated {
			size = 1
		}
		if block := in.take(size); kind == compressed && visit != nil {
			// The window of a single segment is its content. Go's decoder rounds it up.
			if h.SingleSegment && size > h.FrameContentSize {
				return errBlock
			}
			if err := visit(block); err != nil {
				return err
			}
		}
	}
	if h.HasCheckSum {
		in.take(4)
	}
	return in.checkEnd()
}

// decodeZstd briefly allocates less than twice len(dst), and a block, if the frame does not fit.
func decodeZstd(dst, frame []byte) (int, error) {
	if err := forEachZstdBlock(frame, nil); err != nil {
		return 0, err
	}
	d := zstdDecoders.Get().(*zstd.Decoder)
	defer zstdDecoders.Put(d)
	out, err := d.DecodeAll(frame, dst[:0]) // the capacity is the limit
	if err != nil {
		return 0, err
	}
	if len(out) > len(dst) {
		return 0, io.ErrShortBuffer
	}
	return copy(dst, out), nil // this moves nothing unless the decoder has replaced the buffer
}

// checkZstd applies the limits of RFC 8878, section 3.1.1.3, that Go's decoder does not enforce.
func checkZstd(frame []byte) error {
	return forEachZstdBlock(frame, func(block []byte) error {
		// Versions of the C library before 1.5.4 refuse both of these sizes.
		const emptyBlock, fullBlock = 2, 128 << 10
		in := cursor{rest: block}
		hasUsualSize := emptyBlock < len(block) && len(block) < fullBlock
		if !hasUsualSize || !skipZstdLiterals(&in) || !hasZstdSequences(&in) || in.isTruncated {
			return errBlock
		}
		return nil
	})
}

// skipZstdLiterals reports whether a block has enough literals for its Huffman streams.
func skipZstdLiterals(in *cursor) bool {
	const raw, repeated, withTree = 0, 1, 2
	const minForFourStreams = 6
	first := in.readNumber(1)
	kind, format := first&3, first>>2&3
	if kind == raw || kind == repeated {
		size := first >> 3
		if format&1 != 0 {
			size = first>>4 | in.readNumber(1+format/2)<<4
		}
		if kind == repeated {
			size = 1
		}
		in.take(size)
		return true
	}
	width := [...]uint64{10, 10, 14, 18}[format] // of each of the two sizes
	sizes := first>>4 | in.readNumber((2*width-4)/8)<<4
	literals, coded := sizes&(1<<width-1), cursor{rest: in.take(sizes >> width)}
	if kind == withTree && !hasZstdWeights(&coded) {
		return false
	}
	return literals >= minForFourStreams || (format == 0 && literals > 0)
}

// hasZstdWeights reports whether the table that codes a Huffman tree has only possible weights.
// The C library has no room for others, even if they are not used.
func hasZstdWeights(in *cursor) bool {
	const firstDirect, maxWeight = 128, 11
	if in.readNumber(1) >= firstDirect {
		return true
	}
	_, symbols := skipZstdTable(in)
	return symbols <= maxWeight+1
}

// hasZstdSequences reports whether the tables of a block's sequences are within their limits.
func hasZstdSequences(in *cursor) bool {
	const oneSymbol, described = 1, 2
	switch count := in.readNumber(1); {
	case count == 0:
		return true
	case count == 255:
		in.take(2)
	case count >= 128:
		in.take(1)
	}
	modes := in.readNumber(1)
	// The tables are for the lengths of literals, the distances, and the lengths of matches.
	for i, limit := range [...]struct{ accuracy, symbols int }{{9, 36}, {8, 32}, {9, 53}} {
		switch modes >> (6 - 2*i) & 3 {
		case oneSymbol:
			in.take(1)
		case described:
			if accuracy, symbols := skipZstdTable(in); accuracy > limit.accuracy || symbols > limit.symbols {
				return false
			}
		}
	}
	return true
}

// skipZstdTable reads the description of an FSE table: see RFC 8878, section 4.1.1.
func skipZstdTable(in *cursor) (accuracy, symbols int) {
	var pending, pendingBits int
	readBits := func(n int) int {
		for ; pendingBits < n; pendingBits += 8 {
			pending |= int(in.readNumber(1)) << pendingBits
		}
		value := pending & (1<<n - 1)
		pending >>= n
		pendingBits -= n
		return value
	}
	accuracy = readBits(4) + 5
	for points := 1 << accuracy; points > 0 && !in.isTruncated; symbols++ {
		// The value is from 0 to points+1. The unused codes let the lowest values save a bit.
		width := bits.Len(uint(points + 1))
		short := 1<<width - 1 - (points + 1)
		value := readBits(width - 1)
		if value >= short && readBits(1) == 1 {
			value += 1<<(width-1) - short
		}
		switch probability := value - 1; probability {
		case -1: // less than one
			points--
		case 0: // the number of further zeros follows
			for zeros := 3; zeros == 3; symbols += zeros {
				zeros = readBits(2)
			}
		default:
			points -= probability
		}
	}
	return accuracy, symbols
}
