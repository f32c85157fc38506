package compression

import (
	"bytes"
	"encoding/binary"
	"math/bits"
	"slices"

	"github.com/klauspost/compress/huff0"
)

// DecodeIrregularZstd fills dst exactly from a stored zstd frame that Decode refuses, and reports
// whether it could. Brokers up to 0.8.0 stored native batches whose frames break RFC 8878 in three
// ways, which klauspost/compress before 1.21 tolerates:
//
//   - A sequence has the distance 0, which counts as 1.
//   - The table of distances has an accuracy of 9 bits.
//   - The stream of a Huffman tree's weights lacks initial states, which count as 0.
//
// It is safe for any input, but slow, and it relies on the batch's checksum instead of the frame's.
// Never use it to accept a write.
func DecodeIrregularZstd(dst, frame []byte) bool {
	d := irregularDecoder{out: dst[:0:len(dst)], recent: [3]uint64{1, 4, 8}}
	_, err := forEachZstdBlock(frame, d.decodeBlock)
	return err == nil && len(d.out) == len(dst)
}

// irregularDecoder holds what a block inherits from the earlier blocks of its frame.
type irregularDecoder struct {
	out    []byte // its capacity is the limit
	tree   *huff0.Scratch
	tables zstdTables
	recent [3]uint64 // distances, from the latest
}

func (d *irregularDecoder) hasRoomFor(n uint64) bool { return n <= uint64(cap(d.out)-len(d.out)) }

func (d *irregularDecoder) decodeBlock(block zstdPart) bool {
	if block.kind == zstdRaw || block.kind == zstdRepeated {
		plain, ok := d.decodeLiterals(block)
		d.out = append(d.out, plain...)
		return ok
	}
	in := cursor{rest: block.data}
	literals, ok := d.decodeLiterals(readZstdLiterals(&in))
	count, hasTables := d.tables.read(&in)
	if block.kind != zstdCompressed || !ok || !hasTables || in.isTruncated {
		return false
	}
	if count > 0 {
		literals, ok = d.applySequences(openBitStream(in.rest), count, literals)
	}
	if !ok || !d.hasRoomFor(uint64(len(literals))) {
		return false
	}
	d.out = append(d.out, literals...)
	return true
}

// decodeLiterals fails if the result would not fit into the output.
func (d *irregularDecoder) decodeLiterals(p zstdPart) (_ []byte, ok bool) {
	if !d.hasRoomFor(p.size) {
		return nil, false
	}
	var err error
	streams := p.data
	switch p.kind {
	case zstdRaw:
		return p.data, true
	case zstdRepeated:
		return bytes.Repeat(p.data, int(p.size)), true
	case zstdCompressed:
		if d.tree, streams, err = huff0.ReadTable(p.data, nil); err != nil {
			d.tree, streams, err = huff0.ReadTable(addInitialStates(p.data), nil)
		}
	}
	if err != nil || d.tree == nil {
		return nil, false
	}
	decompress := d.tree.Decoder().Decompress1X
	if p.hasFourStreams {
		decompress = d.tree.Decoder().Decompress4X
	}
	literals, err := decompress(make([]byte, 0, p.size), streams)
	return literals, err == nil && uint64(len(literals)) == p.size
}

// addInitialStates completes the stream of a Huffman tree's weights with zeros. A stream with fewer
// than two states has one byte, and a stream with both has two. It returns nil for other trees.
func addInitialStates(coded []byte) []byte {
	in := cursor{rest: coded}
	size := in.readNumber(1)
	tree := in.take(size)
	if size >= firstDirectWeights || len(tree) < 2 {
		return nil
	}
	table, stream := tree[:size-1], tree[size-1]
	accuracy, unread := int(table[0]&15)+5, bits.Len8(stream)-1
	if unread != 0 && unread != accuracy {
		return nil
	}
	completed := binary.LittleEndian.AppendUint16(nil, uint16(stream)<<(2*accuracy-unread))
	return slices.Concat([]byte{byte(size + 1)}, table, completed, in.rest)
}

// applySequences returns the literals after the last sequence: see RFC 8878, section 3.1.1.4.
func (d *irregularDecoder) applySequences(in bitStream, count uint64, literals []byte) (rest []byte, ok bool) {
	const minMatch = 3
	var tables [fieldCount]fseTable
	var states [fieldCount]fseState
	for field := range tables {
		tables[field].build(&d.tables[field])
		states[field] = tables[field].start(&in)
	}
	for left := count; left > 0; left-- {
		symbol := states[matchDistance].symbol
		value := 1<<symbol + in.read(symbol)
		matched := minMatch + zstdFields[matchLength].completeValue(states[matchLength].symbol, &in)
		copied := zstdFields[literalLength].completeValue(states[literalLength].symbol, &in)
		distance := d.resolveDistance(value, copied > 0)
		if copied > uint64(len(literals)) || distance > uint64(len(d.out))+copied || !d.hasRoomFor(copied+matched) {
			return nil, false
		}
		d.out, literals = append(d.out, literals[:copied]...), literals[copied:]
		for range matched { // a match can overlap its own result
			d.out = append(d.out, d.out[uint64(len(d.out))-distance])
		}
		if left > 1 {
			for _, field := range []int{literalLength, matchLength, matchDistance} {
				states[field] = tables[field].follow(states[field], &in)
			}
		}
	}
	return literals, in.unread == 0
}

// resolveDistance returns the distance of a sequence, and makes it the latest.
func (d *irregularDecoder) resolveDistance(value uint64, hasLiterals bool) uint64 {
	const lastRepeat = 3 // up to this value, a sequence refers to a recent distance
	first, second, third := d.recent[0], d.recent[1], d.recent[2]
	index := value
	if !hasLiterals { // the latest distance would continue the previous match
		index++
	}
	switch {
	case value > lastRepeat:
		d.recent = [3]uint64{value - lastRepeat, first, second}
	case index == 2:
		d.recent = [3]uint64{second, first, third}
	case index == 3:
		d.recent = [3]uint64{third, first, second}
	case index == 4:
		d.recent = [3]uint64{max(first-1, 1), first, second}
	}
	return d.recent[0]
}
