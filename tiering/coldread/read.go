package coldread

import (
	"context"
	"errors"
	"fmt"
	"sort"
	"time"

	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/timeindex"
)

// Read returns verified whole batches from the one containing from, below limit and up to maxBytes.
// It returns at least one batch of any size, or none, without I/O, if from is at or past limit. A
// page ends at a chunk boundary, and a batch that spans chunks is returned alone. Batches alias the
// cache or memory from alloc and must not be modified. alloc (nil means make) need not zero its
// result. It is called for every page and every retry, so that it can bound memory in flight.
//
// Errors: ErrGone (reread the metadata), *Damage (storage.ErrCorrupt), storage.ErrNewerFormat,
// ErrUnavailable (store failure or timeout), ErrBeyondEnd (from is outside the segment), ErrInvalid
// (inconsistent metadata, or limit inside the first batch), ErrOverloaded (alloc returned nil),
// ErrClosed, or ctx's cause.
func (r *Reader) Read(
	ctx context.Context, o Object, from storage.Offset, limit storage.End, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, error) {
	if err := o.check(); err != nil {
		return nil, fmt.Errorf("cold read: %w", err)
	}
	if from < o.Base || storage.EndBefore(from) > o.End {
		return nil, fmt.Errorf("read segment %s at %d: it holds %d to %d: %w",
			o.ID, from, o.Base, o.End, storage.ErrBeyondEnd)
	}
	if limit = min(limit, o.End); !limit.Holds(from) {
		return nil, nil
	}
	if alloc == nil {
		alloc = func(n int) []byte { return make([]byte, n) }
	}
	var out []reader.Batch
	err := r.withRetryOnDamage(ctx, &o, r.isSmall(&o), func(v *view) (err error) {
		out, err = v.readPage(ctx, from, limit, max(1, int64(maxBytes)), alloc)
		return err
	})
	return out, err
}

// OffsetAt returns the first offset of the segment that was appended at or after at, or the
// segment's end. Unless there are sparse batches, it reads headers only, and none if the footer
// answers. Errors as Read's.
func (r *Reader) OffsetAt(ctx context.Context, o Object, at storage.Time) (storage.Offset, error) {
	if err := o.check(); err != nil {
		return 0, fmt.Errorf("cold read: %w", err)
	}
	var found storage.Offset
	err := r.withRetryOnDamage(ctx, &o, r.isSmall(&o), func(v *view) (err error) {
		found, err = v.offsetAt(ctx, at)
		if err == nil && v.t.Sparse && o.End.Holds(found) {
			found, err = v.offsetInBatch(ctx, found, at)
		}
		return err
	})
	return found, err
}

// ReadTimes returns the timestamp index in the segment's footer. Errors as Read's.
func (r *Reader) ReadTimes(ctx context.Context, o Object) (marks timeindex.Marks, err error) {
	if err := o.check(); err != nil {
		return nil, fmt.Errorf("cold read: %w", err)
	}
	err = r.withRetryOnDamage(ctx, &o, false, func(v *view) error {
		marks = v.t.Times()
		return nil
	})
	return marks, err
}

// withRetryOnDamage runs f on the object. On damage it evicts the blocks used and retries once,
// because they may have been corrupted in transit or in memory. If whole is set, the first attempt
// fetches the data with the footer.
func (r *Reader) withRetryOnDamage(ctx context.Context, o *Object, whole bool, f func(v *view) error) error {
	for isRetry := false; ; isRetry = true {
		v := &view{r: r, o: o, isRetry: isRetry, at: -1}
		err := v.loadFooter(ctx, whole && !isRetry)
		if err == nil {
			err = f(v)
		}
		var d *Damage
		if !errors.As(err, &d) {
			return err
		}
		r.dropDamaged(v)
		if isRetry {
			return err
		}
	}
}

