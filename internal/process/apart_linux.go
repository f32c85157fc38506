package process

import "syscall"

// Apart has a child process run in a group of its own, out of reach of Ctrl-C, and get a signal
// when the thread that has started it ends.
func Apart(last syscall.Signal) *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: last}
}
