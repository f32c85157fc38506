package coldread

import (
	"time"

	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment"
)

// hints remembers recent reads to detect sequential access: a read that starts at the end of an
// earlier one, or within it. Two generations of at most maxHints entries bound the memory. Guarded
// by mu.
type hints struct {
	young, old map[hint]lastRead
}

// hint is keyed by a read's end offset (chunk is -1) or by the chunk where it began or ended (end
// is 0; the latest read wins).
type hint struct {
	key   string
	end   storage.Offset
	chunk int64
}

type lastRead struct {
	pos        int64 // of the batch at end; 0 for the first batch
	begin, end storage.Offset
	prefetch   prefetchState
}

// prefetchState is a sequential reader's adaptive read-ahead window. It starts at one chunk and
// doubles only while the reader keeps up, so slow readers do not fill the cache.
type prefetchState struct {
	ahead Pace      // window size
	until int64     // chunk at which the window is used up
	since time.Time // when the window was opened
}

// Pace is how much is read ahead of a reader, in chunks.
type Pace int64

// The window doubles if it is consumed within growWithin, and halves if that takes shrinkAfter.
const (
	growWithin  = 5 * time.Second
	shrinkAfter = unreadAfter / 2
)

// advance returns the state after the reader reaches chunk n.
func (l prefetchState) advance(n int64, limit Pace, now time.Time) prefetchState {
	took := now.Sub(l.since)
	switch {
	case l.ahead == 0:
		l.ahead = 1
	case n < l.until:
		return l
	case took <= growWithin:
		l.ahead *= 2
	case took >= shrinkAfter:
		l.ahead /= 2
	}
	l.ahead = min(max(l.ahead, 1), limit)
	return prefetchState{l.ahead, n + int64(l.ahead), now}
}

const maxHints = 8192

func (h *hints) put(k hint, l lastRead) {
	if len(h.young) >= maxHints || h.young == nil {
		h.young, h.old = make(map[hint]lastRead, len(h.young)), h.young
	}
	h.young[k] = l
}

func (h *hints) find(k hint) (lastRead, bool) {
	l, ok := h.young[k]
	if !ok {
		l, ok = h.old[k]
	}
	return l, ok
}

// recordRead stores hints for a read that returned the batches from begin to end.
func (r *Reader) recordRead(key string, from storage.Offset, begin, end batchPosition, at prefetchState) {
	l := lastRead{end.pos, from, end.offset, at}
	r.hints.put(hint{key, end.offset, -1}, l)
	first, last := begin.pos/r.cfg.ChunkBytes, (end.pos-1)/r.cfg.ChunkBytes
	r.hints.put(hint{key, 0, first}, l)
	if last != first {
		r.hints.put(hint{key, 0, last}, l)
	}
}

// detectSequential reports whether a read continues an earlier one, and returns its start position
// and prefetch state. at is the position from the index.
func (r *Reader) detectSequential(
	key string, from storage.Offset, at batchPosition,
) (batchPosition, prefetchState, bool) {
	if l, ok := r.hints.find(hint{key, from, -1}); ok {
		return batchPosition{max(l.pos, at.pos), from}, l.prefetch, true
	}
	l, ok := r.hints.find(hint{key, 0, at.pos / r.cfg.ChunkBytes})
	return at, l.prefetch, ok && l.begin < from && from < l.end
}

// getBoundary returns the exclusive last chunk of the aligned GET that contains chunk n.
func (r *Reader) getBoundary(n int64, ahead Pace) int64 {
	merge := min(r.merge, max(1, int64(ahead)))
	return (n/merge + 1) * merge
}

// chunkBytes returns the size of an object's chunks.
func (r *Reader) chunkBytes(t *segment.Summary) int64 {
	if t.Pos <= r.cfg.SmallBytes {
		return r.cfg.SmallBytes
	}
	return r.cfg.ChunkBytes
}

func (r *Reader) chunkCount(t *segment.Summary) int64 { return (t.Pos-1)/r.chunkBytes(t) + 1 }

// findMaxPace returns the largest window of a reader in an object. Among small objects, the window
// counts objects.
func (r *Reader) findMaxPace(o *Object) Pace {
	if r.isSmall(o) && r.window > 0 {
		return Pace(min(max(r.cfg.ReaderAheadBytes/o.Bytes, 1), MaxObjectsAhead))
	}
	return Pace(r.window)
}

func (r *Reader) isCachedOrInFlight(o *Object, n int64) bool {
	id := chunkID{r, o.Key, n}
	return r.cache.has(id) || r.inFlight[id] != nil
}

