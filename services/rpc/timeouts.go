package rpc

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"sync/atomic"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// Timeouts for peers that stop sending a request or reading a response.
const (
	bodyIdleTimeout = 30 * time.Second
	writeTimeout    = 30 * time.Second
	// writeChunkBytes is how much a peer must read within writeTimeout.
	writeChunkBytes = 256 << 10
	// stallCheckInterval is how often a blocked write checks for a timeout.
	stallCheckInterval = time.Second
)

// responseMargin is how long before the caller's deadline the server ends a call, so that the
// caller learns the outcome. It is capped at an eighth of the remaining time.
const responseMargin = 150 * time.Millisecond

// withResponseMargin shortens ctx's deadline to leave time for the response.
func withResponseMargin(ctx context.Context) (context.Context, context.CancelFunc) {
	at, ok := ctx.Deadline()
	if !ok {
		return ctx, func() {}
	}
	return context.WithDeadline(ctx, at.Add(-min(responseMargin, time.Until(at)/8)))
}

// isStalled reports whether a write that started at since has timed out. The timeout is short while
// the server drains.
func isStalled(since time.Time, closing <-chan struct{}) bool {
	patience := writeTimeout
	select {
	case <-closing:
		patience = stallCheckInterval
	default:
	}
	return time.Since(since) >= patience
}

// WithWriteTimeout wraps a listener so that writes to a peer that stops reading time out, sooner
// once closing is closed.
func WithWriteTimeout(l net.Listener, closing <-chan struct{}) net.Listener {
	return timeoutListener{l, closing}
}

type timeoutListener struct {
	net.Listener
	closing <-chan struct{}
}

// Accept implements net.Listener.
func (l timeoutListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return timeoutConn{c, l.closing}, nil
}

type timeoutConn struct {
	net.Conn
	closing <-chan struct{}
}

// CloseWrite half-closes the connection if supported. net/http uses it when the peer is still
// sending.
func (c timeoutConn) CloseWrite() error {
	if w, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return w.CloseWrite()
	}
	return nil
}

// Write implements net.Conn.
func (c timeoutConn) Write(b []byte) (n int, err error) {
	for first := true; first || n < len(b); first = false {
		began, end := time.Now(), min(n+writeChunkBytes, len(b))
		for {
			if err := c.SetWriteDeadline(time.Now().Add(stallCheckInterval)); err != nil {
				return n, err
			}
			m, err := c.Conn.Write(b[n:end])
			if n += m; err == nil {
				break
			}
			if !errors.Is(err, os.ErrDeadlineExceeded) || isStalled(began, c.closing) {
				return n, err
			}
		}
	}
	return n, nil
}

// withStreamWriteTimeout applies the write timeout to each HTTP/2 stream, because a peer can stall
// one stream and read the others.
func withStreamWriteTimeout(h http.Handler, closing <-chan struct{}) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ProtoMajor >= 2 {
			p := &timeoutWriter{ResponseWriter: w, control: http.NewResponseController(w), closing: closing}
			p.timer = time.AfterFunc(time.Hour, p.abortIfStalled)
			p.timer.Stop()
			w = p
		}
		h.ServeHTTP(w, r)
	})
}

type timeoutWriter struct {
	http.ResponseWriter
	control *http.ResponseController
	closing <-chan struct{}
	timer   *time.Timer
	began   atomic.Pointer[time.Time] // start of the current write, or nil
}

// Unwrap lets http.ResponseController find the server's writer.
func (w *timeoutWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// writeWithTimeout runs write under the stall timer.
func (w *timeoutWriter) writeWithTimeout(write func()) {
	now := time.Now()
	w.began.Store(&now)
	w.timer.Reset(stallCheckInterval)
	write()
	w.timer.Stop()
	w.began.Store(nil)
}

// abortIfStalled fails the current write if it has stalled, and otherwise rearms the timer.
func (w *timeoutWriter) abortIfStalled() {
	began := w.began.Load()
	if began == nil {
		return
	}
	if !isStalled(*began, w.closing) {
		w.timer.Reset(stallCheckInterval)
		return
	}
	_ = w.control.SetWriteDeadline(time.Unix(1, 0)) // the write reports the error
}

// Write implements http.ResponseWriter.
func (w *timeoutWriter) Write(b []byte) (n int, err error) {
	for first := true; err == nil && (first || n < len(b)); first = false {
		w.writeWithTimeout(func() {
			var m int
			m, err = w.ResponseWriter.Write(b[n:min(n+writeChunkBytes, len(b))])
			n += m
		})
	}
	return n, err
}

// Flush implements http.Flusher.
func (w *timeoutWriter) Flush() {
	w.writeWithTimeout(func() { _ = w.control.Flush() }) // the next write reports the error
}

// bodyBudget limits the total memory of one port's request bodies, so that slow senders cannot
// exhaust it. It is 1.5 times the journal's limit of pending bytes.
const bodyBudget = 384 << 20

// errBodyBudget rejects a request when bodyBudget is exhausted.
var errBodyBudget = &Error{
	Reason: v1.Reason_OVERLOADED,
	Text:   "too many request bytes are in flight; retry shortly",
	Retry:  50 * time.Millisecond,
	Cause:  storage.ErrOverloaded,
}

// limitBodies applies an idle timeout and a shared memory budget to request bodies. Reads beyond
// the budget fail with errBodyBudget.
func limitBodies(h http.Handler) http.Handler { return limitBodiesTo(h, bodyBudget) }

func limitBodiesTo(h http.Handler, bytes int64) http.Handler {
	all := newBudget(bytes)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		held := &bodyReservation{budget: all, peer: r.RemoteAddr, limit: maxBody}
		defer held.release()
		r = r.WithContext(context.WithValue(r.Context(), bodyReservationKey{}, held))
		if r.Body != nil && r.Body != http.NoBody && r.ContentLength != 0 {
			held.body = &limitedBody{
				ReadCloser: r.Body, control: http.NewResponseController(w), held: held, http1: r.ProtoMajor == 1,
				awaitsContinue: r.Header.Get("Expect") != "",
			}
			r.Body = held.body
		}
		h.ServeHTTP(w, r)
	})
}

