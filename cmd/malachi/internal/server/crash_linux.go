package server

import (
	"errors"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

// disableCoreDumps keeps the process's memory out of core dumps.
//
// Linux ignores a limit of 0 if core_pattern is a pipe, as it is with systemd-coredump and apport,
// so the filter excludes all mappings too. PR_SET_DUMPABLE would also lock out the owner's
// debuggers and tools that read /proc.
func disableCoreDumps() error {
	err := os.WriteFile("/proc/self/coredump_filter", []byte("0"), 0)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) || errors.Is(err, unix.EROFS) {
		err = unix.Prctl(unix.PR_SET_DUMPABLE, 0, 0, 0, 0) // a sandbox without a writable /proc
	}
	return errors.Join(err, unix.Setrlimit(unix.RLIMIT_CORE, &unix.Rlimit{}))
}
