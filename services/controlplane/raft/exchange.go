package raft

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"time"

	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

// Suffixes of the sibling directories that a recovery creates.
const (
	recoveringSuffix = ".recovering"
	backupSuffix     = ".before-recover"
)

// CopyDir copies an idle Raft directory to a sibling for recovery. It returns storage.ErrConflict
// or storage.ErrDiskFull, before writing anything, if the copy could not replace the original.
func CopyDir(disks machine.Disks, dir string) (copied string, err error) {
	if err := checkExchangeable(disks, dir); err != nil {
		return "", err
	}
	if err := checkFreeSpace(disks, dir); err != nil {
		return "", err
	}
	copied = dir + recoveringSuffix
	err = disks.RemoveAll(copied) // left by an interrupted recovery
	if err == nil {
		err = disks.CopyDir(dir, copied)
	}
	if err == nil {
		err = disks.Remove(filepath.Join(copied, lockFile))
	}
	if err != nil {
		return "", errors.Join(fmt.Errorf("copy %s: %w", dir, err), disks.RemoveAll(copied))
	}
	return copied, nil
}

// checkExchangeable rejects a directory that cannot be swapped atomically.
func checkExchangeable(disks machine.Disks, dir string) error {
	mounted, err := disks.IsMountPoint(dir)
	if err != nil {
		return err
	}
	if mounted {
		return fmt.Errorf("%s is a mount point and cannot be replaced atomically: "+
			"move its contents to a subdirectory and set raft_dir to that: %w", dir,
			storage.ErrConflict)
	}
	return nil
}

// scratchBytes is the extra space needed for stand-ins and exported snapshots.
const scratchBytes = 128 << 20

// checkFreeSpace checks free space up front, because dragonboat crashes on a full disk.
func checkFreeSpace(disks machine.Disks, dir string) error {
	need := int64(scratchBytes)
	err := disks.WalkDir(dir, func(_ string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		info, err := d.Info()
		if err == nil {
			need += 2 * info.Size()
		}
		return err
	})
	free, spaceErr := disks.FreeBytes(filepath.Dir(dir))
	if err = errors.Join(err, spaceErr); err != nil {
		return err
	}
	if free < uint64(need) {
		return fmt.Errorf("%w: a recovery needs %d MiB beside %s, and %d are free",
			storage.ErrDiskFull, need>>20, dir, free>>20)
	}
	return nil
}

// ExchangeDir atomically replaces a directory with the copy made by CopyDir, and keeps the original
// as a sibling.
func ExchangeDir(disks machine.Disks, dir, copied string) (backup string, err error) {
	if err := disks.CopyOwner(dir, copied); err != nil { // a recovery may run as root
		return "", fmt.Errorf("chown the recovered copy to the owner of %s: %w", dir, err)
	}
	err = disks.WalkDir(copied, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		return syncDir(disks, path) // also works for files
	})
	if err != nil {
		return "", fmt.Errorf("sync the recovered copy: %w", err)
	}
	if err := disks.Exchange(copied, dir); err != nil {
		return "", fmt.Errorf("replace %s with the recovered copy (the original is unchanged): %w", dir, err)
	}
	backup = fmt.Sprintf("%s%s-%s", dir, backupSuffix, time.Now().UTC().Format("20060102T150405"))
	if err := disks.Rename(copied, backup); err != nil {
		return "", fmt.Errorf("recovery succeeded, but the original directory could not be kept: %w", err)
	}
	return backup, syncDir(disks, filepath.Dir(dir))
}
