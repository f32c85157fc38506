// Package decompress decodes gzip, zstd, deflate and LZ4 into a buffer that the caller provides. It
// is safe for concurrent use, and starts no goroutines.
package decompress

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"runtime"

	"github.com/klauspost/compress/flate"
	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zlib"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"
)

// maxZstdWindow bounds the memory of a zstd decoder. RFC 9659 sets this limit for HTTP.
const maxZstdWindow = 8 << 20

// The supported values of Content-Encoding and Grpc-Encoding.
const (
	Gzip    = "gzip"
	Zstd    = "zstd"
	Deflate = "deflate"
)

// LZ4 is the LZ4 frame format, which only Kafka batches use.
const LZ4 = "lz4"

// isZlib reports whether data starts with the header of RFC 1950.
func isZlib(data []byte) bool {
	return len(data) >= 2 && data[0]&0x8f == 8 && binary.BigEndian.Uint16(data)%31 == 0
}

// Detect returns the compression of a message, or "" if it has none. It recognizes zstd and deflate
// only if all is true, because some protobuf messages start like them.
func Detect(data []byte, all bool) string {
	switch {
	case IsGzip(data):
		return Gzip
	case all && bytes.HasPrefix(data, []byte("\x28\xb5\x2f\xfd")):
		return Zstd
	case all && isZlib(data):
		return Deflate
	}
	return ""
}

// IsGzip reports whether data starts like gzip. No protobuf message or JSON text does.
func IsGzip(data []byte) bool { return bytes.HasPrefix(data, []byte("\x1f\x8b\x08")) }

// Pool decompresses requests. It reuses its decoders, and limits how many work at a time.
type Pool chan *decoder

// NewPool returns a Pool with one decoder per CPU.
func NewPool() Pool {
	p := make(Pool, runtime.GOMAXPROCS(0))
	for range cap(p) {
		p <- new(decoder)
	}
	return p
}

// decoder decompresses one request at a time.
type decoder struct {
	src  bytes.Reader
	gzip gzip.Reader
	// zstd is created on first use. It keeps its window, because a frame of a few bytes can demand
	// maxZstdWindow.
	zstd *zstd.Decoder
	lz4  *lz4.Reader
}

// open returns a reader of the decompressed data, which is valid until the next call.
func (d *decoder) open(encoding string, data []byte) (_ io.Reader, err error) {
	d.src.Reset(data)
	switch {
	case encoding == Gzip:
		return &d.gzip, d.gzip.Reset(&d.src)
	case encoding == Zstd && d.zstd != nil:
		return d.zstd, d.zstd.Reset(&d.src)
	case encoding == Zstd: // without concurrency it starts no goroutine, and needs no Close
		d.zstd, err = zstd.NewReader(&d.src, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true),
			zstd.WithDecoderMaxWindow(maxZstdWindow), zstd.WithDecoderMaxMemory(maxZstdWindow))
		return d.zstd, err
	case encoding == LZ4:
		if d.lz4 == nil {
			d.lz4 = lz4.NewReader(nil)
		}
		d.lz4.Reset(&d.src)
		return d.lz4, nil
	case isZlib(data):
		return zlib.NewReader(&d.src)
	}
	return flate.NewReader(&d.src), nil // some senders omit the zlib header
}

// Measure decompresses data into out as far as it fits, and returns its whole size. It stops
// counting just above limit. The input is buffered, so a reader is held only for CPU work.
func (p Pool) Measure(encoding string, data, out []byte, limit int64) (int64, error) {
	d := <-p
	defer func() {
		d.src.Reset(nil) // lets go of data
		p <- d
	}()
	r, err := d.open(encoding, data)
	if err != nil {
		return 0, err
	}
	n := 0
	for n < len(out) {
		m, err := r.Read(out[n:])
		n += m
		if errors.Is(err, io.EOF) {
			return int64(n), nil
		} else if err != nil {
			return int64(n), err
		}
	}
	rest, err := io.Copy(io.Discard, io.LimitReader(r, limit+1-int64(n)))
	return int64(n) + rest, err
}
