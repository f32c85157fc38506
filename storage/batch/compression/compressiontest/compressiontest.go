// Package compressiontest makes the records and frames of Kafka batches for tests. Its encoders
// write to memory with valid options, so it ignores their errors.
package compressiontest

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"slices"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/s2"
	"github.com/klauspost/compress/snappy/xerial"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"

	"github.com/malachilog/malachi/storage/batch/compression"
)

// Frame is the compressed records of a Kafka batch.
type Frame struct {
	Name  string
	Codec compression.Codec
	Data  []byte
}

// zeros is the length of the run with which the result of MakeRecords ends.
const zeros = 200

// MakeRecords returns n records in Kafka's encoding. They have no keys, and compress well.
func MakeRecords(n int) (plain []byte) {
	for i := range int64(n) {
		value := fmt.Appendf(nil, `{"order":%d,"status":"paid","total":%d}`, i*7919%1000, i*i*i)
		if i == int64(n-1) {
			value = make([]byte, zeros)
		}
		body := binary.AppendVarint(binary.AppendVarint([]byte{0, 0}, i), -1)
		body = append(binary.AppendVarint(body, int64(len(value))), value...)
		body = append(body, 0) // no headers
		plain = append(binary.AppendVarint(plain, int64(len(body))), body...)
	}
	return plain
}

type encoder interface {
	io.WriteCloser
	Reset(io.Writer)
}

func encode(e encoder, plain []byte) []byte {
	var out bytes.Buffer
	e.Reset(&out)
	_, _ = e.Write(plain)
	_ = e.Close()
	return out.Bytes()
}

func encodeLZ4(plain []byte, options ...lz4.Option) []byte {
	w := lz4.NewWriter(nil)
	_ = w.Apply(append([]lz4.Option{lz4.BlockSizeOption(lz4.Block64Kb), lz4.ChecksumOption(false)}, options...)...)
	return encode(w, plain)
}

func encodeZstd(plain []byte, options ...zstd.EOption) []byte {
	w, _ := zstd.NewWriter(nil, append(options, zstd.WithEncoderConcurrency(1), zstd.WithEncoderCRC(false))...)
	return encode(w, plain)
}

// ListStandard returns frames of each codec, with the options that clients use.
func ListStandard(plain []byte) []Frame {
	return []Frame{
		{"gzip", compression.Gzip, encode(gzip.NewWriter(nil), plain)},
		{"snappy", compression.Snappy, s2.EncodeSnappy(nil, plain)},
		{"xerial", compression.Snappy, xerial.Encode(nil, plain)},
		{"lz4", compression.LZ4, encodeLZ4(plain)},
		{"lz4 with checksums", compression.LZ4, encodeLZ4(plain, lz4.ChecksumOption(true),
			lz4.BlockChecksumOption(true), lz4.BlockSizeOption(lz4.Block4Mb))},
		{"zstd", compression.Zstd, encodeZstd(plain, zstd.WithSingleSegment(false))},
		{"zstd in one segment", compression.Zstd, encodeZstd(plain, zstd.WithSingleSegment(true))},
	}
}

// ListNonstandard returns frames that Go's libraries decode, but Java or librdkafka may not. plain
// must come from MakeRecords, and be shorter than 64 KiB.
func ListNonstandard(plain []byte) []Frame {
	const skippable = "\x50\x2a\x4d\x18\x00\x00\x00\x00"
	const lz4Header, linkedHeader = "\x04\x22\x4d\x18\x60\x40\x82", "\x04\x22\x4d\x18\x40\x40\xc0"
	head, tail := plain[:len(plain)-zeros], plain[len(plain)-zeros:]
	headLZ4 := encodeLZ4(head)
	// The block has one literal, and a match of 199 bytes. The end mark follows it.
	const lastMatch = "\x05\x00\x00\x00" + "\x1f\x00\x01\x00\xb4" + "\x00\x00\x00\x00"
	// The block has one literal, a copy of 4 bytes, and a repeat of 195.
	const repeat = "\x00\x00\x00\x09" + "\xc8\x01" + "\x00\x00" + "\x01\x01" + "\x15\x00\xbb"
	oldXerial := xerial.Encode(nil, plain)
	clear(oldXerial[8:16])
	members := slices.Concat(encode(gzip.NewWriter(nil), head), encode(gzip.NewWriter(nil), tail))
	return []Frame{
		{"gzip with two members", compression.Gzip, members},
		{"snappy with a repeat of S2", compression.Snappy, append(xerial.Encode(nil, head), repeat...)},
		{"xerial of version 0", compression.Snappy, oldXerial},
		{"lz4 with two frames", compression.LZ4, slices.Concat(headLZ4, encodeLZ4(tail))},
		{"lz4 after a skippable frame", compression.LZ4, append([]byte(skippable), encodeLZ4(plain)...)},
		{"lz4 with linked blocks", compression.LZ4, append([]byte(linkedHeader), encodeLZ4(plain)[len(lz4Header):]...)},
		{"lz4 that ends with a match", compression.LZ4, slices.Concat(headLZ4[:len(headLZ4)-4], []byte(lastMatch))},
		{"zstd with two frames", compression.Zstd, slices.Concat(encodeZstd(head), encodeZstd(tail))},
	}
}

// ListIrregular returns frames that a write must not contain, but a stored batch can. plain is as
// in ListNonstandard.
func ListIrregular(plain []byte) []Frame {
	// The block has one sequence. It copies 3 bytes from the latest distance, which is 1, minus 1.
	const zeroDistance = "\x00\x01\x54\x00\x01\x00\x03"
	// The block has 7 literals. The stream of their tree's weights has one of its two states.
	const truncatedWeights = "\x72\x80\x01\x04\x30\x15\x00\x23\x80\x00"
	return []Frame{
		{"zstd with a large table", compression.Zstd, MakeZstdWithTable(plain, 9)},
		{"zstd with the distance 0", compression.Zstd, makeZstd(plain, 3, zeroDistance)},
		{"zstd with truncated weights", compression.Zstd, makeZstd(plain, 7, truncatedWeights)},
	}
}

// MakeZstdWithTable returns a frame whose table of distances has an accuracy of 8 or 9 bits. Only 8
// is allowed. plain is as in ListNonstandard.
func MakeZstdWithTable(plain []byte, accuracy uint32) []byte {
	// One sequence copies 3 bytes. The first of the table's two symbols has all states but one.
	le, table := binary.LittleEndian, uint16((accuracy-5)|(2<<accuracy-2)<<4|3<<(accuracy+5))
	block := le.AppendUint16([]byte{0, 1, 0b01_10_01_00, 0}, table)
	block = le.AppendUint16(append(block, 0), 1<<accuracy)
	return makeZstd(plain, 3, string(block))
}

// makeZstd returns a frame in which a compressed block stands for the last zeros of plain.
func makeZstd(plain []byte, lastZeros int, block string) []byte {
	const raw, repeated, lastCompressed = 0, 2, 5
	// The header has a window, and the size that a native batch must declare.
	frame := binary.LittleEndian.AppendUint32([]byte("\x28\xb5\x2f\xfd\x80\x50"), uint32(len(plain)))
	addBlock := func(kind, size int, data []byte) {
		frame = slices.Concat(frame, binary.LittleEndian.AppendUint32(nil, uint32(size<<3|kind))[:3], data)
	}
	addBlock(raw, len(plain)-zeros, plain[:len(plain)-zeros])
	addBlock(repeated, zeros-lastZeros, []byte{0})
	addBlock(lastCompressed, len(block), []byte(block))
	return frame
}
