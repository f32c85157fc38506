//go:build unix

package inlinehttp

import (
	"errors"
	"net"
	"syscall"
)

// findSocket returns nil if a dialer has wrapped the connection.
func findSocket(c net.Conn) syscall.RawConn {
	if tcp, ok := c.(*net.TCPConn); ok {
		socket, _ := tcp.SyscallConn() // nil after an error
		return socket
	}
	return nil
}

// isQuiet reports whether the peer has neither sent anything nor closed its end. A request on a
// closed connection would have an unknown outcome.
func isQuiet(socket syscall.RawConn) (quiet bool) {
	_ = socket.Read(func(fd uintptr) bool { // quiet stays false after an error
		_, _, err := syscall.Recvfrom(int(fd), make([]byte, 1), syscall.MSG_PEEK)
		quiet = errors.Is(err, syscall.EAGAIN)
		return true
	})
	return quiet
}
