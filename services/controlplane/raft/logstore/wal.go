package logstore

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math/bits"
	"strconv"
	"strings"
)

// A write-ahead file consists of blocks, which hold chunks. A record is one batch of writes, in one
// chunk or in several consecutive chunks. See FORMAT.md.
const (
	blockBytes       = 32 << 10
	chunkHeaderBytes = 11
	batchHeaderBytes = 12

	wholeChunk = 5
	firstChunk = 6
	lastChunk  = 8
)

// maxUnsyncedRecords bounds the records that a power loss can find unsynced. Each writer waits for
// the fsync of its record, and the Raft library has four: the step worker, two snapshot workers,
// and the caller that creates or deletes a replica. The limit is twice that number.
const maxUnsyncedRecords = 8

// maxSequenceGap is how far the sequence number of a record can be ahead of the previous readable
// record, if it is to count as evidence of corruption.
const maxSequenceGap = 1 << 16

func walName(number uint64) string { return fmt.Sprintf("%06d.log", number) }

func parseWALName(name string) (number uint64, ok bool) {
	digits, ok := strings.CutSuffix(name, ".log")
	number, err := strconv.ParseUint(digits, 10, 64)
	return number, ok && err == nil
}

// walSummary describes what the store would replay from a write-ahead file.
type walSummary struct {
	number uint64
	// valid is the length of the prefix that consists of valid chunks. closed means that the prefix
	// ends with the marker that the store writes when it closes the file.
	valid  int64
	closed bool
	// The complete records of the prefix have the sequence numbers from first to before next. Both
	// are 0 if there are no such records.
	first, next uint64
	// stranded counts the valid records after the prefix.
	stranded int
}

// chunk is a chunk with a valid checksum.
type chunk struct {
	kind    byte
	payload []byte
}

func (c chunk) startsRecord() bool { return c.kind == wholeChunk || c.kind == firstChunk }
func (c chunk) endsRecord() bool   { return c.kind == wholeChunk || c.kind == lastChunk }
func (c chunk) size() int          { return chunkHeaderBytes + len(c.payload) }

// restOfBlock returns the bytes from a position to the end of its block, or of the file.
func restOfBlock(data []byte, pos int) []byte {
	return data[pos:min(len(data), pos-pos%blockBytes+blockBytes)]
}

// parseChunk parses the chunk at the start of b. The store reuses files, so a chunk with the number
// of another file is a leftover.
func parseChunk(b []byte, number uint64) (_ chunk, ok bool) {
	if len(b) < chunkHeaderBytes || binary.LittleEndian.Uint32(b[7:]) != uint32(number) {
		return chunk{}, false
	}
	kind := b[6]
	end := chunkHeaderBytes + int(binary.LittleEndian.Uint16(b[4:]))
	if kind < wholeChunk || kind > lastChunk || end > len(b) {
		return chunk{}, false
	}
	const maskDelta = 0xa282ead8
	masked := bits.RotateLeft32(crc32.Checksum(b[6:end], castagnoli), 17) + maskDelta
	return chunk{kind, b[chunkHeaderBytes:end]}, masked == binary.LittleEndian.Uint32(b)
}

func encodeEndMarker(number uint64) []byte {
	return binary.LittleEndian.AppendUint32([]byte{6: wholeChunk}, uint32(number+1))
}

// summarizeWAL scans the content of a write-ahead file.
func summarizeWAL(number uint64, data []byte) walSummary {
	s := walSummary{number: number}
	var header []byte // of the current record; it can span chunks
	pos := 0
	for pos < len(data) {
		rest := restOfBlock(data, pos)
		isPadding := blockBytes-pos%blockBytes < chunkHeaderBytes
		if isPadding && isZero(rest) {
			pos += len(rest)
			continue
		}
		if bytes.HasPrefix(rest, encodeEndMarker(number)) {
			pos += chunkHeaderBytes
			s.closed = true
			break
		}
		c, ok := parseChunk(rest, number)
		if !ok {
			break
		}
		pos += c.size()
		if c.startsRecord() {
			header = header[:0]
		}
		header = append(header, c.payload[:min(len(c.payload), batchHeaderBytes-len(header))]...)
		if c.endsRecord() && len(header) == batchHeaderBytes {
			sequence := binary.LittleEndian.Uint64(header)
			if s.first == 0 {
				s.first = sequence
			}
			s.next = sequence + uint64(binary.LittleEndian.Uint32(header[8:]))
		}
	}
	s.valid = int64(pos)
	if !s.closed {
		s.stranded = countStranded(s, data)
	}
	return s
}

// countStranded counts the records that start after the valid prefix. The length of an invalid
// chunk cannot be trusted, so it tries every position.
func countStranded(s walSummary, data []byte) (count int) {
	next := s.next
	for pos := int(s.valid); pos < len(data); {
		c, ok := parseChunk(restOfBlock(data, pos), s.number)
		if !ok {
			pos++
			continue
		}
		pos += c.size()
		if !c.startsRecord() || len(c.payload) < batchHeaderBytes {
			continue
		}
		// A torn record can contain a client's bytes that look like chunks, but no client knows
		// the sequence numbers.
		sequence := binary.LittleEndian.Uint64(c.payload)
		if next == 0 || (sequence >= next && sequence-next <= maxSequenceGap) {
			count++
			next = sequence + 1
		}
	}
	return count
}

// findLoss decides whether write-ahead files have lost durable records, and if so returns the
// number of the affected file. The store's tables hold the records of all files before
// firstUnflushed, and files has the remaining files in order.
func findLoss(firstUnflushed uint64, files []walSummary, floors []Floor) (file uint64, _ error) {
	// The manifest names a file before the file exists, so a crash can leave no file at all.
	if len(files) > 0 && files[0].number != firstUnflushed {
		return firstUnflushed, fmt.Errorf("%w, or the manifest has lost an update", errMissing)
	}
	valid := map[uint64]int64{}
	var next uint64
	for i, f := range files {
		// The store closes and fsyncs a file before it creates the next.
		hasSuccessor := i < len(files)-1
		if (hasSuccessor && !f.closed) || f.stranded > maxUnsyncedRecords {
			return f.number, fmt.Errorf("the record at byte %d is invalid, but later records exist", f.valid)
		}
		if next != 0 && f.first != 0 && f.first != next {
			return f.number, fmt.Errorf("it starts at write %d, but the previous file ends before %d", f.first, next)
		}
		next = max(next, f.next)
		valid[f.number] = f.valid
	}
	for _, floor := range floors {
		length, exists := valid[floor.File]
		switch {
		case floor.File < firstUnflushed || length >= floor.Bytes:
		case exists:
			return floor.File, fmt.Errorf("its valid records end at byte %d, but %d bytes were fsynced",
				length, floor.Bytes)
		default:
			return floor.File, errMissing
		}
	}
	return 0, nil
}
