package process

import "syscall"

// Apart puts a child in its own process group, so that Ctrl-C does not reach it. macOS has no
// parent-death signal.
func Apart(syscall.Signal) *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }
