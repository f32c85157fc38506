package admission

import (
	"context"
	"slices"
	"sync"
	"time"
)

// smallUsageLimit is the most that an owner can hold and still use a budget's reserve.
const smallUsageLimit = 256 << 10

// Account is who holds memory.
type Account struct {
	// Owner is a user, or the address of a peer.
	Owner string
	// Tokens means that the caller has one of the owner's tokens. Together they get only a part of
	// the owner's share, so that browsers cannot hold their backend's memory.
	Tokens bool
}

// budget limits the memory of calls. An owner may hold at most three times what remains free, so
// none can take it all. An eighth is reserved for small users, so stalled large calls cannot starve
// them. It is safe for concurrent use.
type budget struct {
	size int64

	mu      sync.Mutex
	free    int64
	held    map[Account]int64 // the entry without Tokens has the owner's total
	waiting []*waiter
}

type waiter struct {
	who     Account
	bytes   int64
	granted chan struct{}
}

func newBudget(bytes int64) *budget {
	return &budget{size: bytes, free: bytes, held: map[Account]int64{}}
}

func (b *budget) reserved() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.size - b.free
}

// tryAcquire reserves n bytes and reports whether it succeeded.
func (b *budget) tryAcquire(who Account, n int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.take(who, n)
}

// take is tryAcquire for a caller that holds mu.
func (b *budget) take(who Account, n int64) bool {
	holds, left := b.held[Account{Owner: who.Owner}]+n, b.free-n
	if left < 0 || holds > 3*left || holds > smallUsageLimit && left < b.size/8 ||
		who.Tokens && b.held[who]+n > left {
		return false
	}
	b.add(who, n)
	return true
}

func (b *budget) add(who Account, n int64) {
	b.free -= n
	if b.held[who] += n; b.held[who] == 0 {
		delete(b.held, who)
	}
	if owner := (Account{Owner: who.Owner}); who.Tokens {
		if b.held[owner] += n; b.held[owner] == 0 {
			delete(b.held, owner)
		}
	}
}

// acquire is like tryAcquire, but waits up to patience. Waiting calls are served in order of
// arrival as far as they fit, and those that already hold memory first, so that they can finish.
func (b *budget) acquire(ctx context.Context, who Account, n int64, patience time.Duration, holding bool) bool {
	b.mu.Lock()
	if ok := b.take(who, n); ok || patience <= 0 {
		b.mu.Unlock()
		return ok
	}
	w, at := &waiter{who, n, make(chan struct{})}, len(b.waiting)
	if holding {
		at = 0
	}
	b.waiting = slices.Insert(b.waiting, at, w)
	b.mu.Unlock()
	select {
	case <-w.granted:
		return true
	case <-time.After(patience):
	case <-ctx.Done():
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if at = slices.Index(b.waiting, w); at >= 0 {
		b.waiting = slices.Delete(b.waiting, at, at+1)
	}
	return at < 0 // granted meanwhile
}

func (b *budget) release(who Account, n int64) {
	if n == 0 {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.add(who, -n)
	b.waiting = slices.DeleteFunc(b.waiting, func(w *waiter) bool {
		fits := b.take(w.who, w.bytes)
		if fits {
			close(w.granted)
		}
		return fits
	})
}
