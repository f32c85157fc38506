package coldread

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// slot is a chunk or footer in flight.
type slot struct {
	id     chunkID
	f      *flight
	pos, n int64 // in the object

	// Under mu until done is closed, then never changed.
	ahead     bool // prefetched and not yet requested
	completed bool
	b         *block
	err       error
	done      chan struct{}
}

// flight is one GET for consecutive slots of an object.
type flight struct {
	o       Object
	t       *segment.Summary // nil until the footer is known
	slots   []*slot
	weight  int64
	ctx     context.Context //nolint:containedctx // of the GET, which belongs to all who wait for it
	cancel  context.CancelCauseFunc
	waiters int // under mu
}

// getChunk returns chunk n, or the footer for footerChunk and scanChunk (t is then nil). A fetch
// may include the chunks before upto; those after last count as read-ahead. For a footer, upto is 1
// to fetch a small object whole, and otherwise 0.
func (r *Reader) getChunk(ctx context.Context, o *Object, t *segment.Summary, n, last, upto int64) (*block, error) {
	id := chunkID{r, o.Key, n}
	lock := locks.Acquire(&r.mu)
	defer lock.Release()
	if b := r.lookupCached(id); b != nil {
		r.stats.Hits++
		lock.Release()
		return b, b.err
	}
	s := r.inFlight[id]
	if s != nil {
		r.stats.Joined++
		r.markRequested(s)
	} else if s = r.startFlight(o, t, n, last, upto); s == nil {
		lock.Release()
		return nil, fmt.Errorf("read segment %s: %w", o.ID, storage.ErrClosed)
	}
	s.f.waiters++
	lock.Release()
	if ctx.Err() == nil {
		select {
		case <-s.done:
		case <-ctx.Done():
		}
	}
	lock = locks.Acquire(&r.mu)
	s.f.waiters--
	isCompleted := s.completed
	if !isCompleted && s.f.waiters == 0 {
		r.cancelFlight(s.f)
	}
	lock.Release()
	if !isCompleted {
		return nil, fmt.Errorf("read segment %s: %w", o.ID, context.Cause(ctx))
	}
	panics.Raise(s.err)
	if _, damaged := errors.AsType[*Damage](s.err); damaged && n >= 0 && s.f.slots[0].id.n == footerChunk {
		// The GET was another reader's, for the whole object. It may have failed on the footer,
		// which this reader has rebuilt.
		return r.getChunk(ctx, o, t, n, last, upto)
	}
	return s.b, s.err
}

// markRequested stops counting s as read-ahead. Called with mu held.
func (r *Reader) markRequested(s *slot) {
	if s.ahead {
		s.ahead = false
		r.ahead -= s.n
	}
}

// cancelFlight cancels a GET that has no waiters, and prevents others from joining it. Called with
// mu held.
func (r *Reader) cancelFlight(f *flight) {
	for _, s := range f.slots {
		r.removeInFlight(s)
	}
	r.stats.Cancelled++
	f.cancel(context.Canceled)
}

func (r *Reader) removeInFlight(s *slot) {
	if r.inFlight[s.id] == s {
		delete(r.inFlight, s.id)
	}
	r.markRequested(s)
}

// startFlight starts a GET for chunk n; see getChunk. If last < n it is pure read-ahead and starts
// only if the budget allows. It returns n's slot, or nil if nothing started. Called with mu held.
func (r *Reader) startFlight(o *Object, t *segment.Summary, n, last, upto int64) *slot {
	if r.closed {
		return nil
	}
	f := &flight{o: *o, t: t}
	// One GET covers consecutive chunks. It always includes n, and ends before a chunk that is
	// cached or already being fetched.
	for c := n; c == n || c < min(upto, n+r.cfg.GetBytes/r.cfg.ChunkBytes); c++ {
		id := chunkID{r, o.Key, c}
		if c > n && (r.cache.has(id) || r.inFlight[id] != nil) {
			break
		}
		s := &slot{id: id, f: f, pos: o.Data, n: o.Bytes - o.Data, ahead: c > last, done: make(chan struct{})}
		switch {
		case c == scanChunk:
			s.pos, s.n = 0, o.Data
			f.waiters++ // a scan outlives its callers, so that a retry finds the result
		case c != footerChunk && t == nil:
			s.pos, s.n = 0, o.Data // only the footer shows where the batches begin
		case c != footerChunk:
			s.pos, s.n = r.chunkBounds(t, c)
		}
		if s.ahead && !r.canPrefetch(s.n) {
			break
		}
		if s.ahead {
			r.ahead += s.n
		}
		f.slots = append(f.slots, s)
		f.weight += s.n
		switch c {
		case footerChunk:
			f.weight += s.n // parsed
		case scanChunk:
			f.weight = scanBuffer + o.Bytes - o.Data
		}
	}
	// The cap lets a flight that is larger than the whole budget run alone, instead of never.
	f.weight = min(f.weight, r.cfg.InFlightBytes)
	if len(f.slots) == 0 {
		return nil
	}
	// Read-ahead takes its budget now or does not start, so it never queues ahead of a reader. A
	// flight that a reader needs waits for its budget in fetchSlots, without the lock.
	hasBudget := f.slots[0].ahead
	if hasBudget && !r.budget.TryAcquire(f.weight) {
		for _, s := range f.slots {
			r.markRequested(s) // undoes the addition to r.ahead
		}
		return nil
	}
	for _, s := range f.slots {
		r.inFlight[s.id] = s
	}
	f.ctx, f.cancel = context.WithCancelCause(r.ctx)
	r.stats.Gets++
	r.stats.Flights++
	r.work.Go(func() { r.runFlight(f, hasBudget) })
	return f.slots[0]
}

