// Package retry wraps a bucket with deadlines, retries and an adaptive concurrency limit.
//
// An attempt fails with ErrStalled, an ErrUnavailable, if it makes no progress for
// Config.IdleTimeout or averages less than Config.MinRate. Time between a caller's reads does not
// count. Canceling the caller's context ends a call immediately.
//
// ErrUnavailable is retried up to Config.Attempts attempts, and ErrThrottled for
// Config.ThrottleTimeout, with jittered exponential backoff. A delete retries only the failed keys.
// Expired credentials and corruption in transit are retried once. Other errors are final. A broken
// body resumes where it stopped, if the object is unchanged.
//
// If a conditional put finds an object after an attempt with an unknown outcome, it returns
// ErrUnavailable instead of ErrExists, because the object may be its own. If a multipart upload no
// longer exists at completion, a matching object counts as success.
//
// The concurrency limit halves on throttling, at most once per second, and grows by one per limit's
// worth of good responses. Waiters are served in order, but background requests yield to others,
// and no kind of request takes all slots. There are no goroutines, and the lock is never held
// during a call.
package retry

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// ErrStalled means that an attempt made too little progress. It is always wrapped in an
// ErrUnavailable.
var ErrStalled = errors.New("the store stalled")

// Config configures a Bucket. Zero values use the defaults.
type Config struct {
	// Attempts in all, first one included. Throttled attempts do not count. Default 5.
	Attempts int
	// ThrottleTimeout is how long a call is retried after it was first throttled. The default is
	// DefaultThrottleTimeout.
	ThrottleTimeout time.Duration
	// FirstPause and MaxPause bound the exponential backoff. Each delay is jittered to 50-100%.
	// Defaults 100 ms and 10 s.
	FirstPause, MaxPause time.Duration
	// IdleTimeout limits the time without progress. Default 60 s. Completing an upload may take
	// five times as long.
	IdleTimeout time.Duration
	// MinRate is the minimum transfer rate in bytes per second. Default 256 KiB/s.
	MinRate int64
	// MaxConcurrent is the initial and maximum concurrency limit. Default 256.
	MaxConcurrent int
}

// DefaultThrottleTimeout gives a store the time to scale to a new request rate.
const DefaultThrottleTimeout = 2 * time.Minute

func (c Config) withDefaults() Config {
	c.ThrottleTimeout = cmp.Or(c.ThrottleTimeout, DefaultThrottleTimeout)
	c.Attempts = cmp.Or(c.Attempts, 5)
	c.FirstPause, c.MaxPause = cmp.Or(c.FirstPause, 100*time.Millisecond), cmp.Or(c.MaxPause, 10*time.Second)
	c.IdleTimeout = cmp.Or(c.IdleTimeout, time.Minute)
	c.MinRate = cmp.Or(c.MinRate, 256<<10)
	c.MaxConcurrent = cmp.Or(c.MaxConcurrent, 256)
	return c
}

// completeFactor extends IdleTimeout for completing an upload, when stores copy the data.
const completeFactor = 5

// Bucket is the wrapped bucket.
type Bucket struct {
	inner   objectstore.Bucket
	cfg     Config
	limit   *limiter
	observe func(op string, err error, took time.Duration) // see Watch
}

var _ objectstore.Bucket = (*Bucket)(nil)

// Wrap makes a Bucket of a driver.
func Wrap(inner objectstore.Bucket, cfg Config) *Bucket {
	cfg = cfg.withDefaults()
	return &Bucket{inner: inner, cfg: cfg, limit: newLimiter(cfg.MaxConcurrent)}
}

// Close closes the driver if it can be closed.
func (b *Bucket) Close() error {
	if c, ok := b.inner.(io.Closer); ok {
		return c.Close()
	}
	return nil
}

// Watch registers a callback that runs after each request, or at the first byte of a GET. Call it
// before using the bucket. The callback must not block.
func (b *Bucket) Watch(seen func(op string, err error, took time.Duration)) { b.observe = seen }

// Stats is a snapshot for telemetry.
type Stats struct {
	Limit, Running, Waiting int   // requests
	Requests, Failed        int64 // attempts; Failed counts throttling and unknown outcomes
	Throttled, Stalled      int64
}

// Stats returns the current statistics.
func (b *Bucket) Stats() Stats { return b.limit.snapshot() }

// call is the retry state of one operation.
type call struct {
	op, key     string
	idleTimeout time.Duration
	size        int64 // bytes that an attempt moves

	failOnConflict bool // a 409 is final, because the caller must start a new upload

	failed      int
	unknown     bool // an attempt failed and may have been carried out
	retriedOnce bool // for expired credentials or corruption in transit
}

