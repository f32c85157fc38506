package compression

import (
	"io"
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

// checkZstd applies the rules of RFC 8878, section 3.1.1.3, that Go's decoder does not enforce.
func checkZstd(frame, plain []byte) error {
	// Decoding all sequences again is slow, and only needed to find the distance 0. Unless its
	// sequence starts a block, it directly follows a match of distance 1. Go's decoder then repeats
	// one byte for both matches.
	const minMatch = 3
	if !hasRun(plain, 1+2*minMatch) && checkZstdBlocks(frame, true) == nil {
		return nil
	}
	return checkZstdBlocks(frame, false)
}

func checkZstdBlocks(frame []byte, isQuick bool) error {
	sequences := zstdSequences{recent: [3]uint64{1, 4, 8}, isQuick: isQuick}
	return forEachZstdBlock(frame, func(block []byte) error {
		// Versions of the C library before 1.5.4 refuse both of these sizes.
		const emptyBlock, fullBlock = 2, 128 << 10
		in := cursor{rest: block}
		hasUsualSize := emptyBlock < len(block) && len(block) < fullBlock
		if !hasUsualSize || !skipZstdLiterals(&in) || !sequences.check(&in) || in.isTruncated {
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

// hasZstdWeights checks the table and the stream that code a Huffman tree.
func hasZstdWeights(in *cursor) bool {
	const firstDirect, maxWeight, initialStates = 128, 11, 2
	size := in.readNumber(1)
	if size >= firstDirect {
		return true
	}
	tree := cursor{rest: in.take(size)}
	// The C library has no room for impossible weights, even if they are not used.
	d, ok := readDistribution(&tree, maxWeight+1)
	// Go's decoder takes a missing state for 0.
	return ok && openBitStream(tree.rest).unread >= initialStates*d.accuracy
}