// canPrefetch reports whether n more bytes may be read ahead. Under mu.
func (r *Reader) canPrefetch(n int64) bool {
	if r.ahead+r.cache.unreadBytes+n > r.cfg.AheadBytes {
		r.cache.expireUnread(time.Now().Add(-unreadAfter))
	}
	return r.ahead+r.cache.unreadBytes+n <= r.cfg.AheadBytes
}

// chunkBounds returns a chunk's byte range, clipped to the segment's batches.
func (r *Reader) chunkBounds(t *segment.Summary, n int64) (pos, size int64) {
	pos = max(n*r.chunkBytes(t), t.HeaderBytes)
	return pos, min((n+1)*r.chunkBytes(t), t.Pos) - pos
}

// deliverSlot is completeSlot for a caller that does not hold mu.
func (r *Reader) deliverSlot(s *slot, b *block, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.completeSlot(s, b, err)
}

// runFlight performs a GET and fails any slots that it did not complete.
func (r *Reader) runFlight(f *flight, hasBudget bool) {
	var err error
	if caught := panics.Catch(func() { err = r.fetchSlots(f, hasBudget) }); caught != nil {
		err = caught // getChunk raises it in each reader
	}
	f.cancel(nil)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.stats.Flights--
	if err != nil && r.closed {
		err = fmt.Errorf("read segment %s: %w", f.o.ID, storage.ErrClosed)
	}
	for _, s := range f.slots {
		if !s.completed {
			r.completeSlot(s, nil, err)
		}
	}
}

// completeSlot caches a slot's result and wakes its waiters. Called with mu held.
func (r *Reader) completeSlot(s *slot, b *block, err error) {
	ahead := s.ahead
	r.removeInFlight(s)
	if err == nil {
		r.cache.add(s.id, b, ahead, time.Now())
	}
	s.b = b
	s.err = err
	s.completed = true
	close(s.done)
}

// fetchSlots reserves the budget, issues the GET and completes slots as they arrive. Its error
// applies to the remaining slots.
func (r *Reader) fetchSlots(f *flight, hasBudget bool) error {
	stallTimer := time.AfterFunc(r.cfg.StallTimeout, func() { f.cancel(errStalled) })
	defer stallTimer.Stop()
	if !hasBudget {
		if err := r.budget.Acquire(f.ctx, f.weight); err != nil {
			return fmt.Errorf("read segment %s: too many bytes in flight: %w: %w",
				f.o.ID, storage.ErrUnavailable, context.Cause(f.ctx))
		}
		stallTimer.Reset(r.cfg.StallTimeout)
	}
	defer r.budget.Release(f.weight)
	from, total := f.o.Bytes, int64(0)
	for _, s := range f.slots {
		from = min(from, s.pos)
		total += s.n
	}
	body, info, err := r.deps.Bucket.Get(f.ctx, f.o.Key, objectstore.Range{Offset: from, Length: total})
	if err != nil {
		return mapStoreError(&f.o, from, err)
	}
	defer func() { _ = body.Close() }() // a close error cannot affect data already read
	return r.readSlots(f, body, info, stallTimer)
}

