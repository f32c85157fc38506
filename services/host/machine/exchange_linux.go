package machine

import "golang.org/x/sys/unix"

// exchange atomically swaps two directories on one volume.
func exchange(a, b string) error {
	return unix.Renameat2(unix.AT_FDCWD, a, unix.AT_FDCWD, b, unix.RENAME_EXCHANGE)
}
