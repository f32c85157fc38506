package healing

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"sync/atomic"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// piecesInFlight is how many pieces one repair reads or holds at a time, from all its sources.
const piecesInFlight = 8

// pieceBytes is small, because an append can wait for the disk to write a piece.
var pieceBytes = min(int64(pageBytes), 1<<20)

// sourceError is the failure of a broker from which a replica is copied.
type sourceError struct {
	error
	broker storage.BrokerID
}

func (e sourceError) Unwrap() error { return e.error }

// copyFrom copies the header and batches of a segment from other brokers. Each reader takes the
// next piece when it is free, so a faster source supplies more. Intact replicas are identical, and
// the caller verifies the result, so mixing them is safe.
func (c *Healer) copyFrom(ctx context.Context, sources []storage.BrokerID, seg *metadata.Segment, w io.WriterAt) error {
	size := Recorded(seg).Bytes
	readers, ctx := each.WithContext(ctx)
	var taken atomic.Int64
	for i := range int(min(cmp.Or(c.deps.Pieces, piecesInFlight), 1+size/pieceBytes)) {
		readers.Go(func() error {
			for ctx.Err() == nil {
				pos := taken.Add(pieceBytes) - pieceBytes
				if pos >= size {
					return nil
				}
				if err := c.copyPiece(ctx, sources[i%len(sources)], seg, pos, w); err != nil {
					return err
				}
			}
			return ctx.Err()
		})
	}
	return readers.Wait()
}

func (c *Healer) copyPiece(
	ctx context.Context, from storage.BrokerID, seg *metadata.Segment, pos int64, w io.WriterAt,
) error {
	size, limiter := Recorded(seg).Bytes, c.deps.Limiter
	// A source that hangs would keep the window from the others.
	if blocksWrites(seg) || size < pieceBytes || c.deps.Impaired(from) {
		limiter = nil
	}
	for end := min(pos+pieceBytes, size); pos < end; {
		var data []byte
		var total int64
		err := limiter.Transfer(ctx, func() (err error) {
			data, total, err = c.readRaw(ctx, from, seg.ID, pos, int(end-pos))
			return err
		})
		n := int64(len(data))
		if err == nil && (total < size || n == 0 || pos+n > end) {
			err = fmt.Errorf("its replica has %d bytes, expected %d: %w", total, size, storage.ErrCorrupt)
		}
		if err != nil {
			return sourceError{err, from}
		}
		if _, err := w.WriteAt(data, pos); err != nil {
			return err
		}
		pos += n
	}
	return nil
}

// install is rangelog.Store.Install. It keeps to the repair rate, unless producers wait for the
// replica.
func (c *Healer) install(ctx context.Context, seg *metadata.Segment, fill func(io.WriterAt) error) error {
	return c.deps.Store.Install(ctx, seg.ID, Recorded(seg), func(w io.WriterAt) error {
		if blocksWrites(seg) {
			return fill(w)
		}
		return fill(writerAtFunc(func(b []byte, pos int64) (int, error) {
			return c.writePaced(ctx, w, b, pos)
		}))
	})
}

// diskFile is the part of vfs.File that decides when written bytes go to the disk.
type diskFile interface {
	StartWriteback(off, n int64)
	Sync() error
}

// writePaced sends each whole piece to the disk. Otherwise the final fsync would write the segment
// in one burst.
func (c *Healer) writePaced(ctx context.Context, w io.WriterAt, b []byte, pos int64) (n int, err error) {
	if err := c.deps.Limiter.Wait(ctx, len(b)); err != nil {
		return 0, err
	}
	file, ok := w.(diskFile)
	if !ok || int64(len(b)) < pieceBytes {
		return w.WriteAt(b, pos)
	}
	if !c.deps.Limiter.HasWrites() {
		defer file.StartWriteback(pos, int64(len(b)))
		return w.WriteAt(b, pos)
	}
	// The rate can exceed the disk's speed. Writeback would then queue up ahead of the appends.
	err = c.deps.Limiter.TakeTurn(ctx, func() (err error) {
		if n, err = w.WriteAt(b, pos); err != nil {
			return err
		}
		return file.Sync()
	})
	return n, err
}

type writerAtFunc func(b []byte, pos int64) (int, error)

// WriteAt implements io.WriterAt.
func (f writerAtFunc) WriteAt(b []byte, pos int64) (int, error) { return f(b, pos) }
