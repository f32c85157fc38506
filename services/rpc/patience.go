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
	bodyPatience  = 30 * time.Second
	writePatience = 30 * time.Second
	// writePiece is how much a peer must read within writeTimeout.
	writePiece = 256 << 10
	// lookAt is how often a blocked write checks for a timeout.
	lookAt = time.Second
)

// answerMargin is how long before the caller's deadline the server ends a call, so that the caller learns the outcome. It is capped at an eighth of the remaining time.
const answerMargin = 150 * time.Millisecond

// early shortens ctx's deadline to leave time for the response.
func early(ctx context.Context) (context.Context, context.CancelFunc) {
	at, ok := ctx.Deadline()
	if !ok {
		return ctx, func() {}
	}
	return context.WithDeadline(ctx, at.Add(-min(answerMargin, time.Until(at)/8)))
}

// stalled reports whether a write that started at since has timed out. The timeout is short while the server drains.
func stalled(since time.Time, closing <-chan struct{}) bool {
	patience := writePatience
	select {
	case <-closing:
		patience = lookAt
	default:
	}
	return time.Since(since) >= patience
}

// Patient wraps a listener so that writes to a peer that stops reading time out, sooner once closing is closed.
func Patient(l net.Listener, closing <-chan struct{}) net.Listener {
	return patientListener{l, closing}
}

type patientListener struct {
	net.Listener
	closing <-chan struct{}
}

// Accept implements net.Listener.
func (l patientListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return patientConn{c, l.closing}, nil
}

type patientConn struct {
	net.Conn
	closing <-chan struct{}
}

// CloseWrite half-closes the connection if supported. net/http uses it when the peer is still sending.
func (c patientConn) CloseWrite() error {
	if w, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return w.CloseWrite()
	}
	return nil
}

// Write implements net.Conn.
func (c patientConn) Write(b []byte) (n int, err error) {
	for first := true; first || n < len(b); first = false {
		began, end := time.Now(), min(n+writePiece, len(b))
		for {
			if err := c.SetWriteDeadline(time.Now().Add(lookAt)); err != nil {
				return n, err
			}
			m, err := c.Conn.Write(b[n:end])
			if n += m; err == nil {
				break
			}
			if !errors.Is(err, os.ErrDeadlineExceeded) || stalled(began, c.closing) {
				return n, err
			}
		}
	}
	return n, nil
}

// patientAnswers applies the write timeout to each HTTP/2 stream, because a peer can stall one stream and read the others.
func patientAnswers(h http.Handler, closing <-chan struct{}) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ProtoMajor >= 2 {
			p := &patientWriter{ResponseWriter: w, control: http.NewResponseController(w), closing: closing}
			p.timer = time.AfterFunc(time.Hour, p.look)
			p.timer.Stop()
			w = p
		}
		h.ServeHTTP(w, r)
	})
}

type patientWriter struct {
	http.ResponseWriter
	control *http.ResponseController
	closing <-chan struct{}
	timer   *time.Timer
	began   atomic.Pointer[time.Time] // start of the current write, or nil
}

