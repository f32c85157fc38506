package rpc

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"

	"connectrpc.com/connect/v2/connectgzip"
	"github.com/klauspost/compress/gzip"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc/decompress"
)

// maxGzipRatio is the most by which deflate can shrink data.
const maxGzipRatio = 1032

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

// deferredGzip is Connect's gzip compressor, but leaves decompression to the codecs. Connect gives
// a decompressor no context, so it could not reserve memory or apply the caller's limit.
type deferredGzip struct{ *connectgzip.Compressor }

// Decompress implements connect.Compressor.
func (deferredGzip) Decompress(src io.Reader) (io.ReadCloser, error) {
	if buffered, ok := src.(*bytes.Buffer); ok && !decompress.IsGzip(buffered.Bytes()) {
		return nil, gzip.ErrHeader
	}
	return passThrough{src}, nil
}

// gunzip decompresses requests within their reservations.
type gunzip decompress.Pool

func newGunzip() gunzip { return gunzip(decompress.NewPool()) }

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
	ticket, encoding := bodyOf(ctx).ticket, decompress.Detect(buf.Bytes(), bodyOf(ctx).ofMethod)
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
	if encoding == decompress.Gzip && len(data) >= 4 {
		size = min(int(binary.LittleEndian.Uint32(data[len(data)-4:])), maxGzipRatio*len(data))
	}
	if ticket.CheckSize(ctx, int64(size)) != nil {
		size = 0 // too large, or not a trailer: Measure tells which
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
		actual, err := decompress.Pool(g).Measure(encoding, data, out, ticket.MaxSize())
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