// prefetchSequential starts fetching the chunks from n to last, and the window after n. Called with
// mu held.
func (r *Reader) prefetchSequential(o *Object, t *segment.Summary, n, last int64, ahead Pace) {
	if r.window == 0 {
		return
	}
	// A GET starts only if the reader is about to need it, or each read would fetch one more chunk.
	for c := n; c <= min(n+1, last); c++ {
		if !r.isCachedOrInFlight(o, c) {
			r.startFlight(o, t, c, last, min(r.getBoundary(last, ahead), r.chunkCount(t)))
		}
	}
	r.readAhead(o, t, n+1, ahead)
}

// readAhead starts the aligned GETs that fit in the window from chunk n and in the budget. Called
// with mu held.
func (r *Reader) readAhead(o *Object, t *segment.Summary, n int64, ahead Pace) {
	count := r.chunkCount(t)
	for c := n; c < count; c++ {
		end := min(r.getBoundary(c, ahead), count)
		if end > n+int64(ahead) {
			return
		}
		// A GET waits until the budget has room for all of it, or it would be split into many.
		if size := min(end*r.chunkBytes(t), t.Pos) - c*r.chunkBytes(t); !r.isCachedOrInFlight(o, c) &&
			(!r.canPrefetch(size) || r.startFlight(o, t, c, c-1, end) == nil) {
			return
		}
	}
}

// NearEnd reports whether a reader at from should prefetch the next segment, and with which window.
// It does no I/O and returns false for unknown objects or readers.
func (r *Reader) NearEnd(o Object, from storage.Offset) (Pace, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	e := r.cache.byID.Peek(chunkID{r, o.Key, footerChunk})
	l, ok := r.hints.find(hint{o.Key, from, -1})
	if e == nil || !ok {
		return 0, false
	}
	pace := max(l.prefetch.ahead, 1)
	return pace, e.b.summary.Pos-e.b.summary.Seek(from).Pos <= int64(pace)*r.chunkBytes(e.b.summary)
}

// MaxObjectsAhead is the most objects to prefetch for one reader.
const MaxObjectsAhead = 128

// refillShare is the fraction of a window of small objects that is read before it is filled again.
// Otherwise each read would visit every object of the window.
const refillShare = 16

// Prefetch fetches an object's footer and first chunks in the background, so that a sequential
// reader does not stall between segments. pace comes from NearEnd. It is idempotent and ignores
// errors, which a later read reports. It reports whether the window extends to the next object,
// which is then prefetched with pace-1.
func (r *Reader) Prefetch(o Object, pace Pace) (more bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if o.check() != nil || r.closed || r.window == 0 {
		return false
	}
	pace = min(max(pace, 1), r.findMaxPace(&o))
	small := r.isSmall(&o)
	if small && r.hasAlmostFullWindow(&o, pace) {
		return false
	}
	state := prefetchState{pace, int64(pace), time.Now()}
	if small {
		state.until = 0 // the window adapts at every object
	}
	r.hints.put(hint{o.Key, o.Base, -1}, lastRead{prefetch: state}) // a read there is sequential
	switch e := r.cache.byID.Peek(chunkID{r, o.Key, footerChunk}); {
	case e != nil:
		r.prefetchFromStart(&o, e.b.summary, pace)
	case r.warming[o.Key]:
	case len(r.warming) >= maxWarming, small && !r.canPrefetch(o.Data):
		return false
	default:
		r.warming[o.Key] = true
		r.work.Go(func() { r.warm(&o, pace) })
	}
	return small && pace > 1
}

// hasAlmostFullWindow reports whether a small object was prefetched with almost this pace, so that
// most of the objects after it were too. Called with mu held.
func (r *Reader) hasAlmostFullWindow(o *Object, pace Pace) bool {
	earlier, _ := r.hints.find(hint{o.Key, o.Base, -1})
	lacking := pace - earlier.prefetch.ahead
	return lacking >= 0 && lacking < pace/refillShare && r.isCachedOrInFlight(o, 0)
}

// PrefetchSmall is Prefetch for an object that takes one GET. It fetches no other object, and
// reports whether another may follow.
func (r *Reader) PrefetchSmall(o Object) (more bool) { return r.isSmall(&o) && r.Prefetch(o, 2) }

// warm fetches an object's footer and then its first chunks.
func (r *Reader) warm(o *Object, pace Pace) {
	// Like an error, a panic is left to the read that needs the footer.
	b, err := panics.AsError(func() (*block, error) {
		return r.getChunk(r.ctx, o, nil, footerChunk, footerChunk, chunksWithFooter(r.isSmall(o)))
	})()
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.warming, o.Key)
	if err == nil {
		r.prefetchFromStart(o, b.summary, pace)
	}
}

// prefetchFromStart reads ahead from the first batch. Called with mu held.
func (r *Reader) prefetchFromStart(o *Object, t *segment.Summary, pace Pace) {
	if checkFooter(o, t) == nil {
		r.readAhead(o, t, t.HeaderBytes/r.chunkBytes(t), pace)
	}
}
