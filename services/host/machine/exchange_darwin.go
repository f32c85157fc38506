package machine

import "golang.org/x/sys/unix"

// exchange atomically swaps two directories on one volume.
func exchange(a, b string) error { return unix.RenamexNp(a, b, unix.RENAME_SWAP) }
