// Package buckets holds the buckets that a broker has open: where each lies, the claim on it, the reader of its objects, and how long it is left alone after a failure.
//
// A bucket opens when somebody needs it. One that should hold something and is not there is not made anew. A folder on a mount whose server is away can block a call for ever: whoever
// asks for its bucket then gets an error after ten seconds.
//
// Run owns the goroutines, but for openings, which may outlast it. No mutex is held over I/O. Nothing here has to survive a crash.
package buckets

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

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

// Opened is a bucket that is to be closed.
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

// ControlPlane is where claims are recorded, and what says whether a bucket should hold something.
type ControlPlane interface {
	claim.ControlPlane
	// ReadAll are the topics of a vnode as of everything that was decided before the call.
	ReadAll(context.Context) (*metadata.Catalog, error)
}

// Deps are the collaborators of Buckets.
type Deps struct {
	Topics       *topics.View
	ControlPlane ControlPlane
	// Open opens the bucket of a URL; objectstore.ErrNoBucket, if there is none and create does not allow to make one. Nil: bucketurl's.
	Open func(ctx context.Context, url string, create bool) (Opened, error)
	// Examine tries out a bucket and says in one line what it does not do as it should, or nothing. Nil: nobody looks.
	Examine func(ctx context.Context, b objectstore.Bucket) string
	// Rotted is told of an object of which all records are there and the footer is not. It must not block.
	Rotted func(coldread.Object)
	// Suspect is told of each read of a segment's object that has failed.
	Suspect func(context.Context, *metadata.Segment, error)
	// Observe, if not nil, is told of every request to a bucket that tells: see retry.Bucket.Watch.
	Observe func(op string, err error, took time.Duration)
	Logger  *slog.Logger
}

// Buckets are the open buckets of a broker by place. They stay open until Close: there are few.
type Buckets struct {
	Cluster storage.ClusterID // does not change
	deps    Deps
	topics  *topics.View
	log     *slog.Logger
	opening singleflight.Group
	memory  *coldread.Memory // of reads from all of them

	mu      sync.Mutex
	byPlace map[root.Place]*Bucket
	began   map[root.Place]time.Time // openings under way
	failed  map[root.Place]unopened
	closed  bool
	fault   string     // what the last look at the broker's own bucket found wrong
	faultAt root.Place // where it lay then
}

// New returns the buckets of a cluster. Each is opened when somebody needs it.
func New(cluster storage.ClusterID, deps Deps) *Buckets {
	if deps.Open == nil {
		deps.Open = openURL
	}
	return &Buckets{
		Cluster: cluster, deps: deps, topics: deps.Topics, log: deps.Logger, memory: coldread.NewMemory(coldread.Config{}),
		byPlace: map[root.Place]*Bucket{}, began: map[root.Place]time.Time{}, failed: map[root.Place]unopened{},
	}
}

// OpenExisting opens the bucket of a URL, wherever that means by now, beside those that are kept open. The caller closes it. Errors: objectstore.ErrNoBucket, or what the driver says.
func (bs *Buckets) OpenExisting(ctx context.Context, url string) (Opened, error) {
	return bs.deps.Open(ctx, url, false)
}

// unopened is why a bucket could not be opened, which is believed until a time.
type unopened struct {
	err   error
	until time.Time
}

var errNotAsked = errors.New("cannot be asked now")

const (
	// openAgain is how long a bucket that could not be opened is left alone, and askAgain if only the metadata did not say whether it may be made.
	openAgain = 10 * time.Second
	askAgain  = time.Second
	// answerMost is how long a folder may take to open, or to be looked at. On a mount whose server is away such calls do not end, and nothing can end them.
	answerMost = 10 * time.Second
)

var errHangs = fmt.Errorf("%w: it does not answer: if it is a folder, is the server of its mount away?", storage.ErrUnavailable)

// Get returns the bucket that a URL means, opening it if it is not. It waits for no folder that hangs. Errors: storage.ErrUnavailable with what keeps it from being opened,
// storage.ErrClosed.
func (bs *Buckets) Get(ctx context.Context, url string) (*Bucket, error) {
	at := bs.topics.Place(url)
	bs.mu.Lock()
	b, bad, began, closed := bs.byPlace[at], bs.failed[at], bs.began[at], bs.closed
	bs.mu.Unlock()
	now := time.Now()
	switch {
	case closed:
		return nil, errBucketsClosed
	case b != nil && b.Hangs(now), !began.IsZero() && now.Sub(began) >= answerMost:
		return nil, errHangs
	case b != nil:
		return b, nil
	case now.Before(bad.until):
		return nil, bad.err
	}
	made := bs.opening.DoChan(fmt.Sprint(at), func() (any, error) { return bs.make(context.WithoutCancel(ctx), at) })
	select {
	case r := <-made:
		if r.Err != nil {
			return nil, r.Err
		}
		return r.Val.(*Bucket), nil
	case <-ctx.Done():
		return nil, fmt.Errorf("open bucket %s: %w: %w", at.URL, storage.ErrUnavailable, context.Cause(ctx))
	case <-time.After(answerMost):
		bs.mu.Lock()
		defer bs.mu.Unlock()
		if b := bs.byPlace[at]; b != nil { // at this moment
			return b, nil
		}
		bs.failed[at] = unopened{err: errHangs}
		return nil, errHangs
	}
}

