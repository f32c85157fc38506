package transport

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"testing"
)

func TestDialerClosesConnectionsOfMovedName(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	_, port, _ := net.SplitHostPort(l.Addr().String())
	here, elsewhere := net.IPv4(127, 0, 0, 1), net.IPv4(127, 0, 0, 2)
	for name, c := range map[string]struct {
		host      string
		answer    []net.IP
		confirmed bool
		closed    bool
	}{
		"moved":            {host: "localhost", answer: []net.IP{elsewhere}, closed: true},
		"one of several":   {host: "localhost", answer: []net.IP{elsewhere, here}},
		"DNS outage":       {host: "localhost"},
		"stale DNS cache":  {host: "localhost", answer: []net.IP{elsewhere}, confirmed: true},
		"dialed by its IP": {host: "127.0.0.1", answer: []net.IP{elsewhere}},
	} {
		t.Run(name, func(t *testing.T) {
			d := &Dialer{
				Logger:    slog.New(slog.DiscardHandler),
				Confirmed: func(string, net.IP) bool { return c.confirmed },
				Lookup: func(context.Context, string, string) ([]net.IP, error) {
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
			d.closeStale(t.Context())
			if err := conn.Close(); errors.Is(err, net.ErrClosed) != c.closed {
				t.Errorf("closing it again: %v", err)
			}
			if d.closeStale(t.Context()); len(d.conns) > 0 {
				t.Error("a closed connection is still tracked")
			}
		})
	}
}
