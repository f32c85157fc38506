package retry

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/tiering/objectstore"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Get implements objectstore.Bucket.
func (b *Bucket) Get(ctx context.Context, key string, r objectstore.Range) (io.ReadCloser, objectstore.Info, error) {
	s, info, err := b.openStream(ctx, key, r)
	if err != nil {
		return nil, objectstore.Info{}, err
	}
	n, err := r.Within(key, info.Size)
	if err != nil {
		return nil, objectstore.Info{}, errors.Join(err, s.close())
	}
	o := &body{
		b:      b,
		pauses: b.pauses(),
		ctx:    ctx,
		info:   info,
		next:   r.Offset,
		end:    r.Offset + n,
		stream: s,
		left:   b.cfg.IdleTimeout + b.transferTimeout(n),
	}
	o.whole = r.Offset == 0 && n == info.Size && info.Sum.Kind == objectstore.Full
	return o, info, nil
}

// stream is one response body with its own context, which outlives the attempt that opened it.
type stream struct {
	io.ReadCloser
	cancel context.CancelCauseFunc
}

func (s *stream) close() error {
	err := s.Close()
	s.cancel(nil)
	return err
}

// openStream sends a GET with retries and returns the unread body.
func (b *Bucket) openStream(ctx context.Context, key string, r objectstore.Range) (*stream, objectstore.Info, error) {
	var s *stream
	var info objectstore.Info
	err := b.doWithRetry(ctx, call{op: "get", key: key, idleTimeout: b.cfg.IdleTimeout},
		func(attempt context.Context, _ func()) error {
			// The attempt's context ends with the attempt, the body's must not.
			bctx, cancel := context.WithCancelCause(ctx)
			stop := context.AfterFunc(attempt, func() { cancel(context.Cause(attempt)) })
			rc, i, err := b.inner.Get(bctx, key, r)
			if !stop() && err == nil { // stalled in the same moment
				err = errors.Join(objectstore.Fail("get", key, objectstore.ErrUnavailable, context.Cause(attempt)),
					rc.Close())
			}
			if err != nil {
				cancel(nil)
				return err
			}
			s, info = &stream{ReadCloser: rc, cancel: cancel}, i
			return nil
		})
	return s, info, err
}

// body reads a range, resuming with a new GET when a stream fails. It lives for one Get and is not
// safe for concurrent use.
type body struct {
	b         *Bucket
	ctx       context.Context
	info      objectstore.Info
	next, end int64 // bytes of the object that are still to come
	stream    *stream
	left      time.Duration // remaining time budget of this stream
	failed    int
	pauses    pause.Backoff
	whole     bool // compare with the store's checksum
	crc       uint32
	err       error // sticky
}

// Read implements io.Reader.
func (o *body) Read(p []byte) (int, error) {
	for o.err == nil && len(p) > 0 {
		n, err := o.readWithDeadline(p)
		o.next += int64(n)
		if o.whole {
			o.crc = crc32.Update(o.crc, castagnoli, p[:n])
		}
		switch {
		case n > 0:
			return n, nil // the next read repeats any error
		case err == nil:
		case errors.Is(err, io.EOF):
			o.err = o.verifyAtEOF()
		default:
			o.err = o.resume(err)
		}
	}
	return 0, o.err
}

// readWithDeadline is one read of the stream under the deadlines.
func (o *body) readWithDeadline(p []byte) (int, error) {
	silence := min(o.b.cfg.IdleTimeout, o.left)
	began, s := time.Now(), o.stream
	t := time.AfterFunc(silence, func() { s.cancel(fmt.Errorf("%w: no byte for %v", ErrStalled, silence)) })
	n, err := s.Read(p)
	t.Stop()
	o.left -= time.Since(began)
	return n, err
}

func (o *body) verifyAtEOF() error {
	if o.whole && o.crc != o.info.Sum.CRC32C {
		return objectstore.Fail("get", o.info.Key, objectstore.ErrCorrupt,
			fmt.Errorf("CRC32C is %08x, but the store reports %08x", o.crc, o.info.Sum.CRC32C))
	}
	return io.EOF
}

// resume opens a new stream where the old one failed, or returns the final error.
func (o *body) resume(err error) error {
	o.b.limit.recordStreamError(err)
	o.failed++
	if !errors.Is(err, objectstore.ErrUnavailable) || o.ctx.Err() != nil || o.failed >= o.b.cfg.Attempts ||
		o.next == o.end {
		return withAttempts(err, o.failed)
	}
	_ = o.stream.close() // dead, and there is nothing to lose
	if cause := pause.For(o.ctx, o.pauses.Next()); cause != nil {
		return withAttempts(objectstore.Fail("get", o.info.Key, objectstore.ErrUnavailable, errors.Join(err, cause)),
			o.failed)
	}
	s, info, err := o.b.openStream(o.ctx, o.info.Key, objectstore.Range{Offset: o.next, Length: o.end - o.next})
	if err != nil {
		return err
	}
	if info.Size != o.info.Size || info.ETag != o.info.ETag {
		err := objectstore.Fail("get", o.info.Key, objectstore.ErrCorrupt,
			errors.New("the object was replaced during the read"))
		return errors.Join(err, s.close())
	}
	o.stream, o.left = s, o.b.cfg.IdleTimeout+o.b.transferTimeout(o.end-o.next)
	return nil
}

// Close implements io.Closer.
func (o *body) Close() error {
	if o.err == nil {
		o.err = objectstore.Fail("get", o.info.Key, objectstore.ErrInvalid, errors.New("read after close"))
	}
	return o.stream.close()
}
