package server

import "syscall"

// disableCoreDumps keeps the process's memory out of core dumps.
func disableCoreDumps() error { return syscall.Setrlimit(syscall.RLIMIT_CORE, &syscall.Rlimit{}) }
