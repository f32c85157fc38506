package connlimit

import (
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
)

// Connections above the limit are closed immediately, until another client disconnects.
func TestConnectionsAreBounded(t *testing.T) {
	inv.Covers(t, "INV-R15")
	raw, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	l := &Listener{Listener: raw, Limit: 2, Log: slog.New(slog.DiscardHandler)}
	defer func() { _ = l.Close() }()
	taken := make(chan net.Conn)
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				close(taken)
				return
			}
			taken <- c
		}
	}()
	dial := func() net.Conn {
		t.Helper()
		c, err := net.Dial("tcp", raw.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = c.Close() })
		return c
	}
	dial()
	first := <-taken
	dial()
	second := <-taken
	if n, err := dial().Read(make([]byte, 1)); n != 0 || err == nil {
		t.Errorf("one too many: %d, %v", n, err)
	}
	for range 2 { // a double close frees only one slot
		_ = first.Close()
	}
	c := dial()
	third := <-taken
	if _, err := third.Write([]byte("x")); err != nil {
		t.Fatal(err)
	}
	if _, err := io.ReadFull(c, make([]byte, 1)); err != nil {
		t.Error(err)
	}
	if n, err := dial().Read(make([]byte, 1)); n != 0 || err == nil {
		t.Errorf("one too many again: %d, %v", n, err)
	}
	_, _ = second.Close(), third.Close()
}

func TestIdleConnectionsMakeRoomForProbes(t *testing.T) {
	var idle IdleConns
	idled := make(chan struct{}, 1)
	server := httptest.NewUnstartedServer(http.NotFoundHandler())
	listener := &Listener{Listener: server.Listener, Limit: 2, Idle: &idle, Log: slog.New(slog.DiscardHandler)}
	server.Listener = listener
	server.Config.ConnState = func(c net.Conn, state http.ConnState) {
		if idle.Track(c, state); state == http.StateIdle {
			idled <- struct{}{}
		}
	}
	server.Start()
	defer server.Close()
	for i := range 5 {
		caller := &http.Client{Transport: &http.Transport{}}
		defer caller.CloseIdleConnections()
		if _, err := caller.Head(server.URL); err != nil {
			t.Fatalf("caller %d: %v", i, err)
		}
		<-idled
	}
	if open := listener.open.Load(); open != 2 {
		t.Errorf("%d connections are open, want 2", open)
	}
}
