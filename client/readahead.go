package client

import (
	"context"
	"net/http"
	"slices"
	"sync"
	"time"

	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/internal/codec"
)

const (
	// maxPagesAhead limits the pages that are fetched while the application reads another.
	maxPagesAhead = 4
	// distantAbove is the response time above which a backlog is read in the largest pages.
	distantAbove = 10 * time.Millisecond
)

// fetchFunc fetches the page at a cursor, with retries. large lets the first attempt ask for more
// than the default size.
type fetchFunc[T any] func(ctx context.Context, cursor string, large bool) T

// readAhead overlaps the transfers of consecutive pages. A broker announces the cursor after a
// large page in a response header, so the next call can start while the body is still arriving.
//
// An announcement is only a guess, because the call can fail and its retry return another page. A
// page is therefore used only if its reader asks for the cursor at which it was fetched. Announced
// cursors never leave this type, so they are neither committed nor shown to the application.
//
// One goroutine calls request, take and drop. It must call drop last.
type readAhead[T any] struct {
	quick   time.Duration // see Client.quickResponse
	running sync.WaitGroup

	mu      sync.Mutex
	calls   []*pageCall[T] // each starts at the announcement of the previous one
	start   func(cursor string)
	extra   int  // how many calls may follow the first
	isLarge bool // the last announcement took longer than distantAbove
}

// pageCall is the fetch of one page.
type pageCall[T any] struct {
	cursor    string
	announced string // guarded by readAhead.mu
	requested bool
	cancel    context.CancelFunc

	done    chan struct{} // closed when the rest is set
	result  T
	elapsed time.Duration
}

// request makes the page at cursor the next one. The channel is closed when take does not block.
func (r *readAhead[T]) request(ctx context.Context, cursor string, fetch fetchFunc[T]) <-chan struct{} {
	if first := r.peek(); first != nil && (first.requested || first.cursor != cursor) {
		r.drop()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.start = func(cursor string) { r.startLocked(ctx, cursor, fetch) }
	if len(r.calls) == 0 {
		r.start(cursor)
	}
	r.calls[0].requested = true
	r.extendLocked()
	return r.calls[0].done
}

func (r *readAhead[T]) peek() *pageCall[T] {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.calls) == 0 {
		return nil
	}
	return r.calls[0]
}

func (r *readAhead[T]) startLocked(ctx context.Context, cursor string, fetch fetchFunc[T]) {
	call, began, large := &pageCall[T]{cursor: cursor, done: make(chan struct{})}, time.Now(), r.isLarge && r.extra > 0
	ctx, call.cancel = context.WithCancel(context.WithValue(ctx, onNextCursor{}, func(next string) {
		r.mu.Lock()
		defer r.mu.Unlock()
		// This is a retry. If the calls share a slow link, they would time out together again.
		if call.announced != "" {
			r.extra = 0
			r.keepLocked(1)
		}
		call.announced, r.isLarge = next, time.Since(began) > distantAbove
		r.extendLocked()
	}))
	r.calls = append(r.calls, call)
	r.running.Go(func() {
		defer close(call.done)
		defer call.cancel()
		call.result = fetch(ctx, cursor, large)
		call.elapsed = time.Since(began)
	})
}

// keepLocked cancels and forgets all but the first n calls.
func (r *readAhead[T]) keepLocked(n int) {
	n = min(n, len(r.calls))
	for _, call := range r.calls[n:] {
		call.cancel()
	}
	r.calls = slices.Delete(r.calls, n, len(r.calls))
}

func (r *readAhead[T]) extendLocked() {
	if n := len(r.calls); n > 0 && n <= r.extra && r.calls[n-1].announced != "" {
		r.start(r.calls[n-1].announced)
	}
}

// take returns the requested page. wasReady says that the reader did not have to wait for it.
func (r *readAhead[T]) take(wasReady bool) T {
	call := r.peek()
	<-call.done
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls = slices.Delete(r.calls, 0, 1)
	switch {
	case call.elapsed > r.quick: // calls that share a slow link would all time out
		r.extra = 0
	case wasReady: // more pages would only take memory
		r.extra = max(r.extra-1, 0)
	case call.announced != "": // a small page says nothing about the link
		r.extra = maxPagesAhead - 1
	}
	return call.result
}

// drop ends all calls, and discards their pages.
func (r *readAhead[T]) drop() {
	r.mu.Lock()
	r.keepLocked(0)
	r.mu.Unlock()
	r.running.Wait()
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// onNextCursor is the context key of a func(string) that receives a response's announcement.
type onNextCursor struct{}

// cursorAnnouncer reports an announcement before Connect reads the body.
type cursorAnnouncer struct{ next connecthttp.HTTPClient }

// Do implements connecthttp.HTTPClient.
func (a cursorAnnouncer) Do(req *http.Request) (*http.Response, error) {
	res, err := a.next.Do(req)
	if err != nil {
		return nil, err
	}
	if cursor := res.Header.Get(codec.NextCursorHeader); cursor != "" {
		if announce, ok := req.Context().Value(onNextCursor{}).(func(string)); ok {
			announce(cursor)
		}
	}
	return res, nil
}
