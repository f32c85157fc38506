// Package machine defines how a broker reaches the network and its disks, and implements that on
// the operating system. A simulation passes other implementations in broker.Deps.
//
// The operating system's implementations hold no state, and return its connections and files
// unwrapped, so that their fast paths stay visible. All methods are safe for concurrent use.
package machine

import (
	"context"
	"errors"
	"net"
	"time"
)

// ErrPortInUse means that another process listens on a configured port.
var ErrPortInUse = errors.New("port in use")

// Network is TCP and DNS. Its errors are those of package net.
type Network interface {
	// Listen binds the TCP address host:port. Port 0 picks a free one.
	Listen(ctx context.Context, addr string) (net.Listener, error)
	// Dial has the contract of net.Dialer.DialContext.
	Dial(ctx context.Context, network, addr string) (net.Conn, error)
	// LookupIP has the contract of net.Resolver.LookupIP.
	LookupIP(ctx context.Context, network, host string) ([]net.IP, error)
	// LookupIPAddr has the contract of net.Resolver.LookupIPAddr.
	LookupIPAddr(ctx context.Context, host string) ([]net.IPAddr, error)
}

// DialFunc has the contract of net.Dialer.DialContext.
type DialFunc = func(ctx context.Context, network, addr string) (net.Conn, error)

// keepAlive is how long a dialed connection is idle before TCP probes the peer.
const keepAlive = 5 * time.Second

// retransmissionLimit is how long a dialed connection waits for the peer to acknowledge data. TCP
// doubles its pauses up to two minutes, so a connection could stay silent that long after a network
// partition has ended, whereas a new one works at once. Keepalive covers only idle connections.
const retransmissionLimit = 10 * time.Second

// OSNetwork is the Network of the operating system.
type OSNetwork struct{}

// Listen implements Network.
func (OSNetwork) Listen(ctx context.Context, addr string) (net.Listener, error) {
	return (&net.ListenConfig{}).Listen(ctx, "tcp", addr)
}

// Dial implements Network.
func (OSNetwork) Dial(ctx context.Context, network, addr string) (net.Conn, error) {
	return (&net.Dialer{KeepAlive: keepAlive, Control: limitRetransmission}).DialContext(ctx, network, addr)
}

// LookupIP implements Network.
func (OSNetwork) LookupIP(ctx context.Context, network, host string) ([]net.IP, error) {
	return net.DefaultResolver.LookupIP(ctx, network, host)
}

// LookupIPAddr implements Network.
func (OSNetwork) LookupIPAddr(ctx context.Context, host string) ([]net.IPAddr, error) {
	return net.DefaultResolver.LookupIPAddr(ctx, host)
}
