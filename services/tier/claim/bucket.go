package claim

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

// maxClaim bounds the size of a claim object in bytes.
const maxClaim = 256

// renewalSlack is how late a caller may call Renew.
const renewalSlack = 5 * time.Second

// Bucket wraps a bucket so that mutations wait for this process's claim. Reads do not wait. It is
// safe for concurrent use.
type Bucket struct {
	objectstore.Bucket
	holder   *Holder
	interval time.Duration // renewal interval
	now      func() time.Time

	mu       sync.Mutex
	renewing bool
	next     time.Time
	err      error         // from the last renewal
	changed  chan struct{} // closed after each renewal
	// throttled means that the store has throttled the renewals since the last that ended in time.
	throttled bool
}

// Hold guards b with a claim for the cluster. Writes are possible only while the caller calls Renew
// frequently. wait is as in New.
func Hold(
	b objectstore.Bucket, cluster storage.ClusterID, r Register, wait time.Duration, now func() time.Time,
) *Bucket {
	return &Bucket{
		Bucket:   b,
		holder:   New(r, bucketStore{b, cluster}, wait, now),
		interval: wait / 4,
		now:      now,
		changed:  make(chan struct{}),
	}
}

// Renew renews the lease if that is due and no renewal is in progress.
func (b *Bucket) Renew(ctx context.Context) {
	if !b.startRenewalIfDue() {
		return
	}
	err, timedOut := jobs.ErrPanicked, false
	defer func() { b.finishRenewal(err, timedOut) }()
	ctx, cancel := context.WithTimeout(ctx, 4*b.interval)
	defer cancel()
	err = b.holder.Renew(ctx)
	timedOut = err != nil && ctx.Err() != nil
}

// finishRenewal records the result of a renewal, and allows the next one.
func (b *Bucket) finishRenewal(err error, timedOut bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.renewing, b.err = false, err
	b.throttled = errors.Is(err, objectstore.ErrThrottled) || (b.throttled && timedOut)
	close(b.changed)
	b.changed = make(chan struct{})
}

// startRenewalIfDue reports whether a renewal is due, and marks it as started.
func (b *Bucket) startRenewalIfDue() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := b.now()
	if b.renewing || now.Before(b.next) {
		return false
	}
	b.renewing, b.next = true, now.Add(b.interval)
	return true
}

// CheckWritable returns nil if this process may write now. Errors: storage.ErrUnavailable (no lease
// yet, or the bucket is unreachable), ErrTaken.
func (b *Bucket) CheckWritable() error {
	err := b.holder.CheckWritable()
	if !errors.Is(err, ErrWaiting) {
		return err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.err != nil {
		err = b.err
	}
	return fmt.Errorf("%w: %w", storage.ErrUnavailable, err)
}

// Wait is like CheckWritable, but blocks through the objection period as long as renewals succeed.
// It outlasts throttling for as long as a request would. It fails if renewals stop, as they do once
// the bucket has moved or is no longer in use.
func (b *Bucket) Wait(ctx context.Context) error {
	for began := time.Now(); ; {
		b.mu.Lock()
		failed := b.err != nil && (!b.throttled || time.Since(began) >= retry.DefaultThrottleTimeout)
		changed := b.changed
		b.mu.Unlock()
		err := b.CheckWritable()
		if err == nil || failed || errors.Is(err, ErrTaken) {
			return err
		}
		select {
		case <-changed:
		case <-time.After(5*b.interval + renewalSlack): // the interval and the timeout of a renewal
			return fmt.Errorf("%w: the claim is no longer renewed", err)
		case <-ctx.Done():
			return fmt.Errorf("%w: %w", err, context.Cause(ctx))
		}
	}
}

// awaitWritable is Wait with objectstore errors.
func (b *Bucket) awaitWritable(ctx context.Context, op, key string) error {
	err := b.Wait(ctx)
	switch {
	case err == nil:
		return nil
	case errors.Is(err, ErrTaken):
		return objectstore.Fail(op, key, objectstore.ErrDenied, err)
	}
	return objectstore.Fail(op, key, objectstore.ErrUnavailable, err)
}

// Put implements objectstore.Bucket.
func (b *Bucket) Put(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	if err := b.awaitWritable(ctx, "put", key); err != nil {
		return objectstore.Info{}, err
	}
	return b.Bucket.Put(ctx, key, c, opts)
}

// StartUpload implements objectstore.Bucket.
func (b *Bucket) StartUpload(ctx context.Context, key string, opts objectstore.PutOptions) (objectstore.Upload, error) {
	if err := b.awaitWritable(ctx, "start upload", key); err != nil {
		return nil, err
	}
	return b.Bucket.StartUpload(ctx, key, opts)
}

// Delete implements objectstore.Bucket.
func (b *Bucket) Delete(ctx context.Context, keys []string) []error {
	for _, key := range keys {
		if err := b.awaitWritable(ctx, "delete", key); err != nil {
			return slices.Repeat([]error{err}, len(keys)) // none was deleted
		}
	}
	return b.Bucket.Delete(ctx, keys)
}

// Relinquish stops writes until the bucket is reclaimed or the process restarts. Call it on
// evidence that a clone of this cluster has written to the bucket.
func (b *Bucket) Relinquish() { b.holder.relinquish() }

// Reclaim takes the bucket back at an operator's request. It waits out the objection period, and
// returns ErrTaken if a clone objects. Cached knowledge of the bucket's content is stale
// afterwards.
func (b *Bucket) Reclaim(ctx context.Context) error {
	if err := b.holder.Reclaim(ctx); err != nil {
		return err
	}
	for given := b.holder.CheckWritable(); errors.Is(given, ErrTaken) && b.holder.CheckWritable() == given; {
		// Until the holder has reset.
		b.mu.Lock()
		changed := b.changed
		b.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
			return fmt.Errorf("reclaim a bucket: %w", context.Cause(ctx))
		}
	}
	return b.Wait(ctx)
}

