package process

import "syscall"

// Apart puts a child in its own process group, so that Ctrl-C does not reach it, and signals it
// when the parent thread exits.
func Apart(last syscall.Signal) *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: last}
}
