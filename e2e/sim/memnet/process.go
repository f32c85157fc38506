package memnet

import (
	"context"
	"net"
	"net/netip"
	"strconv"
	"syscall"
	"time"

	"github.com/malachilog/malachi/internal/pause"
)

// Process owns sockets on a host. It implements machine.Network. Once it has ended, nothing that it
// does reaches another process.
type Process struct {
	net   *Network
	host  *Host
	ended bool
}

// StartProcess powers the host on, and adds a process.
func (h *Host) StartProcess() *Process {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	p := &Process{net: h.net, host: h}
	h.processes = append(h.processes, p)
	h.off = false
	h.net.wakeAll()
	return p
}

// Kill ends the process, frees its ports and resets its connections. It is idempotent.
func (p *Process) Kill() {
	p.net.mu.Lock()
	defer p.net.mu.Unlock()
	p.end()
}

// Ended reports whether the process was killed or has lost power.
func (p *Process) Ended() bool {
	p.net.mu.Lock()
	defer p.net.mu.Unlock()
	return p.ended
}

func (p *Process) end() {
	if p.ended {
		return
	}
	p.ended = true
	for port, l := range p.host.listeners {
		if l.owner == p {
			delete(p.host.listeners, port)
		}
	}
	for c := range p.net.conns {
		if c.owner == p {
			c.abort()
		}
	}
	p.net.wakeAll()
}

// findHost returns the host with a name or an IP address.
func (p *Process) findHost(name string) (*Host, error) {
	if name == "127.0.0.1" || name == "localhost" {
		return p.host, nil
	}
	ip, notIP := netip.ParseAddr(name)
	p.net.mu.Lock()
	defer p.net.mu.Unlock()
	for _, h := range p.net.hosts {
		if h.name == name || h.ip == ip {
			return h, nil
		}
	}
	if notIP != nil {
		return nil, &net.DNSError{Err: "no such host", Name: name, IsNotFound: true}
	}
	return nil, syscall.EHOSTUNREACH
}

func (p *Process) resolve(addr string) (*Host, uint16, error) {
	name, digits, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, 0, err
	}
	port, err := strconv.ParseUint(digits, 10, 16)
	if err != nil {
		return nil, 0, err
	}
	h, err := p.findHost(name)
	return h, uint16(port), err
}

// LookupIP returns the IPv4 address of a host, whichever family is asked for.
func (p *Process) LookupIP(_ context.Context, _, name string) ([]net.IP, error) {
	h, err := p.findHost(name)
	if err != nil {
		return nil, err
	}
	return []net.IP{h.ip.AsSlice()}, nil
}

// LookupIPAddr returns the address of a host.
func (p *Process) LookupIPAddr(ctx context.Context, name string) ([]net.IPAddr, error) {
	ips, err := p.LookupIP(ctx, "ip", name)
	if err != nil {
		return nil, err
	}
	return []net.IPAddr{{IP: ips[0]}}, nil
}

// Dial opens a TCP connection. It waits while the link is cut or the host is off.
func (p *Process) Dial(ctx context.Context, network, addr string) (net.Conn, error) {
	c, err := p.dial(ctx, addr)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: network, Err: wrapErrno("connect", err)}
	}
	return c, nil
}

func (p *Process) dial(ctx context.Context, addr string) (*conn, error) {
	if pause.For(ctx, maxDelay) != nil { // without a delay, a retry loop would stop the clock
		return nil, ctx.Err()
	}
	to, port, err := p.resolve(addr)
	if err != nil {
		return nil, err
	}
	for timeout := time.After(giveUpAfter); ; {
		c, retry, err := p.connect(to, port)
		if retry == nil {
			return c, err
		}
		select {
		case <-retry:
		case <-timeout:
			return nil, syscall.ETIMEDOUT
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// connect makes one attempt. If there is no response, it returns when to make the next.
func (p *Process) connect(to *Host, port uint16) (_ *conn, retry <-chan struct{}, _ error) {
	n := p.net
	n.mu.Lock()
	defer n.mu.Unlock()
	l := to.listeners[port]
	p.host.dials[port]++
	switch {
	case p.ended:
		return nil, nil, syscall.ENETDOWN
	case !n.carries(p.host, to) || !n.carries(to, p.host):
		return nil, n.changed, nil
	case l == nil || len(l.backlog) == cap(l.backlog):
		return nil, nil, syscall.ECONNREFUSED
	}
	client, server := newConn(p, p.host.pickPort()), newConn(l.owner, port)
	client.peer, server.peer = server, client
	l.backlog <- server
	return client, nil, nil
}

func (p *Process) tcpAddr(port uint16) *net.TCPAddr {
	return net.TCPAddrFromAddrPort(netip.AddrPortFrom(p.host.ip, port))
}
