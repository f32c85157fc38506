package buckets

import (
	"context"
	"errors"
	"fmt"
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
	"github.com/malachilog/malachi/tiering/objectstore/retry"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// Bucket is an open bucket and its cold reader. Writes wait for this broker's claim.
type Bucket struct {
	*claim.Bucket
	URL  string // current location
	Cold *coldread.Reader
	// Separate backoffs for uploads, for verification before eviction, and
	// for manifests of topics that moved to another bucket.
	Writes, Verifies, FormerTopics pause.Breaker
	// ClusterManifests is the backoff for the cluster manifest in the default bucket.
	ClusterManifests pause.Breaker
	// Backoffs for writing pages, and for reading them in the background.
	Folds, PageReads pause.Breaker
	// Reads holds the last read error. Reads never back off.
	Reads pause.Breaker
	// DeletesFail is set while the last deletion of expired objects has deleted none.
	DeletesFail atomic.Bool
	// ManifestRanges are the ranges known to be in a manifest in this bucket.
	ManifestRanges RangeSet
	// SchemasVersion is a version of the schema registry that is known to be in this bucket.
	SchemasVersion atomic.Uint64

	opened          Opened
	faults          *requestFaults
	listing         listingCheck
	failFastBackoff pause.Breaker
	probeStarted    atomic.Int64 // start of the directory check in progress, or 0
}

// close cancels reads, waits for them, and closes the bucket.
func (b *Bucket) close(log *slog.Logger) {
	over, cancel := context.WithCancel(context.Background())
	cancel()
	_ = b.Cold.Run(over) // it never fails
	if err := b.opened.Close(); err != nil {
		log.Warn("bucket was not closed cleanly", "bucket", b.URL, "error", err)
	}
}

// UsesMD5 reports whether the bucket's driver needs the MD5 of what it stores.
func (b *Bucket) UsesMD5() bool {
	m, ok := b.opened.(interface{ UsesMD5() bool })
	return ok && m.UsesMD5()
}

// IsFailing reports whether the bucket is hung, or keeps failing a kind of request.
func (b *Bucket) IsFailing(now time.Time) bool {
	return b.IsHung(now) || len(b.faults.list(now, false)) > 0
}

// CheckResponsive returns the error of a read or write that the store keeps throttling or leaves
// unanswered. Work that serves several buckets in turn then skips this one, instead of waiting.
func (b *Bucket) CheckResponsive(now time.Time) error {
	failing := b.faults.list(now, false)
	for _, op := range []string{"get", "head", "put"} {
		if err := failing[op]; errors.Is(err, objectstore.ErrThrottled) || errors.Is(err, retry.ErrStalled) {
			return fmt.Errorf("bucket %s: %w", b.URL, err)
		}
	}
	return nil
}

// IsHung reports whether a check of the bucket's directory has exceeded hangTimeout.
func (b *Bucket) IsHung(now time.Time) bool {
	at := b.probeStarted.Load()
	return at != 0 && now.Sub(time.Unix(0, at)) >= hangTimeout
}

// directoryMoved reports whether the bucket's directory was moved or mounted over. Only one check
// runs at a time, because each hung call pins a thread.
func (b *Bucket) directoryMoved(now time.Time) bool {
	m, ok := b.opened.(interface{ Moved() bool })
	if !ok || !b.probeStarted.CompareAndSwap(0, now.UnixNano()) {
		return false
	}
	defer b.probeStarted.Store(0)
	return m.Moved()
}

// RangeSet caches the ranges that a bucket's manifests include. Ranges are never removed from a
// topic, so later manifests include them too.
type RangeSet struct {
	mu     sync.Mutex
	ranges map[storage.RangeID]topicconfig.Roles
}

// maxRangeSetSize bounds the cache. A miss costs one manifest write.
const maxRangeSetSize = 1 << 16

// Add notes that a manifest of a topic was written.
func (e *RangeSet) Add(t *metadata.Topic) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.ranges == nil || len(e.ranges) > maxRangeSetSize {
		e.ranges = map[storage.RangeID]topicconfig.Roles{}
	}
	for _, r := range t.Ranges() {
		e.ranges[r.ID] |= t.Transactions
	}
}

// Clear empties the set, so that manifests are written again.
func (e *RangeSet) Clear() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.ranges = nil
}

// Has reports whether a manifest is known to include r.
func (e *RangeSet) Has(r storage.RangeID) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	_, ok := e.ranges[r]
	return ok
}

// HasRoles reports whether a manifest is known to show how transactions use t. Otherwise a restore
// would not look for torn ones.
func (e *RangeSet) HasRoles(t *metadata.Topic) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return t.Transactions == 0 || t.Transactions&^e.ranges[t.Ranges()[0].ID] == 0
}

// failFastTimeout is short because the bucket's server may no longer exist.
const failFastTimeout = 10 * time.Second

// FailFast wraps a bucket with a short HEAD timeout and backs off after a failure, so that an
// outage does not cost one timeout per object.
type FailFast struct{ *Bucket }

// Head implements objectstore.Bucket.
func (h FailFast) Head(ctx context.Context, key string) (objectstore.Info, error) {
	if h.failFastBackoff.IsOpen(time.Now()) {
		return objectstore.Info{}, h.failFastBackoff.LastError()
	}
	callCtx, cancel := context.WithTimeout(ctx, failFastTimeout)
	defer cancel()
	info, err := h.Bucket.Head(callCtx, key)
	if errors.Is(err, objectstore.ErrUnavailable) && ctx.Err() == nil {
		h.failFastBackoff.Trip(time.Now(), err)
	}
	return info, err
}
