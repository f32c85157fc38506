package terminal

import (
	"errors"
	"io"
	"os"

	"golang.org/x/sys/unix"
)

// OnUnread calls f when the read end of the pipe w is closed, which an idle writer would not
// otherwise notice. It does nothing if w is not a pipe.
func OnUnread(w io.Writer, f func()) {
	file, ok := w.(*os.File)
	if !ok {
		return
	}
	if info, err := file.Stat(); err != nil || info.Mode()&os.ModeNamedPipe == 0 {
		return
	}
	go func() {
		ask := []unix.PollFd{{Fd: int32(file.Fd())}} // with no events, only errors wake the poll
		for {
			_, err := unix.Poll(ask, -1)
			switch {
			case errors.Is(err, unix.EINTR):
			case err != nil:
				return
			case ask[0].Revents&(unix.POLLERR|unix.POLLHUP) != 0:
				f()
				return
			}
		}
	}()
}
