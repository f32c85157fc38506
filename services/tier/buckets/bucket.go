package buckets

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Bucket is an open bucket with the reader of its objects. What it writes waits for this broker's claim.
type Bucket struct {
	*claim.Bucket
	URL  string // of where it lies
	Cold *coldread.Reader
	// Writes, Looks and Left wait after failures: of uploads and of what is cluster-wide; of looks at objects whose copies are to go; of telling it about topics that have left it.
	Writes, Looks, Left pause.Breaker
	// Reads keeps why the last read failed. Nobody waits for it.
	Reads pause.Breaker
	// Explained are the ranges that a restore from here knows.
	Explained Explained

	opened  Opened
	silence pause.Breaker // of Hasty
	asked   atomic.Int64  // when its folder was looked at, until that ends; else 0
}

// close returns when the last read has left.
func (b *Bucket) close(log *slog.Logger) {
	over, cancel := context.WithCancel(context.Background())
	cancel()
	_ = b.Cold.Run(over) // it never fails
	if err := b.opened.Close(); err != nil {
		log.Warn("bucket was not closed cleanly", "bucket", b.URL, "error", err)
	}
}

// Hangs reports whether a look at the folder of a bucket does not end.
func (b *Bucket) Hangs(now time.Time) bool {
	at := b.asked.Load()
	return at != 0 && now.Sub(time.Unix(0, at)) >= answerMost
}

// moved reports whether the folder of a bucket was moved, or has another one mounted over it. One look runs at a time: each that hangs keeps a thread.
func (b *Bucket) moved(now time.Time) bool {
	m, ok := b.opened.(interface{ Moved() bool })
	if !ok || !b.asked.CompareAndSwap(0, now.UnixNano()) {
		return false
	}
	defer b.asked.Store(0)
	return m.Moved()
}

// Explained are the ranges that a manifest in a bucket is known to name. Ranges stay in the record of their topic for its life, so any later manifest names them, too.
type Explained struct {
	mu     sync.Mutex
	ranges map[storage.RangeID]struct{}
}

// maxExplained bounds what is remembered. What is forgotten costs a manifest.
const maxExplained = 1 << 16

// Add notes that a manifest of a topic was written.
func (e *Explained) Add(t *metadata.Topic) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.ranges == nil || len(e.ranges) > maxExplained {
		e.ranges = map[storage.RangeID]struct{}{}
	}
	for _, r := range t.Ranges() {
		e.ranges[r.ID] = struct{}{}
	}
}

// Forget is for a bucket that has lost something.
func (e *Explained) Forget() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.ranges = nil
}

// Has reports whether a manifest there names a range.
func (e *Explained) Has(r storage.RangeID) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	_, ok := e.ranges[r]
	return ok
}

// hastyPatience is how long a hasty bucket has for an answer: its server may be gone for good.
const hastyPatience = 10 * time.Second

// Hasty is a bucket that is given little time. Once it has not answered it is not asked for a while: that would cost as much for each object and topic.
type Hasty struct{ *Bucket }

// Head implements objectstore.Bucket.
func (h Hasty) Head(ctx context.Context, key string) (objectstore.Info, error) {
	if h.silence.IsOpen(time.Now()) {
		return objectstore.Info{}, h.silence.LastError()
	}
	asked, cancel := context.WithTimeout(ctx, hastyPatience)
	defer cancel()
	info, err := h.Bucket.Head(asked, key)
	if errors.Is(err, objectstore.ErrUnavailable) && ctx.Err() == nil {
		h.silence.Trip(time.Now(), err)
	}
	return info, err
}
