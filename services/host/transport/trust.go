package transport

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/storage"
)

// peerConn lies below the TLS of a connection between brokers. It passes no more data once the CA
// file no longer accepts the peer, so that removing a compromised CA needs no restart.
type peerConn struct {
	net.Conn
	source  *Source
	shown   atomic.Pointer[shownChain] // nil before the handshake
	checked atomic.Pointer[material]   // the latest files that have accepted shown
}

// shownChain holds a peer's certificates, and the time of its handshake.
type shownChain struct {
	certificates []*x509.Certificate
	at           time.Time
}

// AcceptPeer is tls.Server for a connection from another broker. It panics without a CA file.
func (s *Source) AcceptPeer(raw net.Conn) *tls.Conn {
	c := &peerConn{Conn: raw, source: s}
	return tls.Server(c, s.mutualServer(c.recordChain))
}

// ListenForPeers applies AcceptPeer to the connections of a listener.
func (s *Source) ListenForPeers(l net.Listener) net.Listener { return peerListener{l, s} }

type peerListener struct {
	net.Listener
	source *Source
}

// Accept implements net.Listener.
func (l peerListener) Accept() (net.Conn, error) {
	raw, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return l.source.AcceptPeer(raw), nil
}

// recordChain is called during the handshake. It leaves checked empty, because the files may have
// changed since the handshake read them.
func (c *peerConn) recordChain(state tls.ConnectionState) error {
	if len(state.PeerCertificates) > 0 {
		c.shown.Store(&shownChain{state.PeerCertificates, c.source.deps.Now()})
	}
	return nil
}

// checkTrust verifies the peer once after each change of the files.
func (c *peerConn) checkTrust() error {
	m, shown := c.source.current.Load(), c.shown.Load()
	if shown == nil || m == c.checked.Load() {
		return nil
	}
	// With the time of the handshake, a connection outlives the renewal of its certificate.
	options := x509.VerifyOptions{Roots: m.roots, Intermediates: x509.NewCertPool(), CurrentTime: shown.at}
	for _, issuer := range shown.certificates[1:] {
		options.Intermediates.AddCert(issuer)
	}
	options.KeyUsages = []x509.ExtKeyUsage{x509.ExtKeyUsageAny} // the handshake has checked them
	if _, err := shown.certificates[0].Verify(options); err != nil {
		_ = c.Close() // the error below is the cause
		return fmt.Errorf("tls_ca no longer accepts %s: %w: %w", c.RemoteAddr(), storage.ErrUnavailable, err)
	}
	c.checked.Store(m)
	return nil
}

// Read implements net.Conn. It checks afterwards, because it may have waited across a change.
func (c *peerConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if refused := c.checkTrust(); refused != nil {
		return 0, refused
	}
	return n, err
}

// Write implements net.Conn.
func (c *peerConn) Write(b []byte) (int, error) {
	if err := c.checkTrust(); err != nil {
		return 0, err
	}
	return c.Conn.Write(b)
}

// NetConn returns the wrapped connection.
func (c *peerConn) NetConn() net.Conn { return c.Conn }
