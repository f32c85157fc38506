// Package memdisk implements machine.Disks on file systems such as memfs, so that one simulated
// power loss covers all files of a broker, including those of the Raft library.
//
// It has no state of its own, no owners and no permissions.
package memdisk

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"strings"
	"syscall"

	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage/vfs"
)

// Mounts holds file systems by their mount point, which is a top-level directory such as "/data".
// Nothing else exists.
type Mounts map[string]vfs.FS

var _ machine.Disks = Mounts{}

// resolve returns the file system that holds a path, and the name there.
func (m Mounts) resolve(name string) (vfs.FS, string, error) {
	for point, volume := range m {
		if rest, ok := strings.CutPrefix(path.Clean(name)+"/", point+"/"); ok {
			return volume, path.Clean(rest), nil
		}
	}
	return nil, "", &fs.PathError{Op: "resolve", Path: name, Err: fs.ErrNotExist}
}

// apply calls a method of the file system that holds a path.
func (m Mounts) apply(method func(vfs.FS, string) error, name string) error {
	volume, rest, err := m.resolve(name)
	if err != nil {
		return err
	}
	return toSystemError(method(volume, rest))
}

// query is apply for a method with a result.
func query[T any](m Mounts, method func(vfs.FS, string) (T, error), name string) (result T, err error) {
	err = m.apply(func(volume vfs.FS, rest string) (err error) {
		result, err = method(volume, rest)
		return err
	}, name)
	return result, err
}

// toSystemError reports a full disk as the operating system does.
func toSystemError(err error) error {
	if errors.Is(err, vfs.ErrNoSpace) {
		return fmt.Errorf("%w: %w", err, syscall.ENOSPC)
	}
	return err
}

// OpenFile implements machine.Files.
func (m Mounts) OpenFile(name string, flag int, _ fs.FileMode) (machine.File, error) {
	return m.open(name, flag)
}

// ReadFile implements machine.Files.
func (m Mounts) ReadFile(name string) ([]byte, error) {
	f, err := query(m, vfs.FS.Open, name)
	if err != nil {
		return nil, err
	}
	size, sizeErr := f.Size()
	data := make([]byte, size)
	n, err := f.ReadAt(data, 0)
	if err == io.EOF { // it has shrunk
		err = nil
	}
	return data[:n], errors.Join(sizeErr, err, f.Close())
}

// WriteFile creates or replaces a file, without syncing it.
func (m Mounts) WriteFile(name string, data []byte) error {
	f, err := m.open(name, os.O_WRONLY|os.O_CREATE|os.O_TRUNC)
	if err != nil {
		return err
	}
	_, err = f.Write(data)
	return errors.Join(err, f.Close())
}

// ReadDir implements machine.Files.
func (m Mounts) ReadDir(name string) (out []fs.DirEntry, err error) {
	entries, err := query(m, vfs.FS.List, name)
	for _, e := range entries {
		out = append(out, fs.FileInfoToDirEntry(fileInfo{e}))
	}
	return out, err
}

// Stat implements machine.Files.
func (m Mounts) Stat(name string) (fs.FileInfo, error) {
	e, err := query(m, vfs.FS.Stat, name)
	if err != nil {
		return nil, err
	}
	return fileInfo{e}, nil
}

// MkdirAll implements machine.Files.
func (m Mounts) MkdirAll(name string, _ fs.FileMode) error { return m.apply(vfs.FS.MkdirAll, name) }

// Remove implements machine.Files.
func (m Mounts) Remove(name string) error { return m.apply(vfs.FS.Remove, name) }

// RemoveAll implements machine.Files.
func (m Mounts) RemoveAll(name string) error {
	entries, _ := m.ReadDir(name) // a file has none, and Remove reports any other problem
	for _, e := range entries {
		if err := m.RemoveAll(path.Join(name, e.Name())); err != nil {
			return err
		}
	}
	if err := m.Remove(name); !vfs.IsNotExist(err) {
		return err
	}
	return nil
}

// Rename implements machine.Files.
func (m Mounts) Rename(from, to string) error {
	target, newName, err := m.resolve(to)
	if err != nil {
		return err
	}
	return m.apply(func(volume vfs.FS, oldName string) error {
		if volume != target {
			return &os.LinkError{Op: "rename", Old: from, New: to, Err: syscall.EXDEV}
		}
		return volume.Rename(oldName, newName)
	}, from)
}

// Lock implements machine.Disks.
func (m Mounts) Lock(name string) (io.Closer, error) { return query(m, vfs.FS.Lock, name) }
