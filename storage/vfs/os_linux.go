package vfs

import (
	"errors"
	"fmt"
	"sync"

	"golang.org/x/sys/unix"
)

// directFlags make each write durable when it returns.
const directFlags = unix.O_DIRECT | unix.O_DSYNC

// openBeneath opens a name that must resolve within dir, in one system call. It needs Linux 5.6.
func openBeneath(dir int, name string, flag int) (fd int, err error) {
	how := unix.OpenHow{
		Flags:   uint64(flag | unix.O_CLOEXEC | unix.O_LARGEFILE),
		Resolve: unix.RESOLVE_BENEATH | unix.RESOLVE_NO_SYMLINKS, // os.Root decides about links
	}
	if flag&unix.O_CREAT != 0 {
		how.Mode = filePerm
	}
	return unix.Openat2(dir, name, &how)
}

// dataSync makes the bytes and the size durable.
func dataSync(fd int) error {
	return retry(func() error { return unix.Fdatasync(fd) })
}

func syncFS(fd int) error {
	if err := retry(func() error { return unix.Syncfs(fd) }); err != nil {
		return err
	}
	var st unix.Statfs_t
	if syncfsReportsErrors() && unix.Fstatfs(fd, &st) == nil {
		switch uint32(st.Type) { // FUSE and others may ignore the call
		case unix.EXT4_SUPER_MAGIC, unix.XFS_SUPER_MAGIC, unix.BTRFS_SUPER_MAGIC, unix.TMPFS_MAGIC:
			return nil
		}
	}
	return errors.ErrUnsupported
}

// syncfsReportsErrors reports whether this kernel's syncfs returns write errors.
var syncfsReportsErrors = sync.OnceValue(func() bool {
	var u unix.Utsname
	return unix.Uname(&u) == nil && kernelReportsSyncfsErrors(unix.ByteSliceToString(u.Release[:]))
})

// kernelReportsSyncfsErrors is true from Linux 5.17 on. From 5.8, syncfs reported failed writes of
// data, but not a failed commit of the file system's journal.
func kernelReportsSyncfsErrors(release string) bool {
	var major, minor int
	if _, err := fmt.Sscanf(release, "%d.%d", &major, &minor); err != nil {
		return false
	}
	return major > 5 || (major == 5 && minor >= 17)
}

func allocate(fd int, off, n int64) error {
	err := retry(func() error { return unix.Fallocate(fd, unix.FALLOC_FL_KEEP_SIZE, off, n) })
	if errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.ENOSYS) {
		return nil // preallocation is optional
	}
	return err
}

func startWriteback(fd int, off, n int64) {
	_ = unix.SyncFileRange(fd, off, n, unix.SYNC_FILE_RANGE_WRITE) // a hint
}

func dropCached(fd int, off, n int64) {
	_ = unix.Fadvise(fd, off, n, unix.FADV_DONTNEED) // a hint
}

// blockUnit is the unit in which statfs counts.
func blockUnit(st *unix.Statfs_t) uint64 {
	if st.Frsize > 0 {
		return uint64(st.Frsize)
	}
	return uint64(st.Bsize)
}
