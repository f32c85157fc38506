package codec

import (
	"bytes"
	"context"
	"net/http"
	"sync"
)

const (
	minLendBytes    = 32 << 10 // smaller messages are cheaper to copy
	maxRecycleBytes = 16 << 20 // a larger buffer is left to the collector
)

// buffers is the process-wide pool of spares that are swapped with Connect's buffers.
var buffers = sync.Pool{New: func() any { return new(bytes.Buffer) }}

type leaseKey struct{}

// lease is one HTTP request's claim on its receive buffer.
type lease struct {
	mu  sync.Mutex
	buf *bytes.Buffer // nil: nothing kept, or recycled
}

// Lending wraps the HTTP handler that connecthttp.Mount filled. The first large message of a
// request is then decoded without copying its bytes fields, and the RPC handler may call Recycle.
// One that never does loses nothing but the reuse of the buffer.
func Lending(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), leaseKey{}, new(lease))))
	})
}

// Recycle releases the buffer behind the request's bytes fields for reuse. ctx is the RPC
// handler's. The caller guarantees that no queue, cache or goroutine still refers to them, so it
// must not call Recycle after a canceled or timed-out append. Without Lending, or when repeated, it
// does nothing.
func Recycle(ctx context.Context) {
	l, ok := ctx.Value(leaseKey{}).(*lease)
	if !ok {
		return
	}
	l.mu.Lock()
	buf := l.buf
	l.buf = nil
	l.mu.Unlock()
	if buf != nil && buf.Cap() <= maxRecycleBytes {
		buf.Reset()
		buffers.Put(buf)
	}
}

// takeBuffer takes buf's memory away from Connect for the request's lease and puts a spare one in
// its place.
func takeBuffer(ctx context.Context, buf *bytes.Buffer) bool {
	l, ok := ctx.Value(leaseKey{}).(*lease)
	if !ok || buf.Len() < minLendBytes {
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.buf != nil { // one per request, so that a stream does not accumulate buffers
		return false
	}
	spare := buffers.Get().(*bytes.Buffer)
	if spare.Cap() == 0 {
		spare.Grow(buf.Len()) // the next message is probably like this one
	}
	*spare, *buf = *buf, *spare
	l.buf = spare
	return true
}
