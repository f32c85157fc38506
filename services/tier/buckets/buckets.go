// Package buckets manages a broker's open buckets, each with its location, claim, cold reader and
// backoff state.
//
// Buckets are opened on demand. A missing bucket that should hold data is never recreated. Calls on
// a hung network mount can block indefinitely, so Get fails after ten seconds.
//
// Run owns the goroutines, except for opens in progress, which may outlive it. No mutex is held
// during I/O. No state needs to survive a crash.
package buckets

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// Opened is a bucket that must be closed.
type Opened interface {
	objectstore.Bucket
	Close() error
}

func openURL(ctx context.Context, url string, create bool) (Opened, error) {
	if create {
		return bucketurl.Open(ctx, url)
	}
	return bucketurl.OpenExisting(ctx, url)
}

// ControlPlane stores the claims and the locations of objects.
type ControlPlane interface {
	claim.ControlPlane
	// ReadAll is a linearizable read of all topics.
	ReadAll(context.Context) (*metadata.Catalog, error)
}

// Deps are the collaborators of Buckets.
type Deps struct {
	Topics       *topics.View
	ControlPlane ControlPlane
	// Open opens a bucket, returning objectstore.ErrNoBucket if it is missing and create is false.
	// The default uses package bucketurl.
	Open func(ctx context.Context, url string, create bool) (Opened, error)
	// Examine, if not nil, checks a bucket and returns a one-line description of any problem.
	Examine func(ctx context.Context, b objectstore.Bucket) string
	// OnCorruptFooter is called for an object with intact batches and a corrupt footer. It must not
	// block.
	OnCorruptFooter func(coldread.Object)
	// OnReadError is called for each failed read of a segment's object.
	OnReadError func(context.Context, *metadata.Segment, error)
	// Observe, if not nil, is called for each request to a bucket that supports it; see
	// retry.Bucket.Watch.
	Observe func(op string, err error, took time.Duration)
	Logger  *slog.Logger
	// Reads holds the sizes of reads, which all buckets share.
	Reads coldread.Config
}

// Buckets caches a broker's open buckets by location. There are few, so they stay open until Close.
type Buckets struct {
	Cluster storage.ClusterID // does not change
	deps    Deps
	topics  *topics.View
	log     *slog.Logger
	opening singleflight.Group
	memory  *coldread.Memory // shared by all cold readers
	pages   pageCache
	scans   backwardScans

	mu      sync.Mutex
	byPlace map[root.Location]*Bucket
	began   map[root.Location]time.Time // opens in progress
	failed  map[root.Location]openFailure
	closed  bool
	fault   string        // from the last health check of the default bucket
	faultAt root.Location // its location at that time
}

// New returns an empty set of buckets for a cluster.
func New(cluster storage.ClusterID, deps Deps) *Buckets {
	if deps.Open == nil {
		deps.Open = openURL
	}
	return &Buckets{
		Cluster: cluster,
		deps:    deps,
		topics:  deps.Topics,
		log:     deps.Logger,
		memory:  coldread.NewMemory(deps.Reads),
		byPlace: map[root.Location]*Bucket{},
		began:   map[root.Location]time.Time{},
		failed:  map[root.Location]openFailure{},
	}
}

// OpenExisting opens url directly, bypassing the cache and recorded moves. The caller closes the
// bucket. Errors: objectstore.ErrNoBucket, or the driver's error.
func (bs *Buckets) OpenExisting(ctx context.Context, url string) (Opened, error) {
	return bs.deps.Open(ctx, url, false)
}

// openFailure is a cached error from opening a bucket.
type openFailure struct {
	err   error
	until time.Time
}

var errMetadataUnavailable = errors.New("the metadata is unavailable")

const (
	// A failed open is retried after openRetryInterval, or after metadataRetryInterval if only the
	// metadata was unavailable.
	openRetryInterval     = 10 * time.Second
	metadataRetryInterval = time.Second
	// hangTimeout limits the wait for opening or checking a directory. On a hung mount these calls
	// cannot be canceled.
	hangTimeout = 10 * time.Second
)

var errHung = fmt.Errorf("%w: the bucket is not responding: if it is a directory, check its mount",
	storage.ErrUnavailable)

// Get returns the bucket for url, following moves and opening it if needed. It fails fast on a hung
// directory. Errors: storage.ErrUnavailable with the cause, storage.ErrClosed.
func (bs *Buckets) Get(ctx context.Context, url string) (*Bucket, error) {
	at := bs.topics.Location(url)
	bs.mu.Lock()
	b := bs.byPlace[at]
	bad := bs.failed[at]
	began := bs.began[at]
	closed := bs.closed
	bs.mu.Unlock()
	now := time.Now()
	switch {
	case closed:
		return nil, errBucketsClosed
	case b != nil && b.IsHung(now), !began.IsZero() && now.Sub(began) >= hangTimeout:
		return nil, errHung
	case b != nil:
		return b, nil
	case now.Before(bad.until):
		return nil, bad.err
	}
	opening := bs.opening.DoChan(fmt.Sprint(at), panics.AsError(func() (any, error) {
		return bs.openAndCache(context.WithoutCancel(ctx), at)
	}))
	select {
	case r := <-opening:
		panics.Raise(r.Err)
		if r.Err != nil {
			return nil, r.Err
		}
		return r.Val.(*Bucket), nil
	case <-ctx.Done():
		return nil, fmt.Errorf("open bucket %s: %w: %w", at.URL, storage.ErrUnavailable, context.Cause(ctx))
	case <-time.After(hangTimeout):
		bs.mu.Lock()
		defer bs.mu.Unlock()
		if b := bs.byPlace[at]; b != nil { // opened just in time
			return b, nil
		}
		bs.failed[at] = openFailure{err: errHung}
		return nil, errHung
	}
}