// doWithRetry runs attempt until it succeeds, fails definitely or runs out of attempts.
func (b *Bucket) doWithRetry(ctx context.Context, c call, attempt func(ctx context.Context, moved func()) error) error {
	pauses, left := b.pauses(), b.cfg.Attempts
	var throttledAt time.Time
	for {
		err := b.attemptOnce(ctx, c, attempt)
		if err == nil {
			return nil
		}
		c.failed++
		if errors.Is(err, objectstore.ErrExists) && c.unknown {
			err = objectstore.Fail(c.op, c.key, objectstore.ErrUnavailable,
				fmt.Errorf("%w: %w", objectstore.ErrMayBeOwn, withoutKind(err)))
			return withAttempts(err, c.failed)
		}
		if !errors.Is(err, objectstore.ErrThrottled) {
			left--
		} else if throttledAt = cmp.Or(throttledAt, time.Now()); time.Since(throttledAt) >= b.cfg.ThrottleTimeout {
			left = 0
		}
		if ctx.Err() != nil || left == 0 || !c.shouldRetry(err) {
			return withAttempts(err, c.failed)
		}
		// A 409 says that another request is being carried out, not this one.
		c.unknown = c.unknown || (objectstore.Unknown(err) && statusOf(err) != 409)
		if cause := pause.For(ctx, pauses.Next()); cause != nil {
			return withAttempts(objectstore.Fail(c.op, c.key, kindOf(err), fmt.Errorf("%w; %w", err, cause)), c.failed)
		}
	}
}

// pauses are the waits between attempts.
func (b *Bucket) pauses() pause.Backoff {
	return pause.Backoff{First: b.cfg.FirstPause, Max: b.cfg.MaxPause}
}

// withoutKind keeps only err's message, so that the result does not match ErrExists.
func withoutKind(err error) error { return errors.New(err.Error()) }

// attemptOnce is one attempt with its deadlines, under the limit.
func (b *Bucket) attemptOnce(ctx context.Context, c call, attempt func(ctx context.Context, moved func()) error) error {
	if err := b.limit.acquire(ctx, c.op); err != nil {
		return objectstore.Fail(c.op, c.key, objectstore.ErrUnavailable, err)
	}
	var err error
	defer func() { b.limit.release(c.op, err) }()
	w := newWatchdog(ctx, c.idleTimeout, c.idleTimeout+b.transferTimeout(c.size))
	began := time.Now()
	err = attempt(w.ctx, w.noteProgress)
	w.stop()
	if b.observe != nil {
		b.observe(c.op, err, time.Since(began))
	}
	return err
}

// transferTimeout returns the time that size bytes take at MinRate.
func (b *Bucket) transferTimeout(size int64) time.Duration {
	return time.Duration(float64(size) / float64(b.cfg.MinRate) * float64(time.Second))
}

// shouldRetry reports whether an error is worth another attempt.
func (c *call) shouldRetry(err error) bool {
	if c.failOnConflict && statusOf(err) == 409 {
		return false
	}
	if errors.Is(err, objectstore.ErrThrottled) || errors.Is(err, objectstore.ErrUnavailable) {
		return true
	}
	var e *objectstore.Error
	if !errors.As(err, &e) || c.retriedOnce {
		return false
	}
	// A checksum error from the store, not from the content, means corruption in transit.
	c.retriedOnce = e.Code == objectstore.CodeExpiredToken || (errors.Is(err, objectstore.ErrCorrupt) && e.Status != 0)
	return c.retriedOnce
}

func statusOf(err error) int {
	var e *objectstore.Error
	if errors.As(err, &e) {
		return e.Status
	}
	return 0
}

func kindOf(err error) error {
	var e *objectstore.Error
	if errors.As(err, &e) {
		return e.Kind
	}
	return objectstore.ErrUnavailable
}

// withAttempts records the number of attempts in err.
func withAttempts(err error, attempts int) error {
	if e, ok := err.(*objectstore.Error); ok && attempts > 1 {
		c := *e
		c.Attempts = attempts
		return &c
	}
	return err
}

