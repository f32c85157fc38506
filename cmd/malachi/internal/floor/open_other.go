//go:build !linux

package floor

import (
	"os"
	"syscall"
)

// open opens a file for synchronous writes. Direct I/O is not supported on this platform.
func open(name string, direct bool) (*os.File, error) {
	if direct {
		return nil, syscall.EINVAL
	}
	return os.OpenFile(name, os.O_WRONLY|os.O_SYNC, 0)
}
