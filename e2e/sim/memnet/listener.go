package memnet

import (
	"context"
	"net"
	"syscall"

	"github.com/hashicorp/memberlist"
)

// backlog limits the connections and the packets that wait at a port.
const backlog = 256

// listener is a bound port. It implements net.Listener.
type listener struct {
	owner   *Process
	port    uint16
	backlog chan net.Conn
	packets chan *memberlist.Packet
	closed  chan struct{}
}

// Listen binds a port of the process's host. Port 0 picks a free one.
func (p *Process) Listen(_ context.Context, addr string) (net.Listener, error) {
	l, err := p.bind(addr)
	if err != nil {
		return nil, &net.OpError{Op: "listen", Net: "tcp", Err: err}
	}
	return l, nil
}

func (p *Process) bind(addr string) (*listener, error) {
	h, port, err := p.resolve(addr)
	if err != nil {
		return nil, err
	}
	p.net.mu.Lock()
	defer p.net.mu.Unlock()
	switch {
	case p.ended:
		return nil, syscall.ENETDOWN
	case h != p.host:
		return nil, syscall.EADDRNOTAVAIL
	case h.listeners[port] != nil:
		return nil, syscall.EADDRINUSE
	case port == 0:
		port = h.pickPort()
	}
	h.listeners[port] = &listener{
		owner: p, port: port, closed: make(chan struct{}),
		backlog: make(chan net.Conn, backlog), packets: make(chan *memberlist.Packet, backlog),
	}
	return h.listeners[port], nil
}

// Addr implements net.Listener.
func (l *listener) Addr() net.Addr { return l.owner.tcpAddr(l.port) }

// Accept implements net.Listener.
func (l *listener) Accept() (net.Conn, error) {
	select {
	case c := <-l.backlog:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close frees the port, and resets the connections that were not accepted.
func (l *listener) Close() error {
	l.owner.net.mu.Lock()
	defer l.owner.net.mu.Unlock()
	select {
	case <-l.closed:
		return net.ErrClosed
	default:
		close(l.closed)
	}
	if !l.owner.ended { // otherwise the port may have a new owner
		delete(l.owner.host.listeners, l.port)
	}
	for {
		select {
		case c := <-l.backlog:
			c.(*conn).abort()
		default:
			return nil
		}
	}
}
