// Package claim prevents clones of a cluster from writing to the same bucket. A copied data
// directory or a rolled-back machine has the original's cluster ID. It would reuse the original's
// object keys, override its manifests, and delete objects that it still reads.
//
// # Protocol
//
// A claim is an immutable object with an epoch and a random token. It is recorded in the metadata
// before it is written, so diverged clones claim the same epoch with different tokens and only one
// succeeds. Each process makes a new claim at startup and waits for the objection period. After
// that, each renewal that finds no later claim grants a write lease, which lasts one period from
// the start of that renewal.
//
// If a process with a lease finds a foreign claim, the clone cannot have a lease yet. The process
// objects by writing a further claim, which the clone sees before it can get one. A process without
// a lease must assume that the clone has written. It relinquishes the bucket, unless another
// process of its cluster objects within one period.
//
// So at most one clone writes at a time, and none overwrites data it does not know about. A cluster
// that was cut off while a clone took over stays fenced until an operator calls Reclaim. Clocks
// need similar rates but no synchronization.
//
// A crash can leave a claim recorded but not written. The next renewal writes it first.
package claim

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// Register is where a cluster records its claims on one bucket.
type Register interface {
	// Last returns the latest recorded claim. It may be stale.
	Last() tiering.Claim
	// Read is a linearizable Last.
	Read(context.Context) (tiering.Claim, error)
	// Record replaces last with next, or returns storage.ErrConflict if last is not current.
	Record(ctx context.Context, last, next tiering.Claim) error
	// Recognise is called for a bucket that has claims but none in the metadata. It reports whether
	// this cluster made them under another URL, and if so records the alias.
	Recognise(context.Context, Store) (bool, error)
}

// Store holds the claims of all clones of a cluster.
type Store interface {
	// Write writes c if its epoch is free, and returns what is there then.
	Write(ctx context.Context, c tiering.Claim) (tiering.Claim, error)
	// Read returns the claim of an epoch. Its Epoch is 0 if there is none, and its Token is
	// CorruptToken if it is unreadable.
	Read(ctx context.Context, epoch uint64) (tiering.Claim, error)
}

// CorruptToken is the token of a claim that cannot be read.
var CorruptToken [16]byte

// Errors of CheckWritable.
var (
	// ErrTaken means that a clone uses the bucket, or used it after the state that this cluster was
	// rolled back to. It persists until a reclaim or restart.
	ErrTaken = errors.New("a clone of this cluster has written to the bucket, or this cluster was rolled back")
	// ErrWaiting means that this process has no lease yet.
	ErrWaiting = errors.New("waiting to confirm that no clone of this cluster uses the bucket")
)

// Holder is one process's claim on one bucket. It is safe for concurrent use, but only one
// goroutine may call Renew.
type Holder struct {
	register Register
	store    Store
	wait     time.Duration
	now      func() time.Time

	begun      bool          // this process has made its first claim
	notBefore  time.Time     // end of the objection period
	written    uint64        // the newest recorded epoch that is known to be written
	conflict   tiering.Claim // the recorded claim when a foreign one was found without a lease
	conflictAt time.Time
	skipped    bool // this renewal has skipped an epoch; a faulty store could refuse every one

	mu       sync.Mutex
	leaseEnd time.Time
	taken    bool
	takenAt  tiering.Claim // the recorded claim at that time; a change indicates a Reclaim
}

// New returns a Holder without a lease. wait is the objection period; call Renew several times per
// period.
func New(r Register, s Store, wait time.Duration, now func() time.Time) *Holder {
	return &Holder{register: r, store: s, wait: wait, now: now}
}

// CheckWritable is nil while this process may write to the bucket, else ErrTaken or ErrWaiting.
func (h *Holder) CheckWritable() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case h.taken:
		return ErrTaken
	case !h.now().Before(h.leaseEnd) || h.leaseEnd.IsZero():
		return ErrWaiting
	}
	return nil
}

// Renew makes the initial claim, extends the lease, or objects to a foreign claim. Errors come from
// the register or the store and leave the lease unchanged.
func (h *Holder) Renew(ctx context.Context) error {
	if errors.Is(h.CheckWritable(), ErrTaken) && !h.resetIfReclaimed() {
		return nil
	}
	h.skipped = false
	err := h.tryRenew(ctx)
	if errors.Is(err, storage.ErrConflict) {
		// Another broker of this cluster claimed concurrently; the next renewal sees it.
		return nil
	}
	return err
}

func (h *Holder) tryRenew(ctx context.Context) error {
	began, last := h.now(), h.register.Last()
	if last.Epoch == 0 {
		if free, err := h.isUnclaimed(ctx, last); err != nil || !free {
			return err
		}
	}
	if last.Epoch != h.written {
		if ours, err := h.ensureWritten(ctx, last); err != nil || !ours {
			return err
		}
	}
	if !h.begun {
		return h.acquireInitial(ctx, last)
	}
	next, err := h.store.Read(ctx, last.Epoch+1)
	if err != nil {
		return err
	}
	if next.Epoch != 0 {
		return h.handleForeignClaim(ctx, last, next)
	}
	h.extendLease(began)
	return nil
}

