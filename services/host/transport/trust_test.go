package transport

import (
	"io"
	"net"
	"slices"
	"sync"
	"testing"
)

func TestRemovedCAEndsOpenConnections(t *testing.T) {
	for _, side := range []string{"server", "client"} {
		t.Run(side, func(t *testing.T) {
			old, next := newAuthority(t), newAuthority(t)
			own, other := issue(t, next, want{name: "own"}), issue(t, old, want{name: "other"})
			put(t, own.CA, slices.Concat(old.pem(), next.pem()))
			put(t, other.CA, slices.Concat(old.pem(), next.pem()))
			changing := mustOpen(t, own, Deps{})
			server, client := changing, mustOpen(t, other, Deps{})
			if side == "client" {
				server, client = client, server
			}
			c := dialEcho(t, server, client)
			echoWith := func(cas ...[]byte) error {
				put(t, own.CA, slices.Concat(cas...))
				if changed, err := changing.Reload(); !changed {
					t.Fatal("not reloaded:", err)
				}
				_, err := c.Write([]byte{1})
				if err == nil {
					_, err = c.Read(make([]byte, 1))
				}
				return err
			}
			if err := echoWith(next.pem(), old.pem()); err != nil {
				t.Fatal("a reload that keeps the CA ended the connection:", err)
			}
			if echoWith(next.pem()) == nil {
				t.Error("the connection outlived its CA")
			}
		})
	}
}

func dialEcho(t *testing.T, server, client *Source) net.Conn {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var serving sync.WaitGroup
	t.Cleanup(serving.Wait)
	defer l.Close()
	serving.Go(func() {
		if c, err := server.ListenForPeers(l).Accept(); err == nil {
			_, _ = io.Copy(c, c)
			_ = c.Close()
		}
	})
	c, err := client.Dial(t.Context(), "tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}