// maxBody caps the memory charged for one body. Data past the message limit is discarded.
const maxBody = 2 * storage.MaxRequestBytes

// bodyReservation is one call's share of the body budget.
type bodyReservation struct {
	budget  *budget
	peer    string
	limit   int64 // the most that is charged
	taken   atomic.Int64
	decoded atomic.Int64 // see ReserveDecoded
	body    *limitedBody // nil if the request has none
}

type bodyReservationKey struct{}

// tryGrow reserves n more bytes and reports whether it succeeded.
func (h *bodyReservation) tryGrow(n int64) bool {
	if n = min(n, h.limit-h.taken.Load()); n <= 0 {
		return true
	}
	if !h.budget.tryAcquire(h.peer, n) {
		return false
	}
	h.taken.Add(n)
	return true
}

// release returns the reservation when the call ends. Data that remains in the journal has its own
// limit.
func (h *bodyReservation) release() { h.budget.release(h.peer, h.taken.Swap(0)+h.decoded.Swap(0)) }

type limitedBody struct {
	io.ReadCloser
	control *http.ResponseController
	until   time.Time
	held    *bodyReservation
	http1   bool
	// awaitsContinue means that the client sends nothing until the first read.
	awaitsContinue bool
}

// bodyBytes returns the memory that the call's request body has taken.
func bodyBytes(ctx context.Context) int {
	if held, ok := ctx.Value(bodyReservationKey{}).(*bodyReservation); ok {
		return int(held.taken.Load())
	}
	return 0
}

// discardIdleTimeout is how long a refusal waits for more of a body that it discards.
const discardIdleTimeout = 250 * time.Millisecond

// discardUnreadBody lets an HTTP/1.1 client finish sending a request that was refused by its
// headers, for the reason given at Close. The bytes are neither kept nor parsed.
func discardUnreadBody(ctx context.Context) {
	held, ok := ctx.Value(bodyReservationKey{}).(*bodyReservation)
	if !ok || held.body == nil || !held.body.http1 || !held.body.until.IsZero() {
		return
	}
	b, began := held.body, time.Now()
	const chunk = 32 << 10
	for left := maxBody; left > 0 && !b.awaitsContinue && time.Since(began) < discardTimeout; left -= chunk {
		if b.control.SetReadDeadline(time.Now().Add(discardIdleTimeout)) != nil {
			return
		}
		if _, err := io.CopyN(io.Discard, b.ReadCloser, chunk); err == io.EOF {
			_ = b.control.SetReadDeadline(time.Time{})
			return
		} else if err != nil {
			break
		}
	}
	_ = b.control.SetReadDeadline(began) // the server closes the connection instead of waiting
}

// discardTimeout bounds how long the rest of an oversized body is read.
const discardTimeout = 5 * time.Second

// Close first drains a body that was refused for its size. Many HTTP/1.1 clients
// read the response only after sending everything, and would get a connection
// reset instead of the error.
func (b *limitedBody) Close() error {
	if b.http1 && b.held.taken.Load() > maxMessageBytes &&
		b.control.SetReadDeadline(time.Now().Add(discardTimeout)) == nil {
		if _, err := io.Copy(io.Discard, b.ReadCloser); err == nil { // else the server closes the connection
			_ = b.control.SetReadDeadline(time.Time{})
		}
	}
	return b.ReadCloser.Close()
}

// Read implements io.Reader.
func (b *limitedBody) Read(p []byte) (int, error) {
	// Extend the deadline only when half of it has passed, because a body takes many reads.
	if now := time.Now(); b.until.Sub(now) < bodyIdleTimeout/2 {
		b.until = now.Add(bodyIdleTimeout)
		if err := b.control.SetReadDeadline(b.until); err != nil {
			return 0, err
		}
	}
	n, err := b.ReadCloser.Read(p)
	if !b.held.tryGrow(int64(n)) {
		return 0, errBodyBudget
	}
	if err != nil { // clear the deadline for the connection's next request
		if clearErr := b.control.SetReadDeadline(time.Time{}); clearErr != nil && err == io.EOF {
			return n, clearErr
		}
	}
	return n, err
}
