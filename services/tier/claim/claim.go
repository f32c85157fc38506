// Package claim prevents clones of a cluster from writing to the same bucket. A copied data directory or a rolled-back machine has the original's cluster ID. It would reuse the original's object keys, override its manifests, and delete objects that it still reads.
//
// # Protocol
//
// A claim is an immutable object with an epoch and a random token. It is recorded in the metadata before it is written, so diverged clones claim the same epoch with different tokens and only one succeeds. Each process makes a new claim at startup and waits for the objection period. After that, each renewal that finds no later claim grants a write lease, which lasts one period from the start of that renewal.
//
// If a process with a lease finds a foreign claim, the clone cannot have a lease yet. The process objects by writing a further claim, which the clone sees before it can get one. A process without a lease must assume that the clone has written. It relinquishes the bucket, unless another process of its cluster objects within one period.
//
// So at most one clone writes at a time, and none overwrites data it does not know about. A cluster that was cut off while a clone took over stays fenced until an operator calls Reclaim. Clocks need similar rates but no synchronization.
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
	// Recognise is called for a bucket that has claims but none in the metadata. It reports whether this cluster made them under another URL, and if so records the alias.
	Recognise(context.Context, Store) (bool, error)
}

// Store holds the claims of all clones of a cluster.
type Store interface {
	// Write writes c if its epoch is free, and returns what is there then.
	Write(ctx context.Context, c tiering.Claim) (tiering.Claim, error)
	// Read returns the claim of an epoch. Its Epoch is 0 if there is none, and its Token is CorruptToken if it is unreadable.
	Read(ctx context.Context, epoch uint64) (tiering.Claim, error)
}

// Spoiled is the token of a claim that cannot be read.
var Spoiled [16]byte

// Errors of CheckWritable.
var (
	// ErrTaken means that a clone uses the bucket, or used it after the state that this cluster was rolled back to. It persists until a reclaim or restart.
	ErrTaken = errors.New("a clone of this cluster has written to the bucket, or this cluster was rolled back")
	// ErrWaiting means that this process has no lease yet.
	ErrWaiting = errors.New("waiting to confirm that no clone of this cluster uses the bucket")
)

// Holder is one process's claim on one bucket. It is safe for concurrent use, but only one goroutine may call Renew.
type Holder struct {
	register Register
	store    Store
	wait     time.Duration
	now      func() time.Time

	begun   bool          // this process has made its first claim
	from    time.Time     // end of the objection period
	written uint64        // the newest recorded epoch that is known to be written
	met     tiering.Claim // the recorded claim when a foreign one was found without a lease
	metAt   time.Time

	mu      sync.Mutex
	until   time.Time
	taken   bool
	takenAt tiering.Claim // the recorded claim at that time; a change indicates a Reclaim
}

// New returns a Holder without a lease. wait is the objection period; call Renew several times per period.
func New(r Register, s Store, wait time.Duration, now func() time.Time) *Holder {
	return &Holder{register: r, store: s, wait: wait, now: now}
}

// May is nil while this process may write to the bucket, else ErrTaken or ErrWaiting.
func (h *Holder) May() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case h.taken:
		return ErrTaken
	case !h.now().Before(h.until) || h.until.IsZero():
		return ErrWaiting
	}
	return nil
}

// Look makes the initial claim, extends the lease, or objects to a foreign claim. Errors come from the register or the store and leave the lease unchanged.
func (h *Holder) Look(ctx context.Context) error {
	if errors.Is(h.May(), ErrTaken) && !h.reclaimed() {
		return nil
	}
	err := h.look(ctx)
	if errors.Is(err, storage.ErrConflict) { // another broker of this cluster claimed concurrently; the next renewal sees it
		return nil
	}
	return err
}

func (h *Holder) look(ctx context.Context) error {
	began, last := h.now(), h.register.Last()
	if last.Epoch == 0 {
		if free, err := h.unclaimed(ctx, last); err != nil || !free {
			return err
		}
	}
	if last.Epoch != h.written {
		if ours, err := h.settle(ctx, last); err != nil || !ours {
			return err
		}
	}
	if !h.begun {
		return h.begin(ctx, last)
	}
	next, err := h.store.Read(ctx, last.Epoch+1)
	if err != nil {
		return err
	}
	if next.Epoch != 0 {
		return h.meet(ctx, last, next)
	}
	h.grant(began)
	return nil
}

