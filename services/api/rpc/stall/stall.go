// Package stall ends writes to peers that have stopped reading a response.
package stall

import (
	"errors"
	"net"
	"net/http"
	"os"
	"sync/atomic"
	"time"
)

// Timeouts for peers that stop reading a response.
const (
	Timeout = 30 * time.Second
	// writeChunkBytes is how much a peer must read within Timeout.
	writeChunkBytes = 256 << 10
	// stallCheckInterval is how often a blocked write checks for a timeout.
	stallCheckInterval = time.Second
)

// isStalled reports whether a write that started at since has timed out. The timeout is short while
// the server drains.
func isStalled(since time.Time, closing <-chan struct{}) bool {
	timeout := Timeout
	select {
	case <-closing:
		timeout = stallCheckInterval
	default:
	}
	return time.Since(since) >= timeout
}

// GuardListener wraps a listener so that writes to a peer that stops reading time out, sooner
// once closing is closed.
func GuardListener(l net.Listener, closing <-chan struct{}) net.Listener {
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

// NetConn returns the wrapped connection.
func (c timeoutConn) NetConn() net.Conn { return c.Conn }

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
			n += m // a write that times out can have sent a part
			if err == nil {
				break
			}
			if !errors.Is(err, os.ErrDeadlineExceeded) || isStalled(began, c.closing) {
				return n, err
			}
		}
	}
	return n, nil
}

// GuardStreams applies the write timeout to each HTTP/2 stream, because a peer can stall
// one stream and read the others.
func GuardStreams(h http.Handler, closing <-chan struct{}) http.Handler {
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
