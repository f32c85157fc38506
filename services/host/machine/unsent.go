package machine

import (
	"net"

	"golang.org/x/sys/unix"
)

// LimitUnsent bounds the bytes that each accepted socket queues beyond those in flight, so it does
// not slow down a long link. By default the kernel takes megabytes for each slow reader, which
// count against a container's memory but against no budget. With 0 it returns l.
func LimitUnsent(l net.Listener, bytes int) net.Listener {
	if bytes == 0 {
		return l
	}
	return unsentLimiter{l, bytes}
}

type unsentLimiter struct {
	net.Listener
	bytes int
}

// Accept implements net.Listener. A connection also works without the limit.
func (l unsentLimiter) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if socket, ok := conn.(*net.TCPConn); ok {
		if raw, err := socket.SyscallConn(); err == nil {
			_ = raw.Control(func(fd uintptr) {
				_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, l.bytes)
			})
		}
	}
	return conn, err
}
