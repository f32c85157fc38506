package terminal

import (
	"errors"

	"golang.org/x/sys/unix"
)

// awaitUnread returns nil when the read end of a pipe is closed. It uses kqueue, because on macOS a
// poll without events reports no hang-up.
func awaitUnread(pipe uintptr) (err error) {
	queue, err := unix.Kqueue()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, unix.Close(queue)) }()
	// With EV_CLEAR, a pipe that stays writable is reported only when its state changes.
	watch := []unix.Kevent_t{{Ident: uint64(pipe), Filter: unix.EVFILT_WRITE, Flags: unix.EV_ADD | unix.EV_CLEAR}}
	if _, err := unix.Kevent(queue, watch, nil, nil); errors.Is(err, unix.EPIPE) { // it is closed already
		return nil
	} else if err != nil {
		return err
	}
	events := make([]unix.Kevent_t, 1)
	for {
		n, err := unix.Kevent(queue, nil, events, nil)
		switch {
		case errors.Is(err, unix.EINTR):
		case err != nil:
			return err
		case n > 0 && events[0].Flags&unix.EV_EOF != 0:
			return nil
		}
	}
}
