package raft

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/storage"
)

// Suffixes of the sibling directories that a recovery creates.
const (
	recoveringSuffix = ".recovering"
	backupSuffix     = ".before-recover"
)

// CopyDir copies an idle Raft directory to a sibling for recovery. It returns storage.ErrConflict
// or storage.ErrDiskFull, before writing anything, if the copy could not replace the original.
func CopyDir(dir string) (copied string, err error) {
	if err := checkExchangeable(dir); err != nil {
		return "", err
	}
	if err := checkFreeSpace(dir); err != nil {
		return "", err
	}
	copied = dir + recoveringSuffix
	err = os.RemoveAll(copied) // left by an interrupted recovery
	if err == nil {
		err = os.CopyFS(copied, os.DirFS(dir))
	}
	if err == nil {
		err = os.Remove(filepath.Join(copied, lockFile))
	}
	if err != nil {
		return "", errors.Join(fmt.Errorf("copy %s: %w", dir, err), os.RemoveAll(copied))
	}
	return copied, nil
}

// checkExchangeable rejects a directory that cannot be swapped atomically.
func checkExchangeable(dir string) error {
	var own, parent unix.Stat_t
	if err := errors.Join(unix.Stat(dir, &own), unix.Stat(filepath.Dir(dir), &parent)); err != nil {
		return err
	}
	if own.Dev != parent.Dev {
		return fmt.Errorf("%s is a mount point and cannot be replaced atomically: "+
			"move its contents to a subdirectory and set raft_dir to that: %w", dir,
			storage.ErrConflict)
	}
	return nil
}

// scratchBytes is the extra space needed for stand-ins and exported snapshots.
const scratchBytes = 128 << 20

// checkFreeSpace checks free space up front, because dragonboat crashes on a full disk.
func checkFreeSpace(dir string) error {
	need := int64(scratchBytes)
	err := filepath.WalkDir(dir, func(_ string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		info, err := d.Info()
		if err == nil {
			need += 2 * info.Size()
		}
		return err
	})
	var st unix.Statfs_t
	if err = errors.Join(err, unix.Statfs(filepath.Dir(dir), &st)); err != nil {
		return err
	}
	if free := st.Bavail * uint64(st.Bsize); free < uint64(need) {
		return fmt.Errorf("%w: a recovery needs %d MiB beside %s, and %d are free",
			storage.ErrDiskFull, need>>20, dir, free>>20)
	}
	return nil
}

// chownAll gives the copy the original's owner, since recovery may run as root.
func chownAll(dir, copied string) error {
	var st unix.Stat_t
	if err := unix.Stat(dir, &st); err != nil {
		return err
	}
	if err := os.Chmod(copied, fs.FileMode(st.Mode).Perm()); err != nil {
		return err
	}
	return filepath.WalkDir(copied, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		return os.Lchown(path, int(st.Uid), int(st.Gid))
	})
}

// ExchangeDir atomically replaces a directory with the copy made by CopyDir, and keeps the original
// as a sibling.
func ExchangeDir(dir, copied string) (backup string, err error) {
	if err := chownAll(dir, copied); err != nil {
		return "", fmt.Errorf("chown the recovered copy to the owner of %s: %w", dir, err)
	}
	err = filepath.WalkDir(copied, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		return syncDir(path) // also works for files
	})
	if err != nil {
		return "", fmt.Errorf("sync the recovered copy: %w", err)
	}
	if err := exchange(copied, dir); err != nil {
		return "", fmt.Errorf("replace %s with the recovered copy (the original is unchanged): %w", dir, err)
	}
	backup = fmt.Sprintf("%s%s-%s", dir, backupSuffix, time.Now().UTC().Format("20060102T150405"))
	if err := os.Rename(copied, backup); err != nil {
		return "", fmt.Errorf("recovery succeeded, but the original directory could not be kept: %w", err)
	}
	return backup, syncDir(filepath.Dir(dir))
}
