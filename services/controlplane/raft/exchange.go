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
	// BackupSuffix precedes the time in the name of the directory that a recovery has replaced.
	BackupSuffix = ".before-recover"
)

// PrepareSibling returns the unused path at which a recovery builds the replacement of an idle Raft
// directory. It returns storage.ErrConflict or storage.ErrDiskFull, before writing anything, if a
// directory there could not replace the original.
func PrepareSibling(disks machine.Disks, dir string) (sibling string, err error) {
	if err := checkExchangeable(disks, dir); err != nil {
		return "", err
	}
	if err := checkFreeSpace(disks, dir); err != nil {
		return "", err
	}
	sibling = dir + recoveringSuffix
	return sibling, disks.RemoveAll(sibling) // left by an interrupted recovery
}

// CopyDir copies a locked Raft directory to its sibling. It returns ErrNoMetadata or a *DamageError
// instead of copying a directory that could not be opened.
func CopyDir(disks machine.Disks, dir, sibling string, id Identity, understood storage.Level) error {
	if _, err := verifyMember(disks, dir, id, understood); err != nil {
		return err
	}
	err := disks.CopyDir(dir, sibling)
	if err == nil {
		err = disks.Remove(filepath.Join(sibling, lockFile))
	}
	if err != nil {
		return fmt.Errorf("copy %s: %w", dir, err)
	}
	return nil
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

// ExchangeDir atomically replaces a directory with the sibling that a recovery has built, and keeps
// the original beside it.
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
	backup = fmt.Sprintf("%s%s-%s", dir, BackupSuffix, time.Now().UTC().Format("20060102T150405"))
	if err := disks.Rename(copied, backup); err != nil {
		return "", fmt.Errorf("recovery succeeded, but the original directory could not be kept: %w", err)
	}
	return backup, syncDir(disks, filepath.Dir(dir))
}
