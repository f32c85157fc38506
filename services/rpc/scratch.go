package rpc

import (
	"context"
	"sync"

	"connectrpc.com/connect/v2"
)

const (
	// maxScratch is the largest buffer that is pooled.
	maxScratch = 9 << 20
	// pageBudget limits the memory of all responses in progress, so that stalled consumers cannot
	// exhaust it.
	pageBudget = 512 << 20
	// Memory per response byte: it is held once as read and once encoded. JSON adds base64 or
	// escaping, and intermediate copies.
	binaryCost, jsonCost = 2, 5
)

// scratches is the process-wide pool of response buffers.
var scratches = sync.Pool{New: func() any { return new([]byte) }}

// scratch tracks one call's response buffers and budget.
type scratch struct {
	budget *budget
	peer   string
	cost   int64
	held   []*[]byte
	taken  int64
}

type scratchKey struct{}

func withScratch(ctx context.Context, all *budget, peer string) (context.Context, *scratch) {
	s := &scratch{budget: all, peer: peer, cost: binaryCost}
	if info, ok := connect.CallInfoForServerContext(ctx); ok && info.Codec == connect.CodecNameJSON {
		s.cost = jsonCost
	}
	return context.WithValue(ctx, scratchKey{}, s), s
}

// Scratch returns an uninitialized n-byte response buffer, or nil if the budget is exhausted. It is
// valid until the call ends or ReleaseScratch is called. Outside a call it allocates. Only the
// handler's goroutine may call it.
func Scratch(ctx context.Context, n int) []byte {
	s, ok := ctx.Value(scratchKey{}).(*scratch)
	if !ok {
		return make([]byte, n)
	}
	if !s.reserve(int64(n) * s.cost) {
		return nil
	}
	b := scratches.Get().(*[]byte)
	if cap(*b) < n {
		*b = make([]byte, n)
	}
	s.held = append(s.held, b)
	return (*b)[:n]
}

// ReserveBytes charges n response bytes that do not come from Scratch to the budget. It returns
// false if the budget is exhausted.
func ReserveBytes(ctx context.Context, n int) bool {
	s, ok := ctx.Value(scratchKey{}).(*scratch)
	return !ok || s.reserve(int64(n)*s.cost)
}

func (s *scratch) reserve(bytes int64) bool {
	if bytes > 0 && !s.budget.tryAcquire(s.peer, bytes) {
		return false
	}
	s.taken += bytes
	return true
}

// WithoutScratch returns a context in which Scratch allocates, so that other goroutines of a call
// can read data that is not part of the response.
func WithoutScratch(ctx context.Context) context.Context {
	return context.WithValue(ctx, scratchKey{}, nil)
}

// ReleaseScratch frees the call's Scratch buffers, which must not be used afterwards. Streams call
// it after each send.
func ReleaseScratch(ctx context.Context) {
	if s, ok := ctx.Value(scratchKey{}).(*scratch); ok {
		s.release()
	}
}

func (s *scratch) release() {
	for _, b := range s.held {
		if cap(*b) <= maxScratch {
			scratches.Put(b)
		}
	}
	s.held = s.held[:0]
	s.budget.release(s.peer, s.taken)
	s.taken = 0
}