var errBucketsClosed = fmt.Errorf("buckets: %w", storage.ErrClosed)

// make opens a bucket and keeps it, or why it can't be.
func (bs *Buckets) make(ctx context.Context, at root.Place) (*Bucket, error) {
	url := at.URL
	bs.mu.Lock()
	bs.began[at] = time.Now()
	bs.mu.Unlock()
	defer func() {
		bs.mu.Lock()
		defer bs.mu.Unlock()
		delete(bs.began, at)
	}()
	o, err := bs.deps.Open(ctx, url, false)
	if errors.Is(err, objectstore.ErrNoBucket) {
		if err = bs.unused(ctx, url); err == nil {
			o, err = bs.deps.Open(ctx, url, true)
		}
	}
	if err != nil {
		err = fmt.Errorf("%w: %w", storage.ErrUnavailable, err)
		bs.mu.Lock()
		defer bs.mu.Unlock()
		again := openAgain
		if errors.Is(err, errNotAsked) {
			again = askAgain
		}
		bs.failed[at] = unopened{err, time.Now().Add(again)}
		return nil, err
	}
	if w, ok := o.(interface {
		Watch(func(op string, err error, took time.Duration))
	}); ok && bs.deps.Observe != nil {
		w.Watch(bs.deps.Observe)
	}
	r, err := coldread.New(coldread.Config{}, coldread.Deps{Bucket: o, Rebuilt: bs.deps.Rotted, Memory: bs.memory})
	if err != nil {
		return nil, errors.Join(err, o.Close())
	}
	held := claim.Hold(o, bs.Cluster, claim.OnRecord(bs.deps.ControlPlane, url), claim.Patience, time.Now)
	b := &Bucket{Bucket: held, URL: url, Cold: r, opened: o, silence: pause.Breaker{First: openAgain, Last: openAgain}}
	bs.mu.Lock()
	closed := bs.closed
	if !closed {
		bs.byPlace[at] = b
		delete(bs.failed, at) // else it is told again once the bucket is left
	}
	bs.mu.Unlock()
	if closed {
		return nil, errors.Join(errBucketsClosed, o.Close())
	}
	return b, nil
}

// unused refuses to make a new bucket in the place of one that should hold something. Where the metadata cannot be asked now, it may.
func (bs *Buckets) unused(ctx context.Context, url string) error {
	all, err := bs.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return fmt.Errorf("bucket %s is not there, and whether it should be %w: %w", url, errNotAsked, err)
	}
	for t := range all.Topics() {
		for seg := range topics.Closed(t) {
			if seg.Object != nil && bs.topics.Place(seg.Object.Bucket).URL == url {
				return fmt.Errorf("bucket %s is not there, and topic %s has records in it: is its volume mounted, and is it the same folder on all brokers; if it lies elsewhere now, malachi tiering move: %w", url, t.Name, objectstore.ErrNoBucket)
			}
		}
	}
	return nil
}

// Close ends all reads and closes the buckets. It comes after Run.
func (bs *Buckets) Close() {
	bs.mu.Lock()
	open := bs.byPlace
	bs.byPlace, bs.closed = nil, true
	bs.mu.Unlock()
	for _, b := range open {
		b.close(bs.log)
	}
}

// leaveMoved closes a bucket that was moved, and reports whether it was: the next who needs it opens what is there.
func (bs *Buckets) leaveMoved(b *Bucket) bool {
	if !b.moved(time.Now()) {
		return false
	}
	bs.mu.Lock()
	before := len(bs.byPlace)
	maps.DeleteFunc(bs.byPlace, func(_ root.Place, open *Bucket) bool { return open == b })
	left := len(bs.byPlace) < before
	bs.mu.Unlock()
	if left {
		bs.log.Warn("the folder of a bucket is not where it was: it is opened anew", "bucket", b.URL)
		b.close(bs.log)
	}
	return true
}