// dropDamaged removes the chunks of a failed attempt from the cache, and counts the failure.
func (r *Reader) dropDamaged(v *view) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, u := range v.used {
		r.cache.drop(u.id, u.b)
	}
	if v.isRetry {
		r.stats.Damaged++
	} else {
		r.stats.Again++
	}
}

// view is one object in one attempt to read it. It holds one chunk at a time.
type view struct {
	r          *Reader
	o          *Object
	t          *segment.Summary
	isRetry    bool // ignores hints
	sequential bool
	prefetch   prefetchState // set if sequential
	rebuilt    bool          // the footer was corrupt
	used       []used

	at    int64 // number of the chunk that is held; -1: none
	start int64 // its position
	data  []byte
}

type used struct {
	id chunkID
	b  *block
}

// loadFooter fetches the footer, and on a retry rebuilds it if it is corrupt.
func (v *view) loadFooter(ctx context.Context, whole bool) error {
	b, err := v.r.getChunk(ctx, v.o, nil, footerChunk, 0, chunksWithFooter(whole))
	var d *Damage
	if v.isRetry && errors.As(err, &d) {
		b, err = v.r.getChunk(ctx, v.o, nil, scanChunk, scanChunk, scanChunk)
	}
	if err != nil {
		return err
	}
	if !b.rebuilt { // keep a rebuilt footer: it is verified and expensive
		v.used = append(v.used, used{chunkID{v.r, v.o.Key, footerChunk}, b})
	}
	v.t, v.rebuilt = b.summary, b.rebuilt
	return checkFooter(v.o, v.t)
}

// isSmall reports whether an object is fetched with its footer, in one GET.
func (r *Reader) isSmall(o *Object) bool { return o.Bytes <= r.cfg.SmallBytes }

// chunksWithFooter returns the number of chunks that the GET of a footer includes.
func chunksWithFooter(whole bool) int64 {
	if whole {
		return 1
	}
	return 0
}

// readAt fills p from pos, fetching chunks as needed.
func (v *view) readAt(ctx context.Context, p []byte, pos int64) error {
	c := v.r.chunkBytes(v.t)
	for last := (pos + int64(len(p)) - 1) / c; len(p) > 0; {
		if n := pos / c; n != v.at {
			upto := last + 1
			if v.sequential {
				upto = max(upto, v.r.getBoundary(n, v.prefetch.ahead))
			}
			b, err := v.r.getChunk(ctx, v.o, v.t, n, last, min(upto, v.r.chunkCount(v.t)))
			if err != nil {
				return err
			}
			v.used = append(v.used, used{chunkID{v.r, v.o.Key, n}, b})
			v.at, v.data = n, b.data
			v.start, _ = v.r.chunkBounds(v.t, n)
		}
		n := copy(p, v.data[pos-v.start:])
		p, pos = p[n:], pos+int64(n)
	}
	return nil
}

// entryAt returns the first index entry at or after pos.
func entryAt(t *segment.Summary, pos int64) int {
	return sort.Search(len(t.Index), func(i int) bool { return t.Index[i].Pos >= pos })
}

// batchPosition is the byte position and offset at which a batch must start.
type batchPosition struct {
	pos    int64
	offset storage.Offset
}

// checkPosition checks that a batch continues the previous one, is within the segment, and matches
// the index.
func (v *view) checkPosition(h *batch.Header, at batchPosition) error {
	next := batchPosition{at.pos + int64(h.Size()), h.End().Next()}
	if h.Base != at.offset {
		return damagef(v.o.Key, at.pos, "the batch there begins at offset %d and not at %d", h.Base, at.offset)
	}
	if next.pos > v.t.Pos || h.End() > v.t.End || (next.pos == v.t.Pos) != (h.End() == v.t.End) {
		return damagef(v.o.Key, at.pos, "the batch there ends at byte %d with offset %d, the data at %d with %d",
			next.pos, h.End(), v.t.Pos, v.t.End)
	}
	i := entryAt(v.t, at.pos)
	if i < len(v.t.Index) && v.t.Index[i].Pos == at.pos {
		if e := v.t.Index[i]; e.Offset != h.Base || e.Time != h.AppendTime {
			return damagef(v.o.Key, at.pos, "batch offset or append time does not match the index")
		}
		i++
	}
	if i < len(v.t.Index) &&
		(v.t.Index[i].Pos < next.pos || (v.t.Index[i].Pos == next.pos && v.t.Index[i].Offset != next.offset)) {
		return damagef(v.o.Key, at.pos, "the batch there of %d bytes to offset %d does not fit the index",
			h.Size(), h.End())
	}
	return nil
}

