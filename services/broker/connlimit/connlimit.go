// Package connlimit limits the connections of a listener, so that clients cannot exhaust the file
// descriptors.
package connlimit

import (
	"log/slog"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage/vfs"
)

// MaxClients returns the client connection limit: half of the file descriptor limit. The rest is
// for files and peers.
func MaxClients() int64 { return int64(vfs.Descriptors() / 2) }

// Listener closes connections above its limit immediately, so that clients try another broker
// instead of waiting.
type Listener struct {
	net.Listener
	Limit int64
	Idle  *IdleConns // if not nil, one of these is closed to make room
	Log   *slog.Logger

	open     atomic.Int64
	warnings pause.Limiter
}

// Accept implements net.Listener.
func (l *Listener) Accept() (net.Conn, error) { return l.acceptFrom(l.Listener) }

// Share returns a listener whose connections count against the limit of l.
func (l *Listener) Share(other net.Listener) net.Listener { return sharedListener{other, l} }

type sharedListener struct {
	net.Listener
	limit *Listener
}

// Accept implements net.Listener.
func (s sharedListener) Accept() (net.Conn, error) { return s.limit.acceptFrom(s.Listener) }

func (l *Listener) acceptFrom(source net.Listener) (net.Conn, error) {
	for {
		c, err := source.Accept()
		if err != nil {
			return nil, err
		}
		if l.open.Add(1) <= l.Limit || l.Idle != nil && l.Idle.closeOldest() {
			return &limitedConn{Conn: c, listener: l}, nil
		}
		l.open.Add(-1)
		_ = c.Close() // nothing was sent
		if l.warnings.Allow("full") {
			l.Log.Warn("too many connections; new ones are closed: raise the limit of open files, "+
				"see `malachi doctor limits`", "connections", l.Limit)
		}
	}
}

// IdleConns are the connections of a server that have no request in
// progress. They must not keep a liveness probe out.
type IdleConns struct {
	mu    sync.Mutex
	since map[net.Conn]time.Time
}

// Track is an http.Server.ConnState hook.
func (i *IdleConns) Track(c net.Conn, state http.ConnState) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if state != http.StateNew && state != http.StateIdle {
		delete(i.since, c)
		return
	}
	if i.since == nil {
		i.since = map[net.Conn]time.Time{}
	}
	i.since[c] = time.Now()
}

// closeOldest closes the connection that has been idle longest, if there is one.
func (i *IdleConns) closeOldest() bool {
	i.mu.Lock()
	var oldest net.Conn
	for c, since := range i.since {
		if oldest == nil || since.Before(i.since[oldest]) {
			oldest = c
		}
	}
	delete(i.since, oldest)
	i.mu.Unlock()
	if oldest == nil {
		return false
	}
	_ = oldest.Close() // its caller reconnects
	return true
}

type limitedConn struct {
	net.Conn
	listener *Listener
	once     sync.Once
}

// CloseWrite shuts down the sending side.
func (c *limitedConn) CloseWrite() error {
	if w, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return w.CloseWrite()
	}
	return nil
}

// Close implements net.Conn.
func (c *limitedConn) Close() error {
	c.once.Do(func() { c.listener.open.Add(-1) })
	return c.Conn.Close()
}
