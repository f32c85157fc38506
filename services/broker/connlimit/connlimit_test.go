package connlimit

import (
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testwait"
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
	idled := make(chan struct{}, 1)
	server := httptest.NewUnstartedServer(http.NotFoundHandler())
	listener := &Listener{Listener: server.Listener, Limit: 2, Log: slog.New(slog.DiscardHandler)}
	server.Listener = listener
	server.Config.ConnState = func(c net.Conn, state http.ConnState) {
		TrackHTTP(c, state)
		if state == http.StateIdle {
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
	if open := listener.Stats().Open; open != 2 {
		t.Errorf("%d connections are open, want 2", open)
	}
}

func TestIdleTLSConnectionsGiveWay(t *testing.T) {
	for _, useHTTP2 := range []bool{false, true} {
		server := httptest.NewUnstartedServer(http.NotFoundHandler())
		server.Listener = &Listener{Listener: server.Listener, Limit: 1, Log: slog.New(slog.DiscardHandler)}
		server.Config.ConnState = TrackHTTP
		server.EnableHTTP2 = useHTTP2
		server.StartTLS()
		defer server.Close()
		for range 3 {
			caller := &http.Client{Transport: server.Client().Transport.(*http.Transport).Clone()}
			defer caller.CloseIdleConnections()
			testwait.NoError(t, "a new client is served", func() error {
				_, err := caller.Head(server.URL)
				return err
			})
		}
	}
}

// fakeSocket is a connection from an IP address.
type fakeSocket struct {
	net.Conn
	ip string
}

func (s fakeSocket) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP(s.ip)} }

func TestTheHostThatLeaksLosesItsConnectionsFirst(t *testing.T) {
	inv.Covers(t, "INV-L4")
	synctest.Test(t, func(t *testing.T) {
		l := &Listener{Limit: 5, MinIdle: time.Second}
		connect := func(ip string, isIdle bool) *conn {
			c, _ := l.admit(fakeSocket{ip: ip})
			SetIdle(c, isIdle)
			return c
		}
		connect("192.0.2.1", true) // the oldest
		connect("192.0.2.2", false)
		leaked := []*conn{connect("192.0.2.2", true), connect("192.0.2.2", true), connect("192.0.2.2", true)}
		if admitted, evicted := l.admit(fakeSocket{ip: "192.0.2.3"}); admitted != nil || evicted != nil {
			t.Fatal("a connection that has just been used gave way")
		}
		if s := l.Stats(); s.LargestHost != "192.0.2.2" || s.LargestOpen != 4 {
			t.Errorf("the largest host is %s, with %d connections", s.LargestHost, s.LargestOpen)
		}
		<-time.After(l.MinIdle)
		for i, want := range leaked[:2] {
			if admitted, evicted := l.admit(fakeSocket{ip: "192.0.2.3"}); admitted == nil || evicted != want {
				t.Fatalf("leaked connection %d did not give way", i)
			}
			SetIdle(want, true) // its server has not noticed yet
			want.release()
		}
		if s := l.Stats(); s.Open != 5 || s.Evicted != 2 || s.Refused != 1 {
			t.Errorf("stats: %+v", s)
		}
	})
}
