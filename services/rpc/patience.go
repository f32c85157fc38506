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

// A peer that makes no progress for so long is given up: a body that stops coming, an answer that nobody reads.
const (
	bodyPatience  = 30 * time.Second
	writePatience = 30 * time.Second
	// writePiece is how much of an answer must be taken within writePatience.
	writePiece = 256 << 10
	// lookAt is how often a write that waits for its peer looks whether it is still worth it.
	lookAt = time.Second
)

// answerMargin is how long before its caller's deadline a call ends here: what became of it must reach the caller, who would otherwise be left with
// nothing but his own clock. Of a short time it is an eighth.
const answerMargin = 150 * time.Millisecond

// early gives ctx an end at which an answer still reaches the caller.
func early(ctx context.Context) (context.Context, context.CancelFunc) {
	at, ok := ctx.Deadline()
	if !ok {
		return ctx, func() {}
	}
	return context.WithDeadline(ctx, at.Add(-min(answerMargin, time.Until(at)/8)))
}

// stalled reports whether a peer that has taken nothing of an answer for so long is given up. A server that drains waits for nobody who does not read.
func stalled(since time.Time, closing <-chan struct{}) bool {
	patience := writePatience
	select {
	case <-closing:
		patience = lookAt
	default:
	}
	return time.Since(since) >= patience
}

// Patient wraps a listener so that a write to a peer that does not read fails in time, and soon once closing is closed.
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

// CloseWrite is the connection's own, if it has one: the server ends with it where a peer still sends.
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

// patientAnswers does for the streams of HTTP/2 what Patient does for connections: there a peer that does not read one stream reads the others.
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
	began   atomic.Pointer[time.Time] // when the write that is under way began; nil: there is none
}

// Unwrap lets http.ResponseController find the server's writer.
func (w *patientWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// within runs a write, which fails if the peer takes nothing for too long.
func (w *patientWriter) within(write func()) {
	now := time.Now()
	w.began.Store(&now)
	w.timer.Reset(lookAt)
	write()
	w.timer.Stop()
	w.began.Store(nil)
}

// look ends the stream if the write that is under way has stalled, and else looks again.
func (w *patientWriter) look() {
	began := w.began.Load()
	if began == nil {
		return
	}
	if !stalled(*began, w.closing) {
		w.timer.Reset(lookAt)
		return
	}
	_ = w.control.SetWriteDeadline(time.Unix(1, 0)) // the write says what has become of it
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
	w.within(func() { _ = w.control.Flush() }) // the next write meets the error
}

// bodyBudget bounds the memory of all request bodies of one port that are being read or used: senders that do not finish must not take a
// broker's memory. It holds the journal's bound of waiting bytes and half as much again.
const bodyBudget = 384 << 20

// errBodies refuses a body for which there is no room.
var errBodies = &Error{Reason: v1.Reason_OVERLOADED, Text: "too many bytes of requests are under way; try again in a moment", Retry: 50 * time.Millisecond, Cause: storage.ErrOverloaded}

// patientBodies wraps a handler so that a body which stops coming fails in time, and that all bodies together stay within a budget. What is beyond
// it is refused with errBodies before it is read.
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

// maxBody is what a body can take of memory at most: what is longer than a message may be is read and thrown away.
const maxBody = 2 * storage.MaxRequestBytes

// hold is what one call has taken of the budget of bodies.
type hold struct {
	budget *budget
	who    string
	taken  atomic.Int64
}

type holdKey struct{}

// more takes n further bytes, or reports that there is no room for them now.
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

// release gives the budget back: the call has ended, and its message with it, or lives on in the journal, which has a bound of its own.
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
	// A deadline costs little, but a body comes in many pieces: it is moved when half of it is used up.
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
	if err != nil { // the end, or a failure: what comes later on this connection has its own time
		if clearErr := b.control.SetReadDeadline(time.Time{}); clearErr != nil && err == io.EOF {
			return n, clearErr
		}
	}
	return n, err
}
