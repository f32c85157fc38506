package machine

import (
	"syscall"

	"golang.org/x/sys/unix"
)

// limitRetransmission applies retransmissionLimit. A connection also works without it.
func limitRetransmission(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(
			int(fd),
			unix.IPPROTO_TCP,
			unix.TCP_USER_TIMEOUT,
			int(retransmissionLimit.Milliseconds()),
		)
	})
}
