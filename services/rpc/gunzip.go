package rpc

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"runtime"

	"connectrpc.com/connect/v2/connectgzip"
	"github.com/klauspost/compress/flate"
	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zlib"
	"github.com/klauspost/compress/zstd"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/admission"
)

// maxGzipRatio is the most by which deflate can shrink data.
const maxGzipRatio = 1032

// maxZstdWindow bounds the memory of a zstd decoder. RFC 9659 sets this limit for HTTP.
const maxZstdWindow = 8 << 20

// The supported values of Content-Encoding and Grpc-Encoding.
const (
	gzipEncoding    = "gzip"
	zstdEncoding    = "zstd"
	deflateEncoding = "deflate"
)

// isZlib reports whether data starts with the header of RFC 1950.
func isZlib(data []byte) bool {
	return len(data) >= 2 && data[0]&0x8f == 8 && binary.BigEndian.Uint16(data)%31 == 0
}

// detectEncoding returns the compression of a message, or "" if it has none. Only the message of a
// Method may use zstd or deflate, because other protobuf messages can start like them.
func detectEncoding(data []byte, ofMethod bool) string {
	switch {
	case isGzip(data):
		return gzipEncoding
	case ofMethod && bytes.HasPrefix(data, []byte("\x28\xb5\x2f\xfd")):
		return zstdEncoding
	case ofMethod && isZlib(data):
		return deflateEncoding
	}
	return ""
}

// requestEncoding lets the requests of a Method use another compression, which the codec undoes as
// with deferredGzip. The responses of a Method are never compressed.
type requestEncoding string

// Name implements connect.Compressor.
func (e requestEncoding) Name() string { return string(e) }

// Compress implements connect.Compressor.
func (requestEncoding) Compress(io.Writer) (io.WriteCloser, error) { return nil, errors.ErrUnsupported }

// Decompress implements connect.Compressor.
func (requestEncoding) Decompress(src io.Reader) (io.ReadCloser, error) {
	return passThrough{src}, nil
}

// passThrough is a decompressor that changes nothing. Connect copies its output to a second buffer.
type passThrough struct{ io.Reader }

// Close frees a large first buffer, because only one is reserved.
func (p passThrough) Close() error {
	if buf, ok := p.Reader.(*bytes.Buffer); ok && buf.Cap() >= largeBodyBytes {
		*buf = bytes.Buffer{}
	}
	return nil
}

// isGzip reports whether data starts like gzip. No protobuf message or JSON text does.
func isGzip(data []byte) bool { return bytes.HasPrefix(data, []byte("\x1f\x8b\x08")) }

// deferredGzip is Connect's gzip compressor, but leaves decompression to the codecs. Connect gives
// a decompressor no context, so it could not reserve memory or apply the caller's limit.
type deferredGzip struct{ *connectgzip.Compressor }

// Decompress implements connect.Compressor.
func (deferredGzip) Decompress(src io.Reader) (io.ReadCloser, error) {
	if buffered, ok := src.(*bytes.Buffer); ok && !isGzip(buffered.Bytes()) {
		return nil, gzip.ErrHeader
	}
	return passThrough{src}, nil
}

// gunzip decompresses requests. It reuses its decoders, and limits how many work at a time.
type gunzip chan *decoder

func newGunzip() gunzip {
	g := make(gunzip, runtime.GOMAXPROCS(0))
	for range cap(g) {
		g <- new(decoder)
	}
	return g
}

// decoder decompresses one request at a time.
type decoder struct {
	src  bytes.Reader
	gzip gzip.Reader
	// zstd is created on first use. It keeps its window, because a frame of a few bytes can demand
	// maxZstdWindow.
	zstd *zstd.Decoder
}

