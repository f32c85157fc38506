package claim

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// maxClaim is more than a claim has bytes.
const maxClaim = 256

// Bucket is a bucket of which one process holds the claim: what changes something waits until the claim stands. Reads do not wait. Its methods are safe for concurrent use.
type Bucket struct {
	objectstore.Bucket
	holder *Holder
	every  time.Duration // between two looks
	now    func() time.Time

	mu      sync.Mutex
	looking bool
	next    time.Time
	err     error         // of the last look
	changed chan struct{} // closed after each look
}

// Hold returns b for a cluster. Nothing is written to it until Look has been called, and it is to be called often: it looks when that is due. wait is that of New.
func Hold(b objectstore.Bucket, cluster storage.ClusterID, r Register, wait time.Duration, now func() time.Time) *Bucket {
	return &Bucket{Bucket: b, holder: New(r, claims{b, cluster}, wait, now), every: wait / 4, now: now, changed: make(chan struct{})}
}

// Look looks for claims of others if that is due. One look runs at a time.
func (b *Bucket) Look(ctx context.Context) {
	if !b.due() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, 4*b.every)
	defer cancel()
	err := b.holder.Look(ctx)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.looking, b.err = false, err
	close(b.changed)
	b.changed = make(chan struct{})
}

// due reports whether it is time for the next look, and notes that one begins.
func (b *Bucket) due() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := b.now()
	if b.looking || now.Before(b.next) {
		return false
	}
	b.looking, b.next = true, now.Add(b.every)
	return true
}

// May is nil if this process may write now. Errors: storage.ErrUnavailable (not yet, or the bucket does not answer), ErrTaken.
func (b *Bucket) May() error {
	err := b.holder.May()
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

// Wait is May once that is decided: while looks succeed and nobody has had the time to object, it waits.
func (b *Bucket) Wait(ctx context.Context) error {
	for {
		b.mu.Lock()
		failed, changed := b.err != nil, b.changed
		b.mu.Unlock()
		err := b.May()
		if err == nil || failed || errors.Is(err, ErrTaken) {
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return fmt.Errorf("%w: %w", err, context.Cause(ctx))
		}
	}
}

// allow is Wait in the words of a bucket.
func (b *Bucket) allow(ctx context.Context, op, key string) error {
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
func (b *Bucket) Put(ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions) (objectstore.Info, error) {
	if err := b.allow(ctx, "put", key); err != nil {
		return objectstore.Info{}, err
	}
	return b.Bucket.Put(ctx, key, c, opts)
}

// StartUpload implements objectstore.Bucket.
func (b *Bucket) StartUpload(ctx context.Context, key string, opts objectstore.PutOptions) (objectstore.Upload, error) {
	if err := b.allow(ctx, "start upload", key); err != nil {
		return nil, err
	}
	return b.Bucket.StartUpload(ctx, key, opts)
}

// Delete implements objectstore.Bucket.
func (b *Bucket) Delete(ctx context.Context, keys []string) []error {
	errs := make([]error, len(keys))
	for i, key := range keys {
		errs[i] = b.allow(ctx, "delete", key)
		if errs[i] != nil {
			return errs
		}
	}
	return b.Bucket.Delete(ctx, keys)
}

// GiveUp is called when something in the bucket proves that another copy of this cluster has written there: nothing is written any more until the process ends.
func (b *Bucket) GiveUp() { b.holder.giveUp() }

// Reclaim says for a person that no other copy of this cluster is at work. It returns once that has proved true, or ErrTaken if one has objected. What is known of the
// bucket's content counts no more then.
func (b *Bucket) Reclaim(ctx context.Context) error {
	if err := b.holder.Reclaim(ctx); err != nil {
		return err
	}
	for given := b.holder.May(); errors.Is(given, ErrTaken) && b.holder.May() == given; { // until it has begun anew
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

// Taken reports whether another copy of this cluster has the bucket.
func (b *Bucket) Taken() bool { return errors.Is(b.holder.May(), ErrTaken) }

// Fault is why the last look has found out nothing, or nil.
func (b *Bucket) Fault() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.err
}

// claims are those in a bucket.
type claims struct {
	b       objectstore.Bucket
	cluster storage.ClusterID
}

// Write implements claim.Store.
func (c claims) Write(ctx context.Context, next tiering.Claim) (tiering.Claim, error) {
	_, err := c.b.Put(ctx, next.Key(c.cluster), objectstore.ContentOf(next.Encode()), objectstore.PutOptions{IfAbsent: true})
	if !errors.Is(err, objectstore.ErrExists) {
		return next, err
	}
	there, err := c.Read(ctx, next.Epoch)
	if err == nil && there.Epoch == 0 { // it exists and does not: the store shows it later, or never
		there = spoiled(next.Epoch)
	}
	return there, err
}

// Read implements claim.Store.
func (c claims) Read(ctx context.Context, epoch uint64) (tiering.Claim, error) {
	found, err := c.read(ctx, epoch)
	if errors.Is(err, storage.ErrCorrupt) { // perhaps on its way
		found, err = c.read(ctx, epoch)
	}
	switch {
	case errors.Is(err, objectstore.ErrNotFound):
		return tiering.Claim{}, nil
	case errors.Is(err, storage.ErrCorrupt):
		return spoiled(epoch), nil
	}
	return found, err
}

func (c claims) read(ctx context.Context, epoch uint64) (tiering.Claim, error) {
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
		err = fmt.Errorf("claim %d stands in the place of %d: %w", found.Epoch, epoch, storage.ErrCorrupt)
	}
	return found, err
}

func spoiled(epoch uint64) tiering.Claim {
	return tiering.Claim{Epoch: epoch, Token: Spoiled}
}

// Standing returns the claim of a cluster that is written in the place of an epoch, Epoch 0 if there is none, and whether none stands behind it.
func Standing(ctx context.Context, b objectstore.Bucket, cluster storage.ClusterID, epoch uint64) (at tiering.Claim, last bool, err error) {
	c := claims{b, cluster}
	if at, err = c.Read(ctx, epoch); err != nil {
		return at, false, err
	}
	next, err := c.Read(ctx, epoch+1)
	return at, next.Epoch == 0, err
}

// Latest returns the last claim in a bucket, given the last one in a cluster's
// possibly outdated metadata. Errors: ErrTaken (the bucket has another claim in
// that epoch), objectstore.ErrNoBucket (it has none at all), or objectstore's.
func Latest(ctx context.Context, b objectstore.Bucket, cluster storage.ClusterID, known tiering.Claim) (tiering.Claim, error) {
	c := claims{b, cluster}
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
	if known.Epoch > 0 && last.Token != known.Token && last.Token != Spoiled {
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
