package transport

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/host/machine"
)

func TestDialerClosesConnectionsOfMovedName(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	_, port, _ := net.SplitHostPort(l.Addr().String())
	here, elsewhere := net.IPv4(127, 0, 0, 1), net.IPv4(127, 0, 0, 2)
	ipv6 := []net.IP{net.IPv6loopback}
	for name, c := range map[string]struct {
		host      string
		answer    []net.IP
		ip4       error // of a query for IPv4 alone
		confirmed bool
		closed    bool
	}{
		"moved":            {host: "localhost", answer: []net.IP{elsewhere}, closed: true},
		"one of several":   {host: "localhost", answer: []net.IP{elsewhere, here}},
		"failed A query":   {host: "localhost", answer: ipv6, ip4: &net.DNSError{IsTemporary: true}},
		"moved to IPv6":    {host: "localhost", answer: ipv6, ip4: &net.DNSError{IsNotFound: true}, closed: true},
		"IPv6 in hosts":    {host: "localhost", answer: ipv6, ip4: &net.AddrError{}, closed: true},
		"DNS outage":       {host: "localhost"},
		"stale DNS cache":  {host: "localhost", answer: []net.IP{elsewhere}, confirmed: true},
		"dialed by its IP": {host: "127.0.0.1", answer: []net.IP{elsewhere}},
	} {
		t.Run(name, func(t *testing.T) {
			d := &Dialer{
				Connect:   machine.OSNetwork{}.Dial,
				Logger:    slog.New(slog.DiscardHandler),
				Confirmed: func(string, net.IP) bool { return c.confirmed },
				Lookup: func(_ context.Context, network, _ string) ([]net.IP, error) {
					if network == "ip4" {
						return nil, c.ip4
					}
					if c.answer == nil {
						return nil, &net.DNSError{IsTimeout: true}
					}
					return c.answer, nil
				},
			}
			conn, err := d.Dial(t.Context(), "tcp4", net.JoinHostPort(c.host, port))
			if err != nil {
				t.Fatal(err)
			}
			d.closeStale(t.Context(), time.Now())
			if err := conn.Close(); errors.Is(err, net.ErrClosed) != c.closed {
				t.Errorf("closing it again: %v", err)
			}
			d.closeStale(t.Context(), time.Now())
			if len(d.conns) > 0 {
				t.Error("a closed connection is still tracked")
			}
		})
	}
}

// A broker with two addresses gossips from one and is dialed at the other.
func TestDialerRarelyLooksUpBrokerWithSeveralAddresses(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	_, port, _ := net.SplitHostPort(l.Addr().String())
	gossip, lookups := net.IPv6loopback, 0
	d := &Dialer{
		Connect:   machine.OSNetwork{}.Dial,
		Confirmed: func(_ string, ip net.IP) bool { return ip.Equal(gossip) },
		Lookup: func(context.Context, string, string) ([]net.IP, error) {
			lookups++
			return []net.IP{net.IPv4(127, 0, 0, 1), net.IPv6loopback}, nil
		},
	}
	conn, err := d.Dial(t.Context(), "tcp4", net.JoinHostPort("localhost", port))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	now := time.Now()
	for range 60 {
		now = now.Add(recheckInterval)
		d.closeStale(t.Context(), now)
	}
	if lookups != 4 {
		t.Errorf("%d lookups in a minute, want 4", lookups)
	}
	gossip, lookups = nil, 0
	d.closeStale(t.Context(), now)
	if lookups != 1 {
		t.Errorf("%d lookups after gossip lost the broker, want 1", lookups)
	}
}