// open returns a reader of the decompressed data, which is valid until the next call.
func (d *decoder) open(encoding string, data []byte) (_ io.Reader, err error) {
	switch d.src.Reset(data); {
	case encoding == gzipEncoding:
		return &d.gzip, d.gzip.Reset(&d.src)
	case encoding == zstdEncoding && d.zstd != nil:
		return d.zstd, d.zstd.Reset(&d.src)
	case encoding == zstdEncoding: // without concurrency it starts no goroutine, and needs no Close
		d.zstd, err = zstd.NewReader(&d.src, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true),
			zstd.WithDecoderMaxWindow(maxZstdWindow), zstd.WithDecoderMaxMemory(maxZstdWindow))
		return d.zstd, err
	case isZlib(data):
		return zlib.NewReader(&d.src)
	}
	return flate.NewReader(&d.src), nil // some senders omit the zlib header
}

// openMessage returns the plain bytes of a message that Connect has received.
func (g gunzip) openMessage(ctx context.Context, src io.Reader) (*bytes.Buffer, error) {
	buf, ok := src.(*bytes.Buffer)
	if !ok {
		data, err := io.ReadAll(src)
		if err != nil {
			return nil, err // unwrapped, because Connect compares its errors by identity
		}
		buf = bytes.NewBuffer(data)
	}
	ticket, encoding := bodyOf(ctx).ticket, detectEncoding(buf.Bytes(), bodyOf(ctx).ofMethod)
	if ticket == nil {
		return buf, nil
	}
	if encoding == "" { // the message of a GET request has not passed through the body
		return buf, wrapRefusal(ticket.Arrived(ctx, int64(buf.Len())))
	}
	plain, err := g.inflate(ctx, ticket, encoding, buf.Bytes(), 0)
	return bytes.NewBuffer(plain), err
}

// inflate returns the decompressed data, within the ticket's limit and reservation. For large data
// it also reserves workspace bytes.
func (g gunzip) inflate(
	ctx context.Context, ticket *admission.Ticket, encoding string, data []byte, workspace int64,
) ([]byte, error) {
	// The trailer of gzip has the size of the last member, which is usually the only one.
	size := 0
	if encoding == gzipEncoding && len(data) >= 4 {
		size = min(int(binary.LittleEndian.Uint32(data[len(data)-4:])), maxGzipRatio*len(data))
	}
	if ticket.CheckSize(ctx, int64(size)) != nil {
		size = 0 // too large, or not a trailer: measure tells which
	}
	for {
		if size >= largeBodyBytes {
			if err := ticket.Prepay(ctx, int64(size)+workspace); err != nil {
				return nil, wrapRefusal(err)
			}
		}
		if err := ticket.Reserve(ctx, size); err != nil {
			return nil, wrapRefusal(err)
		}
		out := make([]byte, size)
		actual, err := g.measure(encoding, data, out, ticket.MaxSize())
		if refusal := ticket.Arrived(ctx, actual); refusal != nil {
			return nil, wrapRefusal(refusal)
		}
		if err != nil {
			return nil, Fail(v1.Reason_INVALID_ARGUMENT, nil, "the body is not valid %s: %v", encoding, err)
		}
		if int(actual) <= size {
			return out[:actual], nil
		}
		size = int(actual)
	}
}

// measure decompresses data into out as far as it fits, and returns its whole size. It stops
// counting just above most. The input is buffered, so a reader is held only for CPU work.
func (g gunzip) measure(encoding string, data, out []byte, most int64) (int64, error) {
	d := <-g
	defer func() {
		d.src.Reset(nil) // lets go of data
		g <- d
	}()
	r, err := d.open(encoding, data)
	if err != nil {
		return 0, err
	}
	n := 0
	for n < len(out) {
		m, err := r.Read(out[n:])
		if n += m; errors.Is(err, io.EOF) {
			return int64(n), nil
		} else if err != nil {
			return int64(n), err
		}
	}
	rest, err := io.Copy(io.Discard, io.LimitReader(r, most+1-int64(n)))
	return int64(n) + rest, err
}