// Unwrap lets http.ResponseController find the server's writer.
func (w *patientWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// within runs write under the stall timer.
func (w *patientWriter) within(write func()) {
	now := time.Now()
	w.began.Store(&now)
	w.timer.Reset(lookAt)
	write()
	w.timer.Stop()
	w.began.Store(nil)
}

// look fails the current write if it has stalled, and otherwise rearms the timer.
func (w *patientWriter) look() {
	began := w.began.Load()
	if began == nil {
		return
	}
	if !stalled(*began, w.closing) {
		w.timer.Reset(lookAt)
		return
	}
	_ = w.control.SetWriteDeadline(time.Unix(1, 0)) // the write reports the error
}

// Write implements http.ResponseWriter.
func (w *patientWriter) Write(b []byte) (n int, err error) {
	for first := true; err == nil && (first || n < len(b)); first = false {
		w.within(func() {
			var m int
			m, err = w.ResponseWriter.Write(b[n:min(n+writePiece, len(b))])
			n += m
		})
	}
	return n, err
}

// Flush implements http.Flusher.
func (w *patientWriter) Flush() {
	w.within(func() { _ = w.control.Flush() }) // the next write reports the error
}

// bodyBudget limits the total memory of one port's request bodies, so that slow senders cannot exhaust it. It is 1.5 times the journal's limit of pending bytes.
const bodyBudget = 384 << 20

// errBodies rejects a request when bodyBudget is exhausted.
var errBodies = &Error{Reason: v1.Reason_OVERLOADED, Text: "too many request bytes are in flight; retry shortly", Retry: 50 * time.Millisecond, Cause: storage.ErrOverloaded}

// patientBodies applies an idle timeout and a shared memory budget to request bodies. Reads beyond the budget fail with errBodyBudget.
func patientBodies(h http.Handler) http.Handler { return boundedBodies(h, bodyBudget) }

func boundedBodies(h http.Handler, bytes int64) http.Handler {
	all := newBudget(bytes)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		held := &hold{budget: all, who: r.RemoteAddr}
		defer held.release()
		r = r.WithContext(context.WithValue(r.Context(), holdKey{}, held))
		if r.Body != nil && r.Body != http.NoBody && r.ContentLength != 0 {
			r.Body = &patientBody{ReadCloser: r.Body, control: http.NewResponseController(w), held: held, http1: r.ProtoMajor == 1}
		}
		h.ServeHTTP(w, r)
	})
}

// maxBody caps the memory charged for one body. Data past the message limit is discarded.
const maxBody = 2 * storage.MaxRequestBytes

// hold is one call's share of the body budget.
type hold struct {
	budget *budget
	who    string
	taken  atomic.Int64
}

type holdKey struct{}

// more reserves n more bytes and reports whether it succeeded.
func (h *hold) more(n int64) bool {
	if n = min(n, maxBody-h.taken.Load()); n <= 0 {
		return true
	}
	if !h.budget.take(h.who, n) {
		return false
	}
	h.taken.Add(n)
	return true
}

// release returns the reservation when the call ends. Data that remains in the journal has its own limit.
func (h *hold) release() { h.budget.release(h.who, h.taken.Swap(0)) }

type patientBody struct {
	io.ReadCloser
	control *http.ResponseController
	until   time.Time
	held    *hold
	http1   bool
}

// discardTimeout bounds how long the rest of an oversized body is read.
const discardTimeout = 5 * time.Second

// Close first drains a body that was refused for its size. Many HTTP/1.1 clients
// read the response only after sending everything, and would get a connection
// reset instead of the error.
func (b *patientBody) Close() error {
	if b.http1 && b.held.taken.Load() > maxMessageBytes && b.control.SetReadDeadline(time.Now().Add(discardTimeout)) == nil {
		if _, err := io.Copy(io.Discard, b.ReadCloser); err == nil { // else the server closes the connection
			_ = b.control.SetReadDeadline(time.Time{})
		}
	}
	return b.ReadCloser.Close()
}

// Read implements io.Reader.
func (b *patientBody) Read(p []byte) (int, error) {
	// Extend the deadline only when half of it has passed, because a body takes many reads.
	if now := time.Now(); b.until.Sub(now) < bodyPatience/2 {
		b.until = now.Add(bodyPatience)
		if err := b.control.SetReadDeadline(b.until); err != nil {
			return 0, err
		}
	}
	n, err := b.ReadCloser.Read(p)
	if !b.held.more(int64(n)) {
		return 0, errBodies
	}
	if err != nil { // clear the deadline for the connection's next request
		if clearErr := b.control.SetReadDeadline(time.Time{}); clearErr != nil && err == io.EOF {
			return n, clearErr
		}
	}
	return n, err
}
