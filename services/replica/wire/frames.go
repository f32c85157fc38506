package wire

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// StreamProtocol names the replication stream. The primary sends ShipRequest frames, and the
// follower answers each with a ShipResponse frame, in order. A frame is a little-endian 32-bit
// length and a protobuf message.
const StreamProtocol = "malachi-replication/1"

const (
	maxFrameBytes = 2 * storage.MaxBatchBytes
	// frameBufferBytes is the size up to which a frame takes one system call. Larger batches bypass
	// the buffer.
	frameBufferBytes = 16 << 10
)

// readFrame reads the message of the next frame, into buf if that is large enough.
func readFrame(r *bufio.Reader, buf []byte) ([]byte, error) {
	n, err := peekFrameSize(r)
	if err != nil {
		return nil, err
	}
	_, _ = r.Discard(4) // peeked
	buf = slices.Grow(buf[:0], n)[:n]
	_, err = io.ReadFull(r, buf)
	return buf, err
}

// peekFrameSize waits for the next frame, and returns the size of its message.
func peekFrameSize(r *bufio.Reader) (int, error) {
	head, err := r.Peek(4)
	if err != nil {
		return 0, err
	}
	n := int(binary.LittleEndian.Uint32(head))
	if n > maxFrameBytes {
		return 0, fmt.Errorf("frame of %d bytes: %w", n, storage.ErrTooLarge)
	}
	return n, nil
}
