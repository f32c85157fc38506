package buckets

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// aheadBytes is the GET size for sequential reads.
const aheadBytes = 8 << 20

// parallelGets is how many of those GETs a file of OpenParallel sends at a time.
const parallelGets = 4

// BufferBytes returns the memory that the result of Open holds for a segment.
func BufferBytes(seg *metadata.Segment) int64 {
	if seg.Object == nil {
		return 0
	}
	return int64(min(seg.Object.Bytes, aheadBytes))
}

// OpenAs opens a segment's object as a file, rewriting the topic UID in its header to that of
// known, the header according to the metadata. A corrupt header is replaced by known. The result is
// optimized for sequential reads and is not safe for concurrent use. Errors: storage.ErrCorrupt, or
// objectstore's.
func OpenAs(
	ctx context.Context, b objectstore.Bucket, key string, size int64, known segment.Header,
) (*File, error) {
	f, uid := NewFile(ctx, b, key, size), known.ID.Range.Topic
	f.ReadAhead()
	h, raw, err := segment.ReadHeader(f)
	if errors.Is(err, storage.ErrCorrupt) {
		if f.front, err = f.substituteHeader(known, err); err == nil {
			f.overlayFront()
			return f, nil
		}
	}
	if err != nil {
		return nil, fmt.Errorf("object %s: %w", key, err)
	}
	if h.ID.Range.Topic == uid {
		return f, nil
	}
	h.ID.Range.Topic = uid
	for i := range h.Lineage {
		h.Lineage[i].Range.Topic = uid
	}
	front, err := h.Encode()
	if err == nil && len(front) != len(raw) {
		err = fmt.Errorf("its header of %d bytes would have %d: %w", len(raw), len(front), storage.ErrCorrupt)
	}
	if err != nil {
		return nil, fmt.Errorf("object %s: %w", key, err)
	}
	f.front = front
	f.overlayFront()
	return f, nil
}

func (o *File) overlayFront() {
	if o.at < int64(len(o.front)) {
		copy(o.data, o.front[o.at:])
	}
}

// substituteHeader encodes known as a replacement for a corrupt header. It returns why unless the
// result ends exactly at the first batch.
func (o *File) substituteHeader(known segment.Header, why error) ([]byte, error) {
	front, err := known.Encode()
	if err != nil {
		return nil, why
	}
	stored := make([]byte, len(front)+batch.HeaderSize)
	if _, err := o.ReadAt(stored, 0); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	if segment.FirstBatch(stored, known.Base) != len(front) {
		return nil, why
	}
	return front, nil
}

// readAtLeast is the minimum GET size.
const readAtLeast = 64 << 10

// File reads an object like a file, buffering the last GET. It is not safe for concurrent use.
type File struct {
	ctx   context.Context //nolint:containedctx // lives for one reading
	b     objectstore.Bucket
	key   string
	size  int64
	ahead int64
	at    int64
	data  []byte
	front []byte // overlays the first bytes
}

// NewFile reads the object of a key, of size bytes, in small pieces.
func NewFile(ctx context.Context, b objectstore.Bucket, key string, size int64) *File {
	return &File{ctx: ctx, b: b, key: key, size: size}
}

// ReadAhead switches to large GETs for a sequential read.
func (o *File) ReadAhead() { o.ahead = aheadBytes }

// ReadAt implements io.ReaderAt.
func (o *File) ReadAt(p []byte, off int64) (int, error) {
	if off < 0 || off >= o.size {
		return 0, io.EOF
	}
	want := min(int64(len(p)), o.size-off)
	if off < o.at || off+want > o.at+int64(len(o.data)) {
		from, n := o.chooseRange(off, want)
		kept := o.data[:0]
		if from >= o.at && from < o.at+int64(len(o.data)) { // so that no byte is downloaded twice
			kept = append(kept, o.data[from-o.at:]...)
		}
		o.data = o.data[:0] // a failed request can overwrite it
		data, err := o.appendRange(kept, from+int64(len(kept)), n-int64(len(kept)))
		if errors.Is(err, storage.ErrCorrupt) && n == o.size && n > 1 {
			// Stores verify checksums only on whole-object reads, so partial reads can still return
			// the intact data.
			if data, err = o.appendRange(o.data, 0, n/2); err == nil {
				data, err = o.appendRange(data, n/2, n-n/2)
			}
		}
		if errors.Is(err, objectstore.ErrRange) { // the object may be truncated; read what remains
			info, herr := o.b.Head(o.ctx, o.key)
			if herr == nil && info.Size < o.size {
				o.size = info.Size
				return o.ReadAt(p, off)
			}
			err = errors.Join(err, herr)
		}
		if err != nil {
			return 0, err
		}
		o.at, o.data = from, data
		o.overlayFront()
	}
	n := copy(p, o.data[off-o.at:])
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

// chooseRange returns what to buffer for a read. A footer is read from its end, so that takes the
// last bytes at once, and a small object takes one request for its header and footer.
func (o *File) chooseRange(off, want int64) (from, n int64) {
	if o.ahead == 0 && o.size <= 2*readAtLeast {
		return 0, o.size
	}
	from = off
	if o.ahead == 0 {
		from = min(off, o.size-readAtLeast)
	}
	return from, min(max(want, readAtLeast, o.ahead), o.size-from)
}

func (o *File) appendRange(to []byte, off, n int64) ([]byte, error) {
	if o.ahead > aheadBytes && n > aheadBytes {
		to = slices.Grow(to, int(n))
		return to[:len(to)+int(n)], o.readInParallel(to[len(to):][:n], off)
	}
	body, _, err := o.b.Get(o.ctx, o.key, objectstore.Range{Offset: off, Length: n})
	if err != nil {
		return nil, err
	}
	buf := bytes.NewBuffer(to)
	buf.Grow(int(n) + bytes.MinRead)
	_, err = io.Copy(buf, body)
	return buf.Bytes(), errors.Join(err, body.Close())
}

func (o *File) readInParallel(into []byte, off int64) error {
	gets := objectstore.NewPipeline(o.ctx)
	defer gets.Stop()
	for chunk := range slices.Chunk(into, aheadBytes) {
		part := objectstore.Range{Offset: off, Length: int64(len(chunk))}
		off += part.Length
		if err := gets.Add(part.Length, func(ctx context.Context) func() error {
			body, _, err := o.b.Get(ctx, o.key, part)
			if err == nil {
				_, err = io.ReadFull(body, chunk)
				err = errors.Join(err, body.Close())
			}
			return func() error { return err }
		}); err != nil {
			return err
		}
	}
	return gets.Wait()
}
