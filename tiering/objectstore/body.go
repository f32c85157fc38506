package objectstore

import (
	"context"
	"errors"
	"hash/crc32"
	"io"
)

// body enforces Get's guarantees on a response stream. It holds a context because it lives for one
// Get. It is not safe for concurrent use.
type body struct {
	ctx  context.Context
	rc   io.ReadCloser
	key  string
	left int64
	crc  uint32
	want Checksum // Full: compared at the end
	err  error    // sticky
}

// NewBody wraps a driver's n-byte response for range r to enforce Get's guarantees. It takes
// ownership of rc.
func NewBody(ctx context.Context, rc io.ReadCloser, r Range, n int64, info Info) io.ReadCloser {
	b := &body{ctx: ctx, rc: rc, key: info.Key, left: n}
	if r.Offset == 0 && n == info.Size && info.Sum.Kind == Full {
		b.want = info.Sum
	}
	return b
}

// Read implements io.Reader.
func (b *body) Read(p []byte) (int, error) {
	if b.err != nil || len(p) == 0 {
		return 0, b.err
	}
	if b.left == 0 {
		b.err = b.verifyAtEOF()
		return 0, b.err
	}
	// net/http closes a canceled connection asynchronously, so its body may still yield any amount.
	if b.ctx.Err() != nil {
		b.err = Fail("get", b.key, ErrUnavailable, context.Cause(b.ctx))
		return 0, b.err
	}
	n, err := b.rc.Read(p[:min(int64(len(p)), b.left)])
	b.left -= int64(n)
	if b.want.Kind == Full {
		b.crc = crc32.Update(b.crc, castagnoli, p[:n])
	}
	if b.left == 0 { // ignore errors after the last byte; the next call reports EOF
		return n, nil
	}
	if err == nil {
		return n, nil
	}
	if b.ctx.Err() != nil {
		err = Fail("get", b.key, ErrUnavailable, context.Cause(b.ctx))
	} else if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		err = failf("get", b.key, ErrUnavailable, "the stream ended %d bytes early", b.left)
	} else if typed := (*Error)(nil); !errors.As(err, &typed) {
		err = Fail("get", b.key, ErrUnavailable, err)
	}
	b.err = err
	return n, err
}

func (b *body) verifyAtEOF() error {
	if b.want.Kind == Full && b.crc != b.want.CRC32C {
		return failf("get", b.key, ErrCorrupt, "CRC32C is %08x, but the store reports %08x", b.crc, b.want.CRC32C)
	}
	return io.EOF
}

// Close implements io.Closer.
func (b *body) Close() error {
	if b.err == nil {
		b.err = failf("get", b.key, ErrInvalid, "read after close")
	}
	return b.rc.Close()
}