var errBucketsClosed = fmt.Errorf("buckets: %w", storage.ErrClosed)

// openAndCache opens a bucket and caches it, or the error.
func (bs *Buckets) openAndCache(ctx context.Context, at root.Location) (*Bucket, error) {
	url := at.URL
	bs.mu.Lock()
	if b := bs.byPlace[at]; b != nil {
		// It was opened since Get looked. Replacing it would stop the renewal of its claim, and
		// whoever holds it would wait for a lease forever.
		bs.mu.Unlock()
		return b, nil
	}
	if bs.closed {
		bs.mu.Unlock()
		return nil, errBucketsClosed
	}
	bs.began[at] = time.Now()
	bs.mu.Unlock()
	defer func() {
		bs.mu.Lock()
		defer bs.mu.Unlock()
		delete(bs.began, at)
	}()
	o, err := bs.deps.Open(ctx, url, false)
	if errors.Is(err, objectstore.ErrNoBucket) {
		if err = bs.checkUnused(ctx, url); err == nil {
			o, err = bs.deps.Open(ctx, url, true)
		}
	}
	if err != nil {
		err = fmt.Errorf("%w: %w", storage.ErrUnavailable, err)
		bs.mu.Lock()
		defer bs.mu.Unlock()
		retryDelay := openRetryInterval
		if errors.Is(err, errMetadataUnavailable) {
			retryDelay = metadataRetryInterval
		}
		bs.failed[at] = openFailure{err, time.Now().Add(retryDelay)}
		return nil, err
	}
	faults := bs.watchRequests(o)
	r, err := coldread.New(bs.deps.Reads, coldread.Deps{
		Bucket: o, Rebuilt: bs.deps.OnCorruptFooter, Memory: bs.memory,
	})
	if err != nil {
		return nil, errors.Join(err, o.Close())
	}
	held := claim.Hold(o, bs.Cluster, claim.NewRegister(bs.deps.ControlPlane, url), claim.ObjectionPeriod, time.Now)
	b := &Bucket{
		Bucket:          held,
		URL:             url,
		Cold:            r,
		opened:          o,
		faults:          faults,
		failFastBackoff: pause.Breaker{First: openRetryInterval, Last: openRetryInterval},
	}
	bs.mu.Lock()
	closed := bs.closed
	if !closed {
		bs.byPlace[at] = b
		delete(bs.failed, at) // or the stale error would reappear once the bucket is closed
	}
	bs.mu.Unlock()
	if closed {
		return nil, errors.Join(errBucketsClosed, o.Close())
	}
	return b, nil
}

// watchRequests reports a bucket's requests to Deps.Observe and to the result.
func (bs *Buckets) watchRequests(o Opened) *requestFaults {
	faults := &requestFaults{}
	if w, ok := o.(interface {
		Watch(func(op string, err error, took time.Duration))
	}); ok {
		w.Watch(func(op string, err error, took time.Duration) {
			faults.observe(op, err, time.Now())
			if bs.deps.Observe != nil {
				bs.deps.Observe(op, err, took)
			}
		})
	}
	return faults
}

// checkUnused returns an error if the metadata has objects in the bucket or cannot be read.
func (bs *Buckets) checkUnused(ctx context.Context, url string) error {
	all, err := bs.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return fmt.Errorf("bucket %s does not exist and cannot be created while %w: %w",
			url, errMetadataUnavailable, err)
	}
	for t := range all.TopicsWithDrains() {
		for seg := range topics.SealedSegments(t) {
			if at := seg.Location(); at != nil && bs.topics.Location(at.Bucket).URL == url {
				return fmt.Errorf("bucket %s does not exist, but topic %s has records in it: "+
					"check that its volume is mounted and shared by all brokers; if it has moved, "+
					"run `malachi tiering move`: %w", url, t.Name, objectstore.ErrNoBucket)
			}
		}
	}
	return nil
}

// Close cancels all reads and closes the buckets. Call it after Run returns.
func (bs *Buckets) Close() {
	bs.mu.Lock()
	open := bs.byPlace
	bs.byPlace, bs.closed = nil, true
	opening := slices.Collect(maps.Keys(bs.began))
	bs.mu.Unlock()
	// An open outlives its callers, and may create directories. One that hangs is left behind.
	limit, cancel := context.WithTimeout(context.Background(), hangTimeout/2)
	defer cancel()
	for _, at := range opening {
		select {
		case <-bs.opening.DoChan(fmt.Sprint(at), func() (any, error) { return nil, errBucketsClosed }):
		case <-limit.Done():
		}
	}
	for _, b := range open {
		b.close(bs.log)
	}
}

// closeIfMoved closes a bucket whose directory has moved, so that Get reopens it. It reports
// whether it had moved.
func (bs *Buckets) closeIfMoved(b *Bucket) bool {
	if !b.directoryMoved(time.Now()) {
		return false
	}
	lock := locks.Acquire(&bs.mu)
	defer lock.Release()
	before := len(bs.byPlace)
	maps.DeleteFunc(bs.byPlace, func(_ root.Location, open *Bucket) bool { return open == b })
	left := len(bs.byPlace) < before
	lock.Release()
	if left {
		bs.log.Warn("bucket directory was moved or remounted; reopening it", "bucket", b.URL)
		b.close(bs.log)
	}
	return true
}
