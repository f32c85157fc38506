package rpc

import (
	"sync"
)

// smallUsageLimit is the most that a connection can hold and still use a budget's reserve.
const smallUsageLimit = 256 << 10

// budget limits the memory of one port's calls. A connection may hold at most three times what
// remains free, so none can take it all. An eighth is reserved for small users, so stalled large
// calls cannot starve them. It is safe for concurrent use.
type budget struct {
	mu      sync.Mutex
	free    int64
	reserve int64
	held    map[string]int64 // by the peer's address
}

func newBudget(bytes int64) *budget {
	return &budget{free: bytes, reserve: bytes / 8, held: map[string]int64{}}
}

// tryAcquire reserves n bytes for a peer and reports whether it succeeded.
func (b *budget) tryAcquire(who string, n int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	holds, left := b.held[who]+n, b.free-n
	if left < 0 || holds > 3*left || holds > smallUsageLimit && left < b.reserve {
		return false
	}
	b.free, b.held[who] = left, holds
	return true
}

func (b *budget) release(who string, n int64) {
	if n == 0 {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.free += n
	if b.held[who] -= n; b.held[who] == 0 {
		delete(b.held, who)
	}
}
