package wire

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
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

var (
	appendsField = (&intrav1.ShipRequest{}).ProtoReflect().Descriptor().Fields().ByName("appends").Number()
	batchesField = (&intrav1.SegmentAppend{}).ProtoReflect().Descriptor().Fields().ByName("batches").Number()
)

// writeAppends writes a ShipRequest frame without copying its batches into a message first. The
// stream identifies the sender and orders the requests, so the other fields are omitted.
func writeAppends(w *bufio.Writer, appends []*intrav1.SegmentAppend) error {
	sizes, total := make([]int, len(appends)), 0
	for i, a := range appends {
		sizes[i] = proto.Size(a)
		total += protowire.SizeTag(appendsField) + protowire.SizeBytes(sizes[i])
	}
	b := binary.LittleEndian.AppendUint32(w.AvailableBuffer(), uint32(total))
	for i, a := range appends {
		var err error
		rest := &intrav1.SegmentAppend{Segment: a.GetSegment(), First: a.GetFirst()}
		if b, err = (proto.MarshalOptions{}).MarshalAppend(appendPrefix(b, appendsField, sizes[i]), rest); err != nil {
			return err
		}
		for _, data := range a.GetBatches() { // Flush reports write errors
			_, _ = w.Write(appendPrefix(b, batchesField, len(data)))
			_, _ = w.Write(data)
			b = w.AvailableBuffer()
		}
	}
	_, _ = w.Write(b)
	return w.Flush()
}

func appendPrefix(b []byte, field protowire.Number, size int) []byte {
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.BytesType), uint64(size))
}

// appendFrame appends the frame of a small message to b.
func appendFrame(b []byte, m proto.Message) ([]byte, error) {
	at := len(b)
	b, err := proto.MarshalOptions{}.MarshalAppend(append(b, 0, 0, 0, 0), m)
	if err == nil {
		binary.LittleEndian.PutUint32(b[at:], uint32(len(b)-at-4))
	}
	return b, err
}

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
