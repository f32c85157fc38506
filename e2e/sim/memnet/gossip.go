package memnet

import (
	"context"
	"net"
	"slices"
	"time"

	"github.com/hashicorp/memberlist"
)

// ListenGossip binds a port for UDP and TCP. It is a membership.ListenFunc.
func (p *Process) ListenGossip(addr string) (memberlist.Transport, error) {
	l, err := p.bind(addr)
	if err != nil {
		return nil, err
	}
	return gossip{l}, nil
}

type gossip struct{ *listener }

func (g gossip) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return g.owner.host.ip.AsSlice(), int(g.port), nil
}

func (g gossip) WriteTo(packet []byte, addr string) (time.Time, error) {
	to, port, err := g.owner.resolve(addr)
	if err != nil {
		return time.Time{}, err
	}
	n := g.owner.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if l := to.listeners[port]; l != nil && !g.owner.ended && n.carries(g.owner.host, to) {
		packet = slices.Clone(packet)
		n.addToDigest(packet)
		g.owner.host.messages[port]++
		time.AfterFunc(n.drawDelay(g.owner.host, to), func() {
			select {
			case l.packets <- &memberlist.Packet{Buf: packet, From: g.Addr(), Timestamp: time.Now()}:
			default:
			}
		})
	}
	return time.Now(), nil
}

func (g gossip) DialTimeout(addr string, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return g.owner.Dial(ctx, "tcp", addr)
}

func (g gossip) PacketCh() <-chan *memberlist.Packet { return g.packets }
func (g gossip) StreamCh() <-chan net.Conn           { return g.backlog }
func (g gossip) Shutdown() error                     { return g.Close() }