// readHeader reads and checks the batch header at the given position.
func (v *view) readHeader(ctx context.Context, at batchPosition) (batch.Header, error) {
	var b [batch.HeaderSize]byte
	if at.pos+batch.HeaderSize > v.t.Pos {
		return batch.Header{}, damagef(v.o.Key, at.pos, "%d trailing bytes are too short for a batch", v.t.Pos-at.pos)
	}
	if err := v.readAt(ctx, b[:], at.pos); err != nil {
		return batch.Header{}, err
	}
	h, err := batch.ParseHeader(b[:])
	if err != nil {
		return batch.Header{}, damageError(v.o.Key, at.pos, err)
	}
	return h, v.checkPosition(&h, at)
}

func (v *view) readPage(
	ctx context.Context, from storage.Offset, limit storage.End, maxBytes int64, alloc func(n int) []byte,
) ([]reader.Batch, error) {
	at := v.seek(from, maxBytes)
	h, err := v.readHeader(ctx, at)
	for err == nil && h.End() <= storage.EndBefore(from) {
		at = batchPosition{at.pos + int64(h.Size()), h.End().Next()}
		h, err = v.readHeader(ctx, at)
	}
	if err != nil {
		return nil, err
	}
	if h.End() > limit {
		return nil, fmt.Errorf("read segment %s: the limit %d lies inside the batch of %d to %d: %w",
			v.o.ID, limit, h.Base, h.End(), storage.ErrInvalid)
	}
	page := alloc(int(v.pageSize(at.pos, int64(h.Size()), maxBytes, limit)))
	if page == nil {
		return nil, fmt.Errorf("read segment %s: no memory for a page: %w", v.o.ID, storage.ErrOverloaded)
	}
	if whole := v.sliceOfChunk(at.pos, int64(len(page))); whole != nil {
		page = whole
	} else if err := v.readAt(ctx, page, at.pos); err != nil {
		return nil, err
	}
	out, next, err := v.splitPage(page, at, limit)
	if err != nil {
		return nil, err
	}
	lock := locks.Acquire(&v.r.mu)
	defer lock.Release()
	v.r.stats.Delivered += next.pos - at.pos
	v.r.recordRead(v.o.Key, from, at, next, v.prefetch)
	if next.pos == v.t.Pos && v.sequential { // no later read of this object follows
		v.r.cache.markPassed(chunkID{v.r, v.o.Key, v.r.chunkCount(v.t)})
	}
	lock.Release()
	return out, nil
}

// seek returns where to start reading for an offset, and starts read-ahead for a sequential reader.
func (v *view) seek(from storage.Offset, maxBytes int64) batchPosition {
	e := v.t.Seek(from)
	at := batchPosition{e.Pos, e.Offset}
	v.r.mu.Lock()
	defer v.r.mu.Unlock()
	if on, last, ok := v.r.detectSequential(v.o.Key, from, at); ok && !v.isRetry {
		v.sequential, at = v.r.window > 0, on
		size := v.r.chunkBytes(v.t)
		n := at.pos / size
		// Only the start of a read shows what the caller has used, because it can drop batches.
		v.r.cache.markPassed(chunkID{v.r, v.o.Key, n})
		v.prefetch = last.advance(n, v.r.findMaxPace(v.o), time.Now())
		// The caller is about to read maxBytes, so those chunks need no budget for read-ahead.
		wanted := max(1, min(maxBytes, v.r.cfg.SmallBytes)/size)
		v.r.prefetchSequential(v.o, v.t, n, min(n+wanted, v.r.chunkCount(v.t))-1, v.prefetch.ahead)
	}
	return at
}

