package wire

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"net"

	"github.com/malachilog/malachi/storage"
)

// StreamProtocol names the replication stream. The primary sends ShipRequest frames, and the
// follower answers each with a ShipResponse frame, in order. A frame is a little-endian 32-bit
// length and a protobuf message.
const StreamProtocol = "malachi-replication/1"

const (
	maxFrameBytes = 2 * storage.MaxBatchBytes
	// frameBufferBytes is the size up to which a frame takes one read, and a batch is copied.
	frameBufferBytes = 16 << 10
	// maxCopiedBytes is the size at which a frameWriter's buffer is written.
	maxCopiedBytes = 256 << 10
)

// frameWriter gathers the pieces of a frame, so that a TCP connection sends them in one system
// call.
type frameWriter struct {
	out    io.Writer
	buf    []byte // empty; the memory for headers and small batches
	listed int    // so many bytes of the buffer are in pieces
	pieces net.Buffers
	unsent net.Buffers // a field, because it would escape to the heap
}

// addBatch adds data after the buffered bytes b, and returns the buffer.
func (w *frameWriter) addBatch(b, data []byte) []byte {
	if len(data) <= frameBufferBytes {
		return append(b, data...)
	}
	w.pieces = append(w.pieces, b[w.listed:], data)
	w.listed = len(b)
	return b
}

// flush writes the pieces, and then the rest of the buffer b.
func (w *frameWriter) flush(b []byte) error {
	if len(b) > w.listed {
		w.pieces = append(w.pieces, b[w.listed:])
	}
	w.unsent = w.pieces
	_, err := w.unsent.WriteTo(w.out)
	clear(w.pieces)
	*w = frameWriter{out: w.out, buf: b[:0], pieces: w.pieces[:0]}
	return err
}

// readFrame reads the message of the next frame, into buf if that is large enough.
func readFrame(r *bufio.Reader, buf []byte) ([]byte, error) {
	n, err := peekFrameSize(r)
	if err != nil {
		return nil, err
	}
	_, _ = r.Discard(4) // peeked
	if n > cap(buf) {
		buf = make([]byte, n+n/4) // slices.Grow would copy the previous frame
	}
	buf = buf[:n]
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