func (r *Reader) readSlots(f *flight, body io.Reader, info objectstore.Info, stallTimer *time.Timer) error {
	if info.Size > f.o.Bytes || info.Size < f.o.Data { // without its footer, or part of it, it still has all records
		return damagef(f.o.Key, min(info.Size, f.o.Bytes), "the object has %d bytes, but the metadata has %d",
			info.Size, f.o.Bytes)
	}
	if f.slots[0].id.n == scanChunk {
		return r.rebuildFooter(f, body, func() { stallTimer.Reset(r.cfg.StallTimeout) })
	}
	if f.t == nil && len(f.slots) > 1 {
		return r.readSmallObject(f, body)
	}
	for _, s := range f.slots {
		buf, err := r.readBytes(f, body, s.pos, s.n)
		if err != nil {
			return err
		}
		stallTimer.Reset(r.cfg.StallTimeout)
		b, err := validateChunk(f, s, buf)
		r.deliverSlot(s, b, err) // a bad chunk does not affect later ones
	}
	return nil
}

// readBytes reads the next size bytes of a body, which is at pos of its object.
func (r *Reader) readBytes(f *flight, body io.Reader, pos, size int64) ([]byte, error) {
	buf := make([]byte, size)
	n, err := io.ReadFull(body, buf)
	r.mu.Lock()
	r.stats.Fetched += int64(n)
	r.mu.Unlock()
	if err != nil {
		return nil, mapStoreError(&f.o, pos+int64(n), err)
	}
	return buf, nil
}

// readSmallObject completes the footer and the only chunk of an object from one body.
func (r *Reader) readSmallObject(f *flight, body io.Reader) error {
	buf, err := r.readBytes(f, body, 0, f.o.Bytes)
	if err != nil {
		return err
	}
	if f.t, err = parseFooter(&f.o, buf[f.o.Data:]); err != nil {
		return err
	}
	pos, size := r.chunkBounds(f.t, 0)
	data := make([]byte, size) // a copy, so that the cache holds no bytes that it does not count
	copy(data, buf[pos:])
	b, err := validateChunk(f, &slot{pos: pos, n: size}, data)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.completeSlot(f.slots[0], &block{summary: f.t}, nil)
	r.completeSlot(f.slots[1], b, err)
	return nil
}

// validateChunk checks fetched bytes against the index or metadata and returns them as a block.
func validateChunk(f *flight, s *slot, buf []byte) (*block, error) {
	if s.id.n == footerChunk {
		t, err := parseFooter(&f.o, buf)
		return &block{summary: t}, err
	}
	for i := entryAt(f.t, s.pos); i < len(f.t.Index); i++ {
		e := f.t.Index[i]
		at := e.Pos - s.pos
		if at+batch.HeaderSize > s.n { // the header spans two chunks and is checked when read
			break
		}
		h, err := batch.ParseHeader(buf[at:])
		if err != nil {
			return nil, damageError(f.o.Key, e.Pos, err)
		}
		if h.Base != e.Offset || h.AppendTime != e.Time {
			return nil, damagef(f.o.Key, e.Pos,
				"batch at offset %d does not match the offset (%d) or append time in the index", h.Base, e.Offset)
		}
	}
	return &block{data: buf}, nil
}

// parseFooter decodes a footer and checks it against the metadata.
func parseFooter(o *Object, buf []byte) (*segment.Summary, error) {
	t, err := segment.ParseFooter(buf, 1) // the length of the header is where the first batch begins, read below
	if err != nil {
		return nil, damageError(o.Key, o.Data, err)
	}
	if err := checkFooter(o, &t); err != nil {
		return nil, err
	}
	n := len(t.Index)
	if n == 0 || t.Index[0].Offset != t.Base || !t.End.Holds(t.Index[n-1].Offset) {
		return nil, damagef(o.Key, o.Data, "the index does not fit offsets %d to %d", t.Base, t.End)
	}
	t.HeaderBytes = t.Index[0].Pos
	return &t, nil
}

// checkFooter returns a *Damage if the footer does not match the metadata.
func checkFooter(o *Object, t *segment.Summary) error {
	if t.Base != o.Base || t.End != o.End || t.Pos != o.Data || t.Digest != o.Digest {
		return damagef(o.Key, o.Data, "the footer has offsets %d to %d in %d bytes with digest %016x, "+
			"but the metadata has %d to %d in %d with %016x",
			t.Base, t.End, t.Pos, uint64(t.Digest), o.Base, o.End, o.Data, uint64(o.Digest))
	}
	return nil
}
