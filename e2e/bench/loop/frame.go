// Package loop is the bare quorum loop: the least code that replicates with a quorum of fsyncs.
// Each node has one recycled file, direct I/O and group commit. Followers are pipelined, and every
// node checks a CRC32C. It has no elections, index, topics, retention or reads, so it shows what
// this machine allows a Go program.
package loop

import (
	"bufio"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
)

// A frame starts with four 32-bit numbers: payload length, record count, CRC32C and ID. The payload
// holds the records, each after its 32-bit length.
const (
	headerBytes     = 16
	maxPayloadBytes = 4 << 20
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func writeHeader(frame []byte, records int, id uint32) {
	binary.LittleEndian.PutUint32(frame, uint32(len(frame)-headerBytes))
	binary.LittleEndian.PutUint32(frame[4:], uint32(records))
	binary.LittleEndian.PutUint32(frame[8:], crc32.Checksum(frame[headerBytes:], castagnoli))
	binary.LittleEndian.PutUint32(frame[12:], id)
}

func frameID(frame []byte) uint32 { return binary.LittleEndian.Uint32(frame[12:]) }

func readFrame(r *bufio.Reader) ([]byte, error) {
	header, err := r.Peek(headerBytes)
	if err != nil {
		return nil, err
	}
	n := int(binary.LittleEndian.Uint32(header))
	if n > maxPayloadBytes {
		return nil, errors.New("frame is too large")
	}
	frame := make([]byte, headerBytes+n)
	if _, err := io.ReadFull(r, frame); err != nil {
		return nil, err
	}
	if crc32.Checksum(frame[headerBytes:], castagnoli) != binary.LittleEndian.Uint32(frame[8:]) {
		return nil, errors.New("frame has a wrong checksum")
	}
	return frame, nil
}
