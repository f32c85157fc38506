package world

import (
	"context"
	"net"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// Line connects some clients to the brokers, and can lose the replies to their requests.
type Line struct {
	world    *World
	repaired atomic.Pointer[chan struct{}] // nil while replies arrive
}

// NewLine returns a working line from ClientHost.
func (w *World) NewLine() *Line { return &Line{world: w} }

// Dial opens a connection over the line.
func (l *Line) Dial(ctx context.Context, network, addr string) (net.Conn, error) {
	c, err := newDialer(l.world.clients, kafkaDialTimeout)(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	return lineConn{c, l}, nil
}

// HTTPClient returns a new HTTP client that uses the line.
func (l *Line) HTTPClient() *http.Client {
	transport := newTransport(l.world.clients)
	transport.DialContext = l.Dial
	return &http.Client{Transport: transport}
}

// LoseReplies withholds all replies until repair is called, or for at most a duration. Their
// connections are then reset, so the clients repeat requests that have taken effect.
func (l *Line) LoseReplies(duration time.Duration) (repair func()) {
	repaired := make(chan struct{})
	l.repaired.Store(&repaired)
	repair = sync.OnceFunc(func() {
		l.repaired.Store(nil)
		close(repaired)
	})
	time.AfterFunc(duration, repair)
	return repair
}

type lineConn struct {
	net.Conn
	line *Line
}

func (c lineConn) Read(into []byte) (int, error) {
	n, err := c.Conn.Read(into)
	repaired := c.line.repaired.Load()
	if repaired == nil || n == 0 {
		return n, err
	}
	<-*repaired
	_ = c.Close() // the reset is the error to report
	return 0, &net.OpError{Op: "read", Net: "tcp", Err: os.NewSyscallError("read", syscall.ECONNRESET)}
}
