package datadir

import (
	"errors"
	"fmt"

	"github.com/malachilog/malachi/storage/vfs"
)

// Spare is an empty file that reserves space for release when the disk is full. After a crash it
// may be complete, partial or missing. It is not safe for concurrent use.
type Spare struct {
	FS    vfs.FS
	Name  string
	Bytes int64
}

// Remaining returns the number of bytes still reserved.
func (s Spare) Remaining() (int64, error) {
	e, err := s.FS.Stat(s.Name)
	if vfs.IsNotExist(err) {
		return 0, nil
	}
	if err != nil {
		return 0, fmt.Errorf("stat the spare file: %w", err)
	}
	return min(e.Size, s.Bytes), nil
}

// Fill grows the file to its full size if four times that much is free. It reports whether the file
// has its full size.
func (s Spare) Fill() (bool, error) {
	left, err := s.Remaining()
	if err != nil || left == s.Bytes {
		return err == nil, err
	}
	free, _, err := s.FS.Space(".")
	if err != nil {
		return false, fmt.Errorf("free space: %w", err)
	}
	if free < 4*uint64(s.Bytes) {
		return false, nil
	}
	f, err := s.FS.OpenWrite(s.Name)
	if vfs.IsNotExist(err) {
		f, err = s.FS.Create(s.Name)
	}
	if err != nil {
		return false, fmt.Errorf("create the spare file: %w", err)
	}
	// Set the size last, so that it never exceeds the allocated space that Shrink can release.
	if err := errors.Join(f.Allocate(0, s.Bytes), f.Truncate(s.Bytes), f.Close()); err != nil {
		return false, fmt.Errorf("create the spare file: %w", err)
	}
	return true, nil
}

// Shrink releases all but left bytes.
func (s Spare) Shrink(left int64) error {
	f, err := s.FS.OpenWrite(s.Name)
	if vfs.IsNotExist(err) {
		return nil
	}
	if err == nil {
		// Synced, as some file systems hand out freed space only then.
		err = errors.Join(f.Truncate(left), f.Sync(), f.Close())
	}
	if err != nil {
		return fmt.Errorf("release the spare file: %w", err)
	}
	return nil
}
