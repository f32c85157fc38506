package vfs

import (
	"errors"
	"testing"

	"golang.org/x/sys/unix"
)

func TestSyncFallsBackOnlyIfUnsupported(t *testing.T) {
	for full, want := range map[error]error{nil: nil, unix.ENOTSUP: unix.ENOSPC, unix.EIO: unix.EIO} {
		err := syncWithFallback(func() error { return full }, func() error { return unix.ENOSPC })
		if !errors.Is(err, want) {
			t.Errorf("after %v: got %v, want %v", full, err, want)
		}
	}
}
