// Package compression decodes the compressed records of a Kafka batch, and checks that every
// Kafka client can decode them too.
//
// Go's decoders accept more than the libraries of the Java client and of librdkafka do. A frame
// that is stored unchanged would stop those consumers permanently, so it must be standard: it must
// pass both Decode and Check. Standard frames are a subset of each format, which includes what
// Kafka's clients write. ../FORMAT.md lists the rules.
//
// The package does no I/O, starts no goroutines, and is safe for concurrent use. Its decoders are
// pooled, and allocate no window: their memory does not depend on what a frame declares.
package compression

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/klauspost/compress/gzip"
)

// Codec is a compression codec, with its number in Kafka's protocol.
type Codec uint8

// Kafka's codecs.
const (
	None Codec = iota
	Gzip
	Snappy
	LZ4
	Zstd
)

// String returns the codec's value of compression.type.
func (c Codec) String() string {
	if c > Zstd {
		return fmt.Sprintf("codec(%d)", uint8(c))
	}
	return [...]string{"uncompressed", "gzip", "snappy", "lz4", "zstd"}[c]
}

var (
	errHeader   = errors.New("the frame's header is not standard")
	errBlock    = errors.New("a block of the frame is not standard")
	errLength   = errors.New("the frame is truncated, or has trailing data")
	errChecksum = errors.New("the frame fails its checksum")
)

// Decode decompresses one frame to the start of dst, and returns its size. It fails if dst is too
// short, and can overwrite all of dst.
func (c Codec) Decode(dst, frame []byte) (int, error) {
	dst = dst[:len(dst):len(dst)]
	switch c {
	case None:
		if len(frame) > len(dst) {
			return 0, io.ErrShortBuffer
		}
		return copy(dst, frame), nil
	case Gzip:
		return decodeGzip(dst, frame)
	case Snappy:
		return decodeSnappy(dst, frame)
	case LZ4:
		return decodeLZ4(dst, frame)
	case Zstd:
		return decodeZstd(dst, frame)
	}
	return 0, errHeader
}

// Check applies the rules that only a write must spend time on. plain is what Decode has made of
// the frame.
func (c Codec) Check(frame, plain []byte) error {
	switch c {
	case Snappy:
		return forEachSnappyBlock(frame, checkSnappyBlock)
	case LZ4:
		return checkLZ4(frame, plain)
	case Zstd:
		return checkZstd(frame)
	}
	return nil
}

// cursor reads from a frame. Past the end, it returns zeros.
type cursor struct {
	rest        []byte
	isTruncated bool
}

func (c *cursor) take(n uint64) []byte {
	if n > uint64(len(c.rest)) {
		c.rest, c.isTruncated = nil, true
		return nil
	}
	taken := c.rest[:n]
	c.rest = c.rest[n:]
	return taken
}

// readNumber reads a little-endian number of up to 8 bytes.
func (c *cursor) readNumber(size uint64) (n uint64) {
	for i, b := range c.take(size) {
		n |= uint64(b) << (8 * i)
	}
	return n
}

func (c *cursor) checkEnd() error {
	if c.isTruncated || len(c.rest) > 0 {
		return errLength
	}
	return nil
}

// gzipPrefix has the magic, the method and no flags.
const gzipPrefix = "\x1f\x8b\x08\x00"

type gzipDecoder struct {
	source bytes.Reader
	reader gzip.Reader
	excess [1]byte
}

var gzipDecoders = sync.Pool{New: func() any { return new(gzipDecoder) }}

// decodeGzip allows only one member, because librdkafka ignores any others.
func decodeGzip(dst, frame []byte) (size int, err error) {
	if !bytes.HasPrefix(frame, []byte(gzipPrefix)) {
		return 0, errHeader
	}
	d := gzipDecoders.Get().(*gzipDecoder)
	defer gzipDecoders.Put(d)
	defer d.source.Reset(nil) // lets go of the frame
	d.source.Reset(frame)
	if err := d.reader.Reset(&d.source); err != nil {
		return 0, err
	}
	d.reader.Multistream(false)
	for err == nil && size <= len(dst) {
		room := dst[size:]
		if len(room) == 0 { // the reader verifies the checksum only when it meets the end
			room = d.excess[:]
		}
		var n int
		n, err = d.reader.Read(room)
		size += n
	}
	switch {
	case size > len(dst):
		return 0, io.ErrShortBuffer
	case err != io.EOF:
		return 0, err
	case d.source.Len() > 0:
		return 0, errLength
	}
	return size, nil
}