// pageSize returns how many bytes to read at pos: the rest of the chunk, capped by maxBytes and
// limit, but at least the first batch's size.
func (v *view) pageSize(pos, size, maxBytes int64, limit storage.End) int64 {
	end := (pos/v.r.chunkBytes(v.t) + 1) * v.r.chunkBytes(v.t)
	if i := sort.Search(len(v.t.Index), func(i int) bool {
		return v.t.Index[i].Offset >= limit.Next()
	}); i < len(v.t.Index) {
		end = min(end, v.t.Index[i].Pos)
	}
	return max(size, min(end, v.t.Pos, pos+maxBytes)-pos)
}

// sliceOfChunk returns n bytes at pos from the current chunk without copying, or nil if they are
// not all in it.
func (v *view) sliceOfChunk(pos, n int64) []byte {
	if v.at != pos/v.r.chunkBytes(v.t) || pos-v.start+n > int64(len(v.data)) {
		return nil
	}
	return v.data[pos-v.start:][:n:n]
}

// splitPage parses and verifies a page's complete batches below limit. Damage after the first batch
// ends the page, and the next read reports it.
func (v *view) splitPage(
	page []byte, at batchPosition, limit storage.End,
) (out []reader.Batch, _ batchPosition, _ error) {
	for len(page) >= batch.HeaderSize {
		h, err := batch.ParseHeader(page)
		if err == nil && h.Size() > len(page) {
			break
		}
		if err == nil {
			_, err = batch.Verify(page[:h.Size()])
		}
		if err != nil {
			err = damageError(v.o.Key, at.pos, err)
		} else {
			err = v.checkPosition(&h, at)
		}
		if err != nil && len(out) == 0 {
			return nil, at, err
		}
		if err != nil || h.End() > limit {
			break
		}
		out = append(out, reader.Batch{Header: h, Data: page[:h.Size():h.Size()]})
		page, at = page[h.Size():], batchPosition{at.pos + int64(h.Size()), h.End().Next()}
	}
	return out, at, nil
}

func (v *view) offsetAt(ctx context.Context, target storage.Time) (storage.Offset, error) {
	switch {
	case target <= v.t.FirstAppend:
		return v.t.Base, nil
	case target > v.t.LastAppend:
		return v.t.End.Next(), nil
	}
	e := v.t.SeekTime(target)
	at := batchPosition{e.Pos, e.Offset}
	for {
		if i := entryAt(v.t, at.pos); i < len(v.t.Index) && v.t.Index[i].Pos == at.pos && v.t.Index[i].Time >= target {
			return v.t.Index[i].Offset, nil // its chunk need not be fetched
		}
		h, err := v.readHeader(ctx, at)
		if err != nil {
			return 0, err
		}
		if h.AppendTime >= target {
			return h.Base, nil
		}
		at = batchPosition{at.pos + int64(h.Size()), h.End().Next()}
	}
}

// offsetInBatch skips the records of a sparse batch at base that were appended before when.
func (v *view) offsetInBatch(ctx context.Context, base storage.Offset, when storage.Time) (storage.Offset, error) {
	got, err := v.readPage(ctx, base, v.t.End, 1, func(n int) []byte { return make([]byte, n) })
	if err != nil || got[0].Header.Kind != batch.KindSparse {
		return base, err
	}
	var d batch.Decoder
	if _, err := d.Open(got[0].Data); err != nil {
		return 0, err
	}
	for r := (batch.Record{}); d.Next(&r); {
		if d.AppendTime() >= when {
			return d.Offset(), nil
		}
	}
	return got[0].Header.End().Next(), d.Err()
}
