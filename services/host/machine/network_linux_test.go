package machine

import (
	"net"
	"testing"

	"golang.org/x/sys/unix"
)

func TestDialedConnectionLimitsItsRetransmissions(t *testing.T) {
	listener, err := OSNetwork{}.Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	conn, err := OSNetwork{}.Dial(t.Context(), "tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	raw, err := conn.(*net.TCPConn).SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	var limit int
	_ = raw.Control(
		func(fd uintptr) { limit, err = unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT) },
	)
	if limit != 10_000 {
		t.Errorf("the limit is %d ms: %v", limit, err)
	}
}

func TestAcceptedConnectionLimitsItsUnsentBytes(t *testing.T) {
	listener, err := OSNetwork{}.Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	client, err := OSNetwork{}.Dial(t.Context(), "tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	conn, err := LimitUnsent(listener, 128<<10).Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	raw, err := conn.(*net.TCPConn).SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	var limit int
	raw.Control(func(fd uintptr) { limit, err = unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT) })
	if limit != 128<<10 {
		t.Errorf("the limit is %d bytes: %v", limit, err)
	}
}