// Taken reports whether a clone of this cluster owns the bucket.
func (b *Bucket) Taken() bool { return errors.Is(b.holder.CheckWritable(), ErrTaken) }

// Fault returns the error of the last renewal, or nil.
func (b *Bucket) Fault() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.err
}

// bucketStore implements Store on a bucket.
type bucketStore struct {
	b       objectstore.Bucket
	cluster storage.ClusterID
}

// Write implements claim.Store.
func (c bucketStore) Write(ctx context.Context, next tiering.Claim) (tiering.Claim, error) {
	_, err := c.b.Put(ctx, next.Key(c.cluster), objectstore.ContentOf(next.Encode()),
		objectstore.PutOptions{IfAbsent: true, Metadata: true})
	if !objectstore.Exists(err) {
		return next, err
	}
	stored, err := c.Read(ctx, next.Epoch)
	if err == nil && stored.Epoch == 0 { // the store says it exists but does not return it
		stored = corruptClaim(next.Epoch)
	}
	return stored, err
}

// Read implements claim.Store.
func (c bucketStore) Read(ctx context.Context, epoch uint64) (tiering.Claim, error) {
	found, err := c.readOnce(ctx, epoch)
	if errors.Is(err, storage.ErrCorrupt) { // retry once: it may have been corrupted in transit
		found, err = c.readOnce(ctx, epoch)
	}
	switch {
	case errors.Is(err, objectstore.ErrNotFound):
		return tiering.Claim{}, nil
	case errors.Is(err, storage.ErrCorrupt):
		return corruptClaim(epoch), nil
	}
	return found, err
}

func (c bucketStore) readOnce(ctx context.Context, epoch uint64) (tiering.Claim, error) {
	body, _, err := c.b.Get(ctx, tiering.Claim{Epoch: epoch}.Key(c.cluster), objectstore.Whole)
	if err != nil {
		return tiering.Claim{}, err
	}
	text, err := io.ReadAll(io.LimitReader(body, maxClaim))
	if err = errors.Join(err, body.Close()); err != nil {
		return tiering.Claim{}, err
	}
	found, err := tiering.ParseClaim(text)
	if err == nil && found.Epoch != epoch {
		err = fmt.Errorf("claim %d is stored under epoch %d: %w", found.Epoch, epoch, storage.ErrCorrupt)
	}
	return found, err
}

func corruptClaim(epoch uint64) tiering.Claim {
	return tiering.Claim{Epoch: epoch, Token: CorruptToken}
}

// ReadAt returns the claim stored for an epoch (Epoch 0 if none), and whether the next epoch is
// free.
func ReadAt(
	ctx context.Context, b objectstore.Bucket, cluster storage.ClusterID, epoch uint64,
) (at tiering.Claim, last bool, err error) {
	c := bucketStore{b, cluster}
	if at, err = c.Read(ctx, epoch); err != nil {
		return at, false, err
	}
	next, err := c.Read(ctx, epoch+1)
	return at, next.Epoch == 0, err
}

// Latest returns the last claim in a bucket, given the last one in a cluster's
// possibly outdated metadata. Errors: ErrTaken (the bucket has another claim in
// that epoch), objectstore.ErrNoBucket (it has none at all), or objectstore's.
func Latest(
	ctx context.Context, b objectstore.Bucket, cluster storage.ClusterID, known tiering.Claim,
) (tiering.Claim, error) {
	c := bucketStore{b, cluster}
	last, err := c.Read(ctx, max(known.Epoch, 1))
	if err != nil {
		return last, err
	}
	if last.Epoch == 0 { // known was not written yet, or this is not the same bucket
		page, err := b.List(ctx, cluster.String()+"/", "", 1)
		if err == nil && len(page.Objects) == 0 {
			err = fmt.Errorf("it holds nothing of this cluster: %w", objectstore.ErrNoBucket)
		}
		return known, err
	}
	if known.Epoch > 0 && last.Token != known.Token && last.Token != CorruptToken {
		return last, ErrTaken
	}
	for {
		next, err := c.Read(ctx, last.Epoch+1)
		if err != nil || next.Epoch == 0 {
			return last, err
		}
		last = next
	}
}
