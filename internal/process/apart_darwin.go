package process

import "syscall"

// Apart has a child process run in a group of its own, out of reach of Ctrl-C. This system tells no
// child that its parent has ended.
func Apart(syscall.Signal) *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }
