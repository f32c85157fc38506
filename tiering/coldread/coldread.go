// Package coldread reads sealed segments from object storage when they have no local replica. Read
// and OffsetAt behave like rangelog's, but take the segment's metadata instead of its ID.
//
// # Fetching
//
// One GET fetches the footer, which is used only if its CRC is valid and its base, end, length and
// digest match the metadata. The header is not needed. Data is fetched in aligned chunks of
// Config.ChunkBytes. Sequential readers get adaptive read-ahead, with GETs from one chunk up to
// Config.GetBytes. Other reads fetch only the chunks of their batch. A read that has data to return
// never waits for another chunk.
//
// An object of up to Config.SmallBytes is one chunk, and is fetched with its footer, in one GET.
// Read-ahead continues across up to MaxObjectsAhead such objects, within the same memory limits.
//
// Concurrent requests for a chunk share one GET, which is canceled when its last waiter leaves. A
// prefetch without waiters continues.
//
// # Verification
//
// Returned batches have valid CRCs, are contiguous, and match the segment's offsets and index. Each
// chunk is checked against the index's offsets and append times, which detects valid batches of
// another object (INV-T10). Invalid data is fetched once more, in case it was corrupted in transit,
// and then reported as *Damage. A corrupt footer is rebuilt with one GET of the whole object, which
// outlives its callers, and must match the metadata. A missing object is ErrGone. Neither error
// ever appears as an empty result (INV-C3).
//
// # Memory and goroutines
//
// Read-ahead takes at most half of the cache, and chunks that their reader has passed are evicted
// first. The other half thus keeps each reader's current chunk until that reader's next turn.
//
// The LRU cache evicts before it inserts; available libraries evict afterwards and cannot guarantee
// a bound. Data that does not fit is served uncached, so a small or empty cache costs GETs but
// never blocks progress (INV-T11). GETs reserve their bytes from a shared budget, for which
// read-ahead never waits. A call holds one page and one chunk. Each GET has a goroutine, and Run
// waits for them. One mutex guards all Readers that share a Memory, and is never held during I/O or
// copying. There is no persistent state.
package coldread

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Config is a Reader's values, sizes in bytes. The zero value of each takes the default.
type Config struct {
	// ChunkBytes is what is fetched and kept at a time. The default is 1 MiB, and down to 128 KiB
	// in a small cache.
	ChunkBytes int64
	// SmallBytes is the size up to which an object, or what a read asks for, takes one GET.
	// The default is ChunkBytes if that is set, and otherwise 1 MiB.
	SmallBytes int64
	// GetBytes is the maximum GET size, a multiple of ChunkBytes. Default 16 MiB.
	GetBytes int64
	// CacheBytes bounds the cache, indexes and bookkeeping included. Default 256 MiB; negative:
	// nothing is kept.
	CacheBytes int64
	// InFlightBytes bounds the GETs that run at a time, together; at least GetBytes. Default
	// 128 MiB.
	InFlightBytes int64
	// ReaderAheadBytes limits read-ahead per reader. AheadBytes limits all unread prefetched data,
	// including GETs in flight, and is capped at half the cache so that it is not evicted before
	// use. Defaults 96 MiB and 128 MiB; negative disables read-ahead.
	ReaderAheadBytes, AheadBytes int64
	// StallTimeout limits the wait for each chunk, including retries, and for the in-flight budget.
	// Default 30 s.
	StallTimeout time.Duration
}

func (c Config) withDefaults() Config {
	c.CacheBytes = max(0, cmp.Or(c.CacheBytes, sizes.Get[int64]("bucket.cache-bytes", 256<<20)))
	c.SmallBytes = cmp.Or(c.SmallBytes, c.ChunkBytes, sizes.Get[int64]("bucket.chunk-bytes", 1<<20))
	c.ChunkBytes = cmp.Or(c.ChunkBytes, chooseChunkBytes(c.SmallBytes, c.CacheBytes))
	c.GetBytes = cmp.Or(c.GetBytes, max(16<<20, c.ChunkBytes))
	c.InFlightBytes = cmp.Or(c.InFlightBytes, max(128<<20, c.GetBytes))
	c.AheadBytes = max(0, min(cmp.Or(c.AheadBytes, 128<<20), c.CacheBytes/2))
	c.ReaderAheadBytes = max(0, min(cmp.Or(c.ReaderAheadBytes, 96<<20), c.AheadBytes))
	c.StallTimeout = cmp.Or(c.StallTimeout, 30*time.Second)
	return c
}

// chooseChunkBytes halves a size until the cache holds a chunk for each of many partitions.
func chooseChunkBytes(size, cacheBytes int64) int64 {
	const wantedChunks, smallest = 256, 128 << 10
	for cacheBytes > 0 && cacheBytes/size < wantedChunks && size > smallest {
		size /= 2
	}
	return size
}

// Validate reports all invalid settings as storage.ErrInvalid.
func (c Config) Validate() error {
	c = c.withDefaults()
	var errs []error
	fault := func(bad bool, format string, args ...any) {
		if bad {
			errs = append(errs, fmt.Errorf("cold read: "+format+": %w", append(args, storage.ErrInvalid)...))
		}
	}
	fault(c.ChunkBytes < minChunk, "chunks of %d bytes, at least %d", c.ChunkBytes, minChunk)
	fault(c.ChunkBytes > 0 && (c.GetBytes < c.ChunkBytes || c.GetBytes%c.ChunkBytes != 0),
		"GET size %d is not a multiple of chunk size %d", c.GetBytes, c.ChunkBytes)
	fault(c.InFlightBytes < c.GetBytes, "%d bytes in flight are less than one GET of %d", c.InFlightBytes, c.GetBytes)
	fault(c.StallTimeout < 0, "negative stall timeout %v", c.StallTimeout)
	return errors.Join(errs...)
}

const (
	minChunk = 256
	// unreadAfter is the age at which unused prefetched data can be evicted for new prefetches.
	unreadAfter = 30 * time.Second
	// maxWarming limits concurrent footer fetches by Prefetch.
	maxWarming = 2 * MaxObjectsAhead
)

// Deps is a Reader's collaborators.
type Deps struct {
	// Bucket is used only for Get. It handles retries and concurrency limits itself (package
	// retry).
	Bucket objectstore.Bucket
	// Rebuilt, if not nil, is called when a corrupt footer was rebuilt, so that the object can be
	// rewritten. It must not block.
	Rebuilt func(Object)
	// Memory is shared with the Readers of other buckets, of the same Config. Nil: the Reader has
	// its own.
	Memory *Memory
}

// Memory holds the cache, budgets and lock that Readers can share.
type Memory struct {
	budget *semaphore.Weighted

	mu    sync.Mutex
	cache *cache
	ahead int64 // unrequested prefetch bytes in flight
}

// NewMemory returns a Memory with the limits of cfg.
func NewMemory(cfg Config) *Memory { return newMemory(cfg.withDefaults()) }

func newMemory(cfg Config) *Memory {
	return &Memory{budget: semaphore.NewWeighted(cfg.InFlightBytes), cache: newCache(cfg.CacheBytes)}
}

// Object is what the metadata recorded of a sealed segment and its object. It is trusted; the
// object is not.
type Object struct {
	Key    string
	Bytes  int64 // of the object, footer included
	ID     storage.SegmentID
	Base   storage.Offset
	End    storage.End
	Data   int64 // bytes of header and batches: where the footer begins
	Digest storage.Digest
}

// check bounds what is fetched for a footer: an index has at most one entry for each 64 KiB.
func (o *Object) check() error {
	footer := o.Bytes - o.Data
	hasData := o.Data > 0 && o.End.Holds(o.Base)
	isFooterPlausible := footer > 0 && footer <= footerFixed+footerEntry*(o.Data/footerStep+1)
	if o.Key == "" || !hasData || !isFooterPlausible {
		return fmt.Errorf("segment %s with offsets %d to %d in object %q of %d bytes, %d of data: %w",
			o.ID, o.Base, o.End, o.Key, o.Bytes, o.Data, storage.ErrInvalid)
	}
	return nil
}

// Sizes of a footer of package segment, rounded up.
const (
	footerFixed = 256
	footerEntry = 32
	footerStep  = 64 << 10
)

// Reader reads objects of one bucket. Its methods are safe for concurrent use.
type Reader struct {
	cfg    Config
	deps   Deps
	merge  int64 // chunks of one GET for a sequential reader
	window int64 // chunks that are read ahead of one, at most
	*Memory

	// The Reader's own context, because GETs are shared between calls.
	ctx  context.Context //nolint:containedctx // ended by Run
	stop context.CancelFunc
	work sync.WaitGroup

	// Under mu.
	closed   bool
	inFlight map[chunkID]*slot // fetches that callers can join
	warming  map[string]bool   // keys whose footers Prefetch is fetching
	hints    hints
	stats    Stats
}

// New makes a Reader. Errors: Config.Validate's.
func New(cfg Config, deps Deps) (*Reader, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	r := &Reader{cfg: cfg, deps: deps, window: cfg.ReaderAheadBytes / cfg.ChunkBytes, Memory: deps.Memory}
	if r.Memory == nil {
		r.Memory = newMemory(cfg)
	}
	// Limit a GET to half the window, so that fetching overlaps reading.
	r.merge = min(cfg.GetBytes/cfg.ChunkBytes, max(1, r.window/2))
	r.ctx, r.stop = context.WithCancel(context.Background())
	r.inFlight, r.warming = map[chunkID]*slot{}, map[string]bool{}
	return r, nil
}

// Run blocks until ctx is done, then cancels all GETs and waits for them. Later calls fail with
// storage.ErrClosed. The Reader is usable before Run.
func (r *Reader) Run(ctx context.Context) error {
	<-ctx.Done()
	r.mu.Lock()
	r.closed = true
	r.mu.Unlock()
	r.stop()
	r.work.Wait()
	if r.deps.Memory != nil { // free the shared cache for other Readers
		r.mu.Lock()
		defer r.mu.Unlock()
		r.cache.removeReader(r)
	}
	return nil
}

// Stats is a snapshot for telemetry. Counters only rise. Evicted, Unread, CacheBytes, Entries and
// AheadBytes are of all Readers that share a Memory.
type Stats struct {
	Gets, Fetched       int64 // GETs started; bytes received, including footers
	Delivered           int64 // bytes of batches that were handed out
	Hits, Joined        int64 // blocks found in the cache; blocks already in flight
	Cancelled           int64 // GETs canceled after their last waiter left
	Again, Damaged      int64 // reads retried after failed verification; reads that returned *Damage
	Evicted, Unread     int64 // blocks evicted; prefetched bytes evicted unused
	CacheBytes, Entries int64 // gauges
	AheadBytes          int64 // gauge: unrequested prefetch bytes, cached or in flight
	Flights             int64 // gauge: GETs in flight
}

// Stats returns the current statistics.
func (r *Reader) Stats() Stats {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.stats
	s.Evicted, s.Unread = r.cache.evicted, r.cache.wasted
	s.CacheBytes, s.Entries = r.cache.bytes, int64(r.cache.byID.Len())
	s.AheadBytes = r.ahead + r.cache.unreadBytes
	return s
}