// Put implements objectstore.Bucket.
func (b *Bucket) Put(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (info objectstore.Info, err error) {
	err = b.doWithRetry(ctx, call{op: "put", key: key, idleTimeout: b.cfg.IdleTimeout, size: c.Size},
		func(ctx context.Context, moved func()) (err error) {
			info, err = b.inner.Put(ctx, key, withProgress(c, moved), opts)
			return err
		})
	return info, err
}

// Head implements objectstore.Bucket.
func (b *Bucket) Head(ctx context.Context, key string) (info objectstore.Info, err error) {
	err = b.doWithRetry(ctx, call{op: "head", key: key, idleTimeout: b.cfg.IdleTimeout},
		func(ctx context.Context, _ func()) (err error) {
			info, err = b.inner.Head(ctx, key)
			return err
		})
	return info, err
}

// List implements objectstore.Bucket.
func (b *Bucket) List(ctx context.Context, prefix, after string, limit int) (page objectstore.Page, err error) {
	err = b.doWithRetry(ctx, call{op: "list", key: prefix, idleTimeout: b.cfg.IdleTimeout},
		func(ctx context.Context, _ func()) (err error) {
			page, err = b.inner.List(ctx, prefix, after, limit)
			return err
		})
	return page, err
}

// Delete implements objectstore.Bucket. It retries only the keys with retryable errors.
func (b *Bucket) Delete(ctx context.Context, keys []string) []error {
	errs := make([]error, len(keys))
	pending := make([]int, len(keys)) // into keys
	for i := range pending {
		pending[i] = i
	}
	c := call{op: "delete", idleTimeout: b.cfg.IdleTimeout}
	var refused error
	_ = b.doWithRetry(ctx, c, func(ctx context.Context, _ func()) error { // results are in errs
		if len(pending) == 0 { // the keys have had their retry
			return refused
		}
		batch := make([]string, len(pending))
		for i, k := range pending {
			batch[i] = keys[k]
		}
		c.failed++
		var retried error
		var toRetry []int
		before, renewed := c.retriedOnce, false
		for i, err := range b.inner.Delete(ctx, batch) {
			errs[pending[i]] = withAttempts(err, c.failed)
			c.retriedOnce = before // the single retry applies to every key of the request
			if err != nil && c.shouldRetry(err) {
				toRetry, retried = append(toRetry, pending[i]), err
			} else if err != nil {
				refused = err
			}
			renewed = renewed || c.retriedOnce
		}
		c.retriedOnce = before || renewed
		pending = toRetry
		return cmp.Or(retried, refused) // a refusal ends the retries, but the observer must see it
	})
	if c.failed == 0 { // never tried: ctx ended while it waited
		for i := range errs {
			errs[i] = objectstore.Fail("delete", keys[i], objectstore.ErrUnavailable, context.Cause(ctx))
		}
	}
	return errs
}

// ListUploads implements objectstore.Bucket.
func (b *Bucket) ListUploads(
	ctx context.Context, prefix, after string, limit int,
) (page objectstore.UploadPage, err error) {
	err = b.doWithRetry(ctx, call{op: "list uploads", key: prefix, idleTimeout: b.cfg.IdleTimeout},
		func(ctx context.Context, _ func()) (err error) {
			page, err = b.inner.ListUploads(ctx, prefix, after, limit)
			return err
		})
	return page, err
}

// Rules implements objectstore.Prober.
func (b *Bucket) Rules(ctx context.Context, prefix string) (r objectstore.Rules, err error) {
	err = b.doWithRetry(ctx, call{op: "rules", key: prefix, idleTimeout: b.cfg.IdleTimeout},
		func(ctx context.Context, _ func()) (err error) {
			r, err = objectstore.RulesOf(ctx, b.inner, prefix)
			return err
		})
	return r, err
}

// Versioned implements objectstore.Prober.
func (b *Bucket) Versioned(ctx context.Context) (on bool, err error) {
	err = b.doWithRetry(ctx, call{op: "rules", idleTimeout: b.cfg.IdleTimeout},
		func(ctx context.Context, _ func()) (err error) {
			on, err = objectstore.IsVersioned(ctx, b.inner)
			return err
		})
	return on, err
}

// PutDamaged implements objectstore.Prober.
func (b *Bucket) PutDamaged(ctx context.Context, key string) error {
	var refused error
	err := b.doWithRetry(ctx, call{op: "put", key: key, idleTimeout: b.cfg.IdleTimeout},
		func(ctx context.Context, _ func()) error {
			err := objectstore.PutDamaged(ctx, b.inner, key)
			if errors.Is(err, objectstore.ErrCorrupt) { // the expected result, so do not retry
				refused, err = err, nil
			}
			return err
		})
	return cmp.Or(err, refused)
}
