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

// The kinds of blocks, and of the literals of a compressed block.
const (
	zstdRaw = iota
	zstdRepeated
	zstdCompressed
	zstdTreeless // literals with the Huffman tree of an earlier block
)

// zstdPart is a block, or the literals of a compressed block.
type zstdPart struct {
	kind uint64
	// size is the decoded size, except that a compressed block has only the size of its data.
	size           uint64
	data           []byte
	hasFourStreams bool
}

// forEachZstdBlock checks that frame is exactly one frame without a dictionary, and visits its
// blocks. visit may be nil.
func forEachZstdBlock(frame []byte, visit func(zstdPart) bool) (zstd.Header, error) {
	var h zstd.Header
	blocks, err := h.DecodeAndStrip(frame)
	if err != nil || h.Skippable || h.DictionaryID != 0 {
		return h, errHeader
	}
	in := cursor{rest: blocks}
	for isLast := false; !isLast && !in.isTruncated; {
		head := in.readNumber(3)
		isLast = head&1 != 0
		block := zstdPart{kind: head >> 1 & 3, size: head >> 3}
		block.takeData(&in)
		if !in.isTruncated && visit != nil && !visit(block) {
			return h, errBlock
		}
	}
	if h.HasCheckSum {
		in.take(4)
	}
	return h, in.checkEnd()
}

func (p *zstdPart) takeData(in *cursor) {
	if p.kind == zstdRepeated {
		p.data = in.take(1)
	} else {
		p.data = in.take(p.size)
	}
}

// readZstdLiterals reads the first section of a compressed block.
func readZstdLiterals(in *cursor) zstdPart {
	first := in.readNumber(1)
	literals, format := zstdPart{kind: first & 3}, first>>2&3
	if literals.kind == zstdRaw || literals.kind == zstdRepeated {
		literals.size = first >> 3
		if format&1 != 0 {
			literals.size = first>>4 | in.readNumber(1+format/2)<<4
		}
		literals.takeData(in)
		return literals
	}
	width := [...]uint64{10, 10, 14, 18}[format] // of each of the two sizes
	sizes := first>>4 | in.readNumber((2*width-4)/8)<<4
	literals.size, literals.data = sizes&(1<<width-1), in.take(sizes>>width)
	literals.hasFourStreams = format != 0
	return literals
}

// decodeZstd briefly allocates less than twice len(dst), and a block, if the frame does not fit.
func decodeZstd(dst, frame []byte) (int, error) {
	if _, err := forEachZstdBlock(frame, nil); err != nil {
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

// checkZstd refuses what this program's decoder accepts, but another consumer's decoder may not.
// Those are the C library, and the versions of klauspost/compress in earlier brokers and SDKs.
func checkZstd(frame []byte) error {
	var tables zstdTables
	var largest uint64
	h, err := forEachZstdBlock(frame, func(block zstdPart) bool {
		if block.kind != zstdCompressed {
			return true
		}
		largest = max(largest, block.size)
		return isStandardZstdBlock(block.data, &tables)
	})
	// The window of a single segment is its content. Go's decoder rounds it up.
	if err == nil && h.SingleSegment && largest > h.FrameContentSize {
		return errBlock
	}
	return err
}

func isStandardZstdBlock(block []byte, tables *zstdTables) bool {
	// Versions of the C library before 1.5.4 refuse both of these sizes.
	const emptyBlock, fullBlock = 2, 128 << 10
	in := cursor{rest: block}
	if len(block) <= emptyBlock || len(block) >= fullBlock || !areStandardZstdLiterals(readZstdLiterals(&in)) {
		return false
	}
	sequenceBytes := len(in.rest)
	count, ok := tables.read(&in)
	isCountPadded := count == 0 && sequenceBytes > 1
	return ok && !isCountPadded && !in.isTruncated
}

// areStandardZstdLiterals reports whether there are enough literals for their Huffman streams.
func areStandardZstdLiterals(literals zstdPart) bool {
	const minForFourStreams = 6
	switch {
	case literals.kind == zstdRaw || literals.kind == zstdRepeated:
		return true
	case literals.kind == zstdCompressed && !hasZstdWeights(&cursor{rest: literals.data}):
		return false
	}
	return literals.size >= minForFourStreams || (!literals.hasFourStreams && literals.size > 0)
}

// firstDirectWeights is the lowest first byte of a Huffman tree whose weights are not compressed.
// A lower byte is the size of the weights' table and stream.
const firstDirectWeights = 128

// hasZstdWeights checks the table and the stream that code a Huffman tree.
func hasZstdWeights(in *cursor) bool {
	const maxWeight, maxWeights = 11, 255
	size := in.readNumber(1)
	if size >= firstDirectWeights {
		return true
	}
	tree := cursor{rest: in.take(size)}
	// The C library has no room for impossible weights, even if they are not used.
	d, ok := readDistribution(&tree, maxWeight+1)
	if !ok {
		return false
	}
	var table fseTable
	table.build(&d)
	// Two states take turns until one lacks bits. For klauspost/compress before 1.21, the stream
	// must be empty by then.
	stream := openBitStream(tree.rest)
	state, other := table.start(&stream), table.start(&stream)
	for range maxWeights {
		if int(state.bits) > stream.unread {
			return stream.unread == 0
		}
		state, other = other, table.follow(state, &stream)
	}
	return false
}
