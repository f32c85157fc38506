package coldread

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
)

const (
	// scanBuffer is the buffer size for scanning an object.
	scanBuffer = 256 << 10
	// rescanInterval is how long an object in which a scan found damage is not scanned again.
	rescanInterval = time.Minute
)

// Check fetches an object's footer from the store, which confirms its existence and size. A corrupt
// footer is rebuilt if possible; see Deps.Rebuilt. An intact footer stays cached only if it was
// cached before. Errors are those of Read.
func (r *Reader) Check(ctx context.Context, o Object) error {
	if err := o.check(); err != nil {
		return fmt.Errorf("cold read: %w", err)
	}
	id := chunkID{r, o.Key, footerChunk}
	drop := func() (known bool) {
		r.mu.Lock()
		defer r.mu.Unlock()
		e := r.cache.byID.Peek(id)
		if e != nil {
			r.cache.remove(e)
		}
		return e != nil
	}
	known := drop()
	return r.withRetryOnDamage(ctx, &o, false, func(v *view) error {
		if !known && !v.rebuilt {
			drop()
		}
		return nil
	})
}

// lookupCached returns a cached block, or nil. For scanChunk it prefers a cached footer and expires
// old failures. Called with mu held.
func (r *Reader) lookupCached(id chunkID) *block {
	if id.n != scanChunk {
		return r.cache.get(id)
	}
	if b := r.cache.get(chunkID{r, id.key, footerChunk}); b != nil {
		return b
	}
	if e := r.cache.byID.Peek(id); e != nil && time.Since(e.at) > rescanInterval {
		r.cache.remove(e)
	}
	return r.cache.get(id)
}

// completeScan publishes the result of a footer rebuild. Damage is cached too, because a scan reads
// the whole object. Called with mu held.
func (r *Reader) completeScan(s *slot, t *segment.Summary, err error) {
	b := &block{summary: t, err: err, rebuilt: true}
	var d *Damage
	switch {
	case err == nil:
		r.cache.add(chunkID{r, s.id.key, footerChunk}, b, false, time.Now())
	case errors.As(err, &d):
		r.cache.add(s.id, b, false, time.Now())
	}
	r.removeInFlight(s)
	s.b = b
	s.err = err
	s.completed = true
	close(s.done)
}

// rebuildFooter recomputes the footer from all batch headers. The result must match the metadata,
// so it is as trustworthy as the original. Payloads are verified later, when read, so a corrupt one
// affects only its batch.
func (r *Reader) rebuildFooter(f *flight, body io.Reader, progress func()) error {
	o, s := &f.o, f.slots[0]
	in := &countingReader{r: body, onRead: func(n int) {
		progress()
		r.mu.Lock()
		r.stats.Fetched += int64(n)
		r.mu.Unlock()
	}}
	t, err := summarizeBatches(o, bufio.NewReaderSize(in, scanBuffer))
	if err == nil {
		err = checkFooter(o, t)
	}
	if err == nil && int64(len(t.Footer())) != o.Bytes-o.Data {
		err = damagef(o.Key, o.Data, "footer has %d bytes, expected %d", o.Bytes-o.Data, len(t.Footer()))
	}
	if in.err != nil { // an incomplete download is not corruption
		return mapStoreError(o, in.n, in.err)
	}
	if err == nil && r.deps.Rebuilt != nil {
		r.deps.Rebuilt(*o) // before any read uses it
	}
	lock := locks.Acquire(&r.mu)
	defer lock.Release()
	r.completeScan(s, t, err)
	lock.Release()
	return nil
}

// summarizeBatches reads the batches of an object up to the recorded end of its data.
func summarizeBatches(o *Object, in *bufio.Reader) (*segment.Summary, error) {
	pos := int64(0)
	for { // skip the segment header, which may also be corrupt
		b, _ := in.Peek(scanBuffer)
		at := segment.FirstBatch(b, o.Base)
		if at >= 0 {
			pos += int64(at)
			_, _ = in.Discard(at)
			break
		}
		skip := len(b) - batch.HeaderSize + 1
		if pos += int64(skip); skip <= 0 || pos > segment.MaxHeaderBytes {
			return nil, damagef(o.Key, 0, "the footer is corrupt, and there is no valid batch at offset %d", o.Base)
		}
		_, _ = in.Discard(skip)
	}
	t := segment.NewSummary(
		segment.Header{Base: o.Base, IndexesTimes: segment.IndexesTimes(o.Bytes - o.Data)}, int(pos))
	for t.Pos < o.Data {
		at := t.Pos
		b, err := in.Peek(batch.HeaderSize)
		if err != nil {
			return nil, damagef(o.Key, at,
				"the footer is corrupt, and the last %d data bytes are too short for a batch", o.Data-at)
		}
		h, err := batch.ParseHeader(b)
		if err == nil {
			err = t.Add(&h, b)
		}
		if err != nil {
			return nil, damageError(o.Key, at, err)
		}
		if n, err := in.Discard(h.Size()); err != nil {
			return nil, damagef(o.Key, at, "the footer is corrupt, and a batch of %d bytes is truncated to %d",
				h.Size(), n)
		}
	}
	return &t, nil
}

// countingReader reports progress and remembers the read error.
type countingReader struct {
	r      io.Reader
	onRead func(n int)
	n      int64
	err    error // not io.EOF
}

func (c *countingReader) Read(p []byte) (int, error) {
	n, err := c.r.Read(p)
	c.n += int64(n)
	c.onRead(n)
	if err != nil && !errors.Is(err, io.EOF) {
		c.err = err
	}
	return n, err
}
