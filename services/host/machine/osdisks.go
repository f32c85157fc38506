package machine

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	raftfs "github.com/lni/vfs"
	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/storage/vfs"
)

// OSDisks are the Disks of the operating system.
type OSDisks struct{}

// OpenRoot implements Disks.
func (OSDisks) OpenRoot(dir string) (Root, error) {
	root, err := vfs.NewOS(dir)
	if err != nil {
		return nil, err
	}
	return root, nil
}

// Lock implements Disks.
func (OSDisks) Lock(name string) (io.Closer, error) {
	f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE, 0o644)
	if err != nil {
		return nil, err
	}
	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		_ = f.Close() // nothing was written
		if errors.Is(err, unix.EWOULDBLOCK) {
			return nil, vfs.ErrLocked
		}
		return nil, err
	}
	return f, nil
}

// RaftFS implements Disks. Only with its default does the log store see file descriptors, which it
// needs to preallocate and to use fdatasync.
func (OSDisks) RaftFS() raftfs.FS { return nil }

// OpenFile implements Files.
func (OSDisks) OpenFile(name string, flag int, perm fs.FileMode) (File, error) {
	f, err := os.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return f, nil
}

// ReadFile implements Files.
func (OSDisks) ReadFile(name string) ([]byte, error) { return os.ReadFile(name) }

// ReadDir implements Files.
func (OSDisks) ReadDir(name string) ([]fs.DirEntry, error) { return os.ReadDir(name) }

// Stat implements Files.
func (OSDisks) Stat(name string) (fs.FileInfo, error) { return os.Stat(name) }

// MkdirAll implements Files.
func (OSDisks) MkdirAll(name string, perm fs.FileMode) error { return os.MkdirAll(name, perm) }

// Rename implements Files.
func (OSDisks) Rename(from, to string) error { return os.Rename(from, to) }

// Remove implements Files.
func (OSDisks) Remove(name string) error { return os.Remove(name) }

// RemoveAll implements Files.
func (OSDisks) RemoveAll(name string) error { return os.RemoveAll(name) }

// WalkDir implements Trees.
func (OSDisks) WalkDir(dir string, visit fs.WalkDirFunc) error { return filepath.WalkDir(dir, visit) }

// CopyDir implements Trees.
func (OSDisks) CopyDir(from, to string) error { return os.CopyFS(to, os.DirFS(from)) }

// Exchange implements Trees.
func (OSDisks) Exchange(a, b string) error { return exchange(a, b) }

// IsMountPoint implements Trees.
func (OSDisks) IsMountPoint(dir string) (bool, error) {
	var own, parent unix.Stat_t
	if err := errors.Join(unix.Stat(dir, &own), unix.Stat(filepath.Dir(dir), &parent)); err != nil {
		return false, err
	}
	return own.Dev != parent.Dev, nil
}

// FreeBytes implements Trees.
func (OSDisks) FreeBytes(dir string) (uint64, error) {
	var st unix.Statfs_t
	err := unix.Statfs(dir, &st)
	return st.Bavail * uint64(st.Bsize), err
}

// CopyOwner implements Trees.
func (OSDisks) CopyOwner(from, to string) error {
	var st unix.Stat_t
	if err := unix.Stat(from, &st); err != nil {
		return err
	}
	if err := os.Chmod(to, fs.FileMode(st.Mode).Perm()); err != nil {
		return err
	}
	return chownAll(to, &st)
}

// RestoreOwner implements Trees.
func (OSDisks) RestoreOwner(dir string) error {
	var st unix.Stat_t
	if err := unix.Stat(dir, &st); err != nil {
		return &fs.PathError{Op: "stat", Path: dir, Err: err}
	}
	if os.Geteuid() != 0 || st.Uid == 0 {
		return nil
	}
	// The trailing separator follows a directory that is a symbolic link.
	return chownAll(dir+string(filepath.Separator), &st)
}

func chownAll(dir string, owner *unix.Stat_t) error {
	return filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		return os.Lchown(path, int(owner.Uid), int(owner.Gid))
	})
}
