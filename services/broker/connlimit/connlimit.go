// Package connlimit limits the connections of a listener, so that clients cannot exhaust the file
// descriptors. At the limit, idle connections give way to new ones.
package connlimit

import (
	"container/list"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage/vfs"
)

// MaxClients returns the client connection limit: half of the file descriptor limit. The rest is
// for files and peers.
func MaxClients() int64 { return int64(vfs.Descriptors() / 2) }

// Listener makes room for a connection above its limit by closing an idle one. If there is none, it
// closes the new connection immediately, so that its client tries another broker.
type Listener struct {
	net.Listener
	Limit int64
	// MinIdle protects a connection between two requests of a busy client. Closing it would leave
	// the outcome of the second request unknown.
	MinIdle time.Duration
	Log     *slog.Logger

	warnings pause.Limiter

	mu    sync.Mutex
	hosts map[string]*host // those with open connections
	stats Stats
}

// host holds the connections from one IP address.
type host struct {
	address string
	open    int
	idle    list.List // of *conn, starting with the one that has been idle longest
}

// Stats counts a listener's connections.
type Stats struct {
	Open, Limit int64
	// Evicted counts the idle connections that were closed at the limit, and Refused the new ones.
	Evicted, Refused int64
	LastRefusal      time.Time
	// LargestHost had the most connections, LargestOpen, when the limit was last reached.
	LargestHost string
	LargestOpen int
}

// Stats returns the current counts.
func (l *Listener) Stats() Stats {
	l.mu.Lock()
	defer l.mu.Unlock()
	out := l.stats
	out.Limit = l.Limit
	return out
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
		socket, err := source.Accept()
		if err != nil {
			return nil, err
		}
		admitted, evicted := l.admit(socket)
		if evicted != nil {
			// Closing the socket cannot block, unlike closing a TLS connection around it.
			_ = evicted.Close()
			l.warn("too many connections; idle ones are closed")
		}
		if admitted != nil {
			return admitted, nil
		}
		_ = socket.Close() // nothing was sent
		l.warn("too many connections; new ones are closed")
	}
}

// admit counts a new connection, unless it must be refused. The caller closes the evicted one.
func (l *Listener) admit(socket net.Conn) (admitted, evicted *conn) {
	address := admission.HostOf(socket.RemoteAddr().String())
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.stats.Open >= l.Limit {
		l.stats.LargestHost, l.stats.LargestOpen = l.findLargestHost()
		evicted = l.chooseIdle()
		if evicted == nil {
			l.stats.Refused++
			l.stats.LastRefusal = time.Now()
			return nil, nil
		}
		l.stats.Evicted++
		evicted.forget()
	}
	if l.hosts == nil {
		l.hosts = map[string]*host{}
	}
	if l.hosts[address] == nil {
		l.hosts[address] = &host{address: address}
	}
	l.hosts[address].open++
	l.stats.Open++
	return &conn{Conn: socket, listener: l, host: l.hosts[address]}, evicted
}

// chooseIdle returns the oldest idle connection of the host that has the most idle ones, so that a
// leak harms its own host first. The caller holds mu.
func (l *Listener) chooseIdle() (chosen *conn) {
	now := time.Now()
	for _, h := range l.hosts {
		if h.idle.Len() == 0 || (chosen != nil && h.idle.Len() <= chosen.host.idle.Len()) {
			continue
		}
		if oldest := h.idle.Front().Value.(*conn); now.Sub(oldest.idleSince) >= l.MinIdle {
			chosen = oldest
		}
	}
	return chosen
}

func (l *Listener) warn(message string) {
	if !l.warnings.Allow(message) {
		return
	}
	s := l.Stats()
	l.Log.Warn(message+": fix the client that holds the most, or raise the limit of open files; "+
		"see `malachi doctor limits`",
		"connections", l.Limit, "client", s.LargestHost, "client_connections", s.LargestOpen)
}

// findLargestHost returns the IP address with the most connections. The caller holds mu.
func (l *Listener) findLargestHost() (address string, open int) {
	for _, h := range l.hosts {
		if h.open > open {
			address, open = h.address, h.open
		}
	}
	return address, open
}

// TrackHTTP is an http.Server.ConnState hook that calls SetIdle.
func TrackHTTP(c net.Conn, state http.ConnState) {
	SetIdle(c, state == http.StateNew || state == http.StateIdle)
}

// SetIdle records whether a connection has no request in progress. c must come from a Listener,
// through wrappers that have a NetConn method like that of tls.Conn.
func SetIdle(c net.Conn, isIdle bool) {
	switch c := c.(type) {
	case *conn:
		c.setIdle(isIdle)
	case interface{ NetConn() net.Conn }:
		SetIdle(c.NetConn(), isIdle)
	}
}

type conn struct {
	net.Conn
	listener *Listener

	// The listener's mu guards these.
	host      *host         // nil once the connection no longer counts
	idleEntry *list.Element // nil unless it is idle
	idleSince time.Time
}

func (c *conn) setIdle(isIdle bool) {
	c.listener.mu.Lock()
	defer c.listener.mu.Unlock()
	c.leaveIdleList()
	if isIdle && c.host != nil {
		c.idleEntry, c.idleSince = c.host.idle.PushBack(c), time.Now()
	}
}

func (c *conn) leaveIdleList() {
	if c.idleEntry != nil {
		c.host.idle.Remove(c.idleEntry)
		c.idleEntry = nil
	}
}

// forget frees the connection's place, once. The caller holds the listener's mu.
func (c *conn) forget() {
	if c.host == nil {
		return
	}
	c.leaveIdleList()
	c.listener.stats.Open--
	c.host.open--
	if c.host.open == 0 {
		delete(c.listener.hosts, c.host.address)
	}
	c.host = nil
}

// CloseWrite shuts down the sending side.
func (c *conn) CloseWrite() error {
	if w, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return w.CloseWrite()
	}
	return nil
}

// Close implements net.Conn.
func (c *conn) Close() error {
	c.release()
	return c.Conn.Close()
}

func (c *conn) release() {
	c.listener.mu.Lock()
	defer c.listener.mu.Unlock()
	c.forget()
}
