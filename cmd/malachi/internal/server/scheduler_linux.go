package server

import (
	"syscall"
	"time"
)

// setTimerSlack sets the timer slack of all threads. New threads inherit it. It returns
// syscall.ENOTSUP in a binary that uses cgo.
func setTimerSlack(d time.Duration) error {
	_, _, errno := syscall.AllThreadsSyscall(syscall.SYS_PRCTL, syscall.PR_SET_TIMERSLACK, uintptr(d), 0)
	if errno != 0 {
		return errno
	}
	return nil
}
