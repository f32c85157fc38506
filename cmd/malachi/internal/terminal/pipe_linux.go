package terminal

import (
	"errors"

	"golang.org/x/sys/unix"
)

// awaitUnread returns nil when the read end of a pipe is closed.
func awaitUnread(pipe uintptr) error {
	ask := []unix.PollFd{{Fd: int32(pipe)}} // with no events, only errors wake the poll
	for {
		_, err := unix.Poll(ask, -1)
		switch {
		case errors.Is(err, unix.EINTR):
		case err != nil:
			return err
		case ask[0].Revents&unix.POLLNVAL != 0:
			return unix.EBADF
		case ask[0].Revents&(unix.POLLERR|unix.POLLHUP) != 0:
			return nil
		}
	}
}