// settle writes a recorded claim to the store, and reports whether the store holds it.
func (h *Holder) settle(ctx context.Context, c tiering.Claim) (bool, error) {
	if c.Objection && h.May() != nil { // the objection may be too late
		return false, h.yield(ctx, c)
	}
	there, err := h.store.Write(ctx, c)
	switch {
	case err != nil:
		return false, err
	case there.Token == Spoiled: // its owner is unknown, so claim the next epoch
		return false, h.claim(ctx, c, tiering.Claim{Epoch: there.Epoch + 1})
	case there.Token != c.Token:
		return false, h.meet(ctx, c, there)
	}
	if c.Objection {
		if h.May() != nil { // too late: the clone may have obtained a lease
			return false, h.yield(ctx, c)
		}
		if err := h.register.Record(ctx, c, c.Stands()); err != nil {
			return false, err
		}
	}
	h.written = c.Epoch
	return true, nil
}

// unclaimed reports whether a bucket with no recorded claim also has no stored claim.
func (h *Holder) unclaimed(ctx context.Context, last tiering.Claim) (bool, error) {
	first, err := h.store.Read(ctx, 1)
	if err != nil || first.Epoch == 0 {
		return err == nil, err
	}
	ours, err := h.register.Recognise(ctx, h.store)
	if err == nil && !ours { // if ours, the URL is now recorded as an alias
		err = h.yield(ctx, last)
	}
	return false, err
}

// begin makes the first claim of this process.
func (h *Holder) begin(ctx context.Context, last tiering.Claim) error {
	began := h.now()
	if err := h.claim(ctx, last, tiering.Claim{Epoch: last.Epoch + 1}); err != nil {
		return err
	}
	if h.begun = h.written > last.Epoch; !h.begun {
		return nil
	}
	if h.written > 1 { // give a running clone time to object
		h.from = h.now().Add(h.wait)
	}
	h.grant(began)
	return nil
}

// claim records and writes c with a new token.
func (h *Holder) claim(ctx context.Context, last, c tiering.Claim) error {
	c.Token = token()
	if err := h.register.Record(ctx, last, c); err != nil {
		return err
	}
	_, err := h.settle(ctx, c)
	return err
}

// meet objects to an unrecorded claim if this process has a lease, and backs down otherwise. If the claim is this cluster's after all, both paths detect that last is stale.
func (h *Holder) meet(ctx context.Context, last, other tiering.Claim) error {
	if h.May() != nil {
		return h.yield(ctx, last)
	}
	for top := other; top.Epoch > 0; {
		other = top
		var err error
		if top, err = h.store.Read(ctx, top.Epoch+1); err != nil {
			return err
		}
	}
	return h.claim(ctx, last, tiering.Claim{Epoch: other.Epoch + 1, Objection: true})
}

// yield relinquishes the bucket once no broker of this cluster has objected for a full period. It returns storage.ErrConflict if last is stale, because the other claim may then be this cluster's.
func (h *Holder) yield(ctx context.Context, last tiering.Claim) error {
	now, err := h.register.Read(ctx)
	if err != nil {
		return err
	}
	if now != last {
		return fmt.Errorf("claims have changed: %w", storage.ErrConflict)
	}
	if h.met != last || h.metAt.IsZero() {
		h.met, h.metAt = last, h.now()
		return nil
	}
	if h.now().Sub(h.metAt) >= h.wait {
		h.giveUp()
	}
	return nil
}

func (h *Holder) giveUp() {
	at := h.register.Last()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.taken, h.takenAt, h.until = true, at, time.Time{}
}

// reclaimed restarts the protocol if the recorded claim has changed since the bucket was relinquished.
func (h *Holder) reclaimed() bool {
	now := h.register.Last()
	h.mu.Lock()
	defer h.mu.Unlock()
	if now == h.takenAt {
		return false
	}
	h.taken, h.begun, h.written = false, false, 0
	return true
}

// Reclaim records a claim after all stored ones, on behalf of all brokers of this cluster. A running clone will object.
func (h *Holder) Reclaim(ctx context.Context) error {
	last, err := h.register.Read(ctx)
	if err != nil {
		return err
	}
	free := last.Epoch + 1
	for {
		there, err := h.store.Read(ctx, free)
		if err != nil {
			return err
		}
		if there.Epoch == 0 {
			return h.register.Record(ctx, last, tiering.Claim{Epoch: free, Token: token()})
		}
		free++
	}
}

// grant sets the lease to end one period after began, unless began is within the objection period.
func (h *Holder) grant(began time.Time) {
	if began.Before(h.from) {
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.until = began.Add(h.wait)
}

func token() (t [16]byte) {
	_, _ = rand.Read(t[:]) // never fails
	return t
}
