package transport

import (
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// handshakeByte is how a TLS connection begins; no HTTP request does.
const handshakeByte = 0x16

// LogTLSMismatches wraps a raw listener to log, at most once a minute, plaintext peers on a TLS
// port and TLS peers on a plaintext port. It does not alter the traffic. name identifies the port
// in the log.
func LogTLSMismatches(l net.Listener, name string, tls bool, deps Deps) net.Listener {
	return &mismatchListener{Listener: l, name: name, tls: tls, deps: deps.withDefaults()}
}

type mismatchListener struct {
	net.Listener
	name string
	tls  bool
	deps Deps

	warnings pause.Limiter
}

// Accept implements net.Listener.
func (l *mismatchListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &mismatchConn{Conn: c, listener: l}, nil
}

type mismatchConn struct {
	net.Conn
	listener *mismatchListener
	begun    atomic.Bool
	refused  atomic.Bool // a peer without TLS at a TLS port
}

// NetConn returns the wrapped connection.
func (c *mismatchConn) NetConn() net.Conn { return c.Conn }

// lingerTimeout limits the wait for a rejected peer to read its response.
const lingerTimeout = time.Second

// CloseWrite half-closes the connection, so that a peer that is still sending can read the
// response.
func (c *mismatchConn) CloseWrite() error {
	if w, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return w.CloseWrite()
	}
	return nil
}

// Close implements net.Conn. It drains a rejected peer first, because a connection reset would
// discard the error response.
func (c *mismatchConn) Close() error {
	if c.refused.CompareAndSwap(true, false) && c.CloseWrite() == nil &&
		c.SetReadDeadline(time.Now().Add(lingerTimeout)) == nil {
		_, _ = io.CopyN(io.Discard, c.Conn, 1<<20) // until the peer closes, or long enough
	}
	return c.Conn.Close()
}

// Read implements net.Conn.
func (c *mismatchConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 && !c.begun.Load() && c.begun.CompareAndSwap(false, true) && (b[0] == handshakeByte) != c.listener.tls {
		c.refused.Store(c.listener.tls)
		c.listener.logMismatch(c.RemoteAddr().String())
	}
	return n, err
}

func (l *mismatchListener) logMismatch(peer string) {
	more, due := l.warnings.Count("mismatch", "", pause.WarnInterval, l.deps.Now())
	if !due {
		return
	}
	text := "a peer without TLS called a TLS port and is refused: give it the TLS files, or the right address"
	if !l.tls {
		text = "a peer with TLS called a port without TLS and is refused: give this broker the TLS files, " +
			"or the peer the right address"
	}
	l.deps.Logger.Warn(text, slog.String("port", l.name), slog.String("address", l.Addr().String()),
		slog.String("peer", peer), slog.Int("more_before", more))
}

// RequireSecure returns storage.ErrInvalid for a non-loopback address without transport security,
// unless insecure is set.
func RequireSecure(addr string, secure, insecure bool) error {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return fmt.Errorf("address %q: want host:port: %w", addr, storage.ErrInvalid)
	}
	if secure || insecure || IsLoopback(host) {
		return nil
	}
	return fmt.Errorf("%s can be reached from other machines and has no transport security: configure certificate, "+
		"key and CA files"+
		" (for gossip, a key file), listen on 127.0.0.1, or set insecure: true: %w", addr, storage.ErrInvalid)
}

// IsLoopback reports whether host is a loopback IP or "localhost". Other names could resolve to
// anything.
func IsLoopback(host string) bool {
	ip := net.ParseIP(host)
	return host == "localhost" || (ip != nil && ip.IsLoopback())
}