// ensureWritten writes a recorded claim to the store, and reports whether the store holds it.
func (h *Holder) ensureWritten(ctx context.Context, c tiering.Claim) (bool, error) {
	if c.Objection && h.CheckWritable() != nil { // the objection may be too late
		return false, h.relinquishAfterWait(ctx, c)
	}
	stored, err := h.store.Write(ctx, c)
	switch {
	case err != nil:
		return false, err
	case stored.Token == CorruptToken && h.skipped:
		return false, fmt.Errorf("the store refuses claim %d as existing, but does not return it: "+
			"run `malachi doctor bucket`: %w", c.Epoch, storage.ErrUnavailable)
	case stored.Token == CorruptToken: // its owner is unknown, so claim the next epoch
		h.skipped = true
		return false, h.claimEpoch(ctx, c, tiering.Claim{Epoch: stored.Epoch + 1})
	case stored.Token != c.Token:
		return false, h.handleForeignClaim(ctx, c, stored)
	}
	if c.Objection {
		if h.CheckWritable() != nil { // too late: the clone may have obtained a lease
			return false, h.relinquishAfterWait(ctx, c)
		}
		if err := h.register.Record(ctx, c, c.Confirmed()); err != nil {
			return false, err
		}
	}
	h.written = c.Epoch
	return true, nil
}

// isUnclaimed reports whether a bucket with no recorded claim also has no stored claim.
func (h *Holder) isUnclaimed(ctx context.Context, last tiering.Claim) (bool, error) {
	first, err := h.store.Read(ctx, 1)
	if err != nil || first.Epoch == 0 {
		return err == nil, err
	}
	ours, err := h.register.Recognise(ctx, h.store)
	if err == nil && !ours { // if ours, the URL is now recorded as an alias
		err = h.relinquishAfterWait(ctx, last)
	}
	return false, err
}

// acquireInitial makes the first claim of this process.
func (h *Holder) acquireInitial(ctx context.Context, last tiering.Claim) error {
	began := h.now()
	if err := h.claimEpoch(ctx, last, tiering.Claim{Epoch: last.Epoch + 1}); err != nil {
		return err
	}
	if h.begun = h.written > last.Epoch; !h.begun {
		return nil
	}
	if h.written > 1 { // give a running clone time to object
		h.notBefore = h.now().Add(h.wait)
	}
	h.extendLease(began)
	return nil
}

// claimEpoch records and writes c with a new token.
func (h *Holder) claimEpoch(ctx context.Context, last, c tiering.Claim) error {
	c.Token = newToken()
	if err := h.register.Record(ctx, last, c); err != nil {
		return err
	}
	_, err := h.ensureWritten(ctx, c)
	return err
}

// handleForeignClaim objects to an unrecorded claim if this process has a lease, and backs down
// otherwise. If the claim is this cluster's after all, both paths detect that last is stale.
func (h *Holder) handleForeignClaim(ctx context.Context, last, other tiering.Claim) error {
	if h.CheckWritable() != nil {
		return h.relinquishAfterWait(ctx, last)
	}
	for top := other; top.Epoch > 0; {
		other = top
		var err error
		if top, err = h.store.Read(ctx, top.Epoch+1); err != nil {
			return err
		}
	}
	return h.claimEpoch(ctx, last, tiering.Claim{Epoch: other.Epoch + 1, Objection: true})
}

// relinquishAfterWait relinquishes the bucket once no broker of this cluster has objected for a
// full period. It returns storage.ErrConflict if last is stale, because the other claim may then be
// this cluster's.
func (h *Holder) relinquishAfterWait(ctx context.Context, last tiering.Claim) error {
	now, err := h.register.Read(ctx)
	if err != nil {
		return err
	}
	if now != last {
		return fmt.Errorf("claims have changed: %w", storage.ErrConflict)
	}
	if h.conflict != last || h.conflictAt.IsZero() {
		h.conflict, h.conflictAt = last, h.now()
		return nil
	}
	if h.now().Sub(h.conflictAt) >= h.wait {
		h.relinquish()
	}
	return nil
}

func (h *Holder) relinquish() {
	at := h.register.Last()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.taken = true
	h.takenAt = at
	h.leaseEnd = time.Time{}
}

// resetIfReclaimed restarts the protocol if the recorded claim has changed since the bucket was
// relinquished.
func (h *Holder) resetIfReclaimed() bool {
	now := h.register.Last()
	h.mu.Lock()
	defer h.mu.Unlock()
	if now == h.takenAt {
		return false
	}
	h.taken = false
	h.begun = false
	h.written = 0
	return true
}

// Reclaim records a claim after all stored ones, on behalf of all brokers of this cluster. A
// running clone will object.
func (h *Holder) Reclaim(ctx context.Context) error {
	last, err := h.register.Read(ctx)
	if err != nil {
		return err
	}
	free := last.Epoch + 1
	for {
		stored, err := h.store.Read(ctx, free)
		if err != nil {
			return err
		}
		if stored.Epoch == 0 {
			return h.register.Record(ctx, last, tiering.Claim{Epoch: free, Token: newToken()})
		}
		free++
	}
}

// extendLease sets the lease to end one period after began, unless began is within the objection
// period.
func (h *Holder) extendLease(began time.Time) {
	if began.Before(h.notBefore) {
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.leaseEnd = began.Add(h.wait)
}

func newToken() (t [16]byte) {
	_, _ = rand.Read(t[:]) // never fails
	return t
}
