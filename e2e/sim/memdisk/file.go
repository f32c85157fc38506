package memdisk

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path"
	"syscall"
	"time"

	raftfs "github.com/lni/vfs"

	"github.com/malachilog/malachi/storage/vfs"
)

// open is os.OpenFile.
func (m Mounts) open(name string, flag int) (raftfs.File, error) {
	method := vfs.FS.OpenWrite
	switch info, missing := m.Stat(name); {
	case flag&os.O_CREATE != 0 && (missing != nil || flag&os.O_EXCL != 0):
		method = vfs.FS.Create
	case flag == os.O_RDONLY && missing == nil && info.IsDir():
		return directory{m, name}, nil
	case flag == os.O_RDONLY:
		method = vfs.FS.Open
	}
	opened, err := query(m, method, name)
	if err != nil {
		return nil, err
	}
	f := &file{File: opened, name: path.Base(name)}
	if flag&os.O_TRUNC != 0 {
		err = f.Truncate(0)
	} else if flag&os.O_APPEND != 0 {
		f.position, err = f.Size()
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// file adds a position to a vfs.File. The calls that use it must not overlap.
type file struct {
	vfs.File
	name     string
	position int64
}

func (f *file) Read(p []byte) (int, error) {
	n, err := f.ReadAt(p, f.position)
	f.position += int64(n)
	if n > 0 && err == io.EOF {
		err = nil
	}
	return n, err
}

func (f *file) Write(p []byte) (int, error) {
	n, err := f.WriteAt(p, f.position)
	f.position += int64(n)
	return n, err
}

func (f *file) WriteAt(p []byte, off int64) (int, error) {
	n, err := f.File.WriteAt(p, off)
	return n, toSystemError(err)
}

func (f *file) Seek(off int64, whence int) (int64, error) {
	size, err := f.Size()
	f.position = off + [...]int64{io.SeekStart: 0, io.SeekCurrent: f.position, io.SeekEnd: size}[whence]
	return f.position, err
}

func (f *file) Stat() (fs.FileInfo, error) {
	size, err := f.Size()
	return fileInfo{vfs.DirEntry{Name: f.name, Size: size}}, err
}

// directory is open for Sync.
type directory struct {
	mounts Mounts
	name   string
}

func (d directory) Sync() error                      { return d.mounts.apply(vfs.FS.SyncDir, d.name) }
func (d directory) Stat() (fs.FileInfo, error)       { return d.mounts.Stat(d.name) }
func (directory) Close() error                       { return nil }
func (directory) Read([]byte) (int, error)           { return 0, syscall.EISDIR }
func (directory) ReadAt([]byte, int64) (int, error)  { return 0, syscall.EISDIR }
func (directory) Write([]byte) (int, error)          { return 0, syscall.EISDIR }
func (directory) WriteAt([]byte, int64) (int, error) { return 0, syscall.EISDIR }
func (directory) Seek(int64, int) (int64, error)     { return 0, syscall.EISDIR }

type fileInfo struct{ entry vfs.DirEntry }

func (i fileInfo) Name() string     { return i.entry.Name }
func (i fileInfo) Size() int64      { return i.entry.Size }
func (i fileInfo) IsDir() bool      { return i.entry.Dir }
func (fileInfo) ModTime() time.Time { return time.Time{} }
func (fileInfo) Sys() any           { return nil }

func (i fileInfo) Mode() fs.FileMode {
	if i.entry.Dir {
		return fs.ModeDir | 0o750
	}
	return 0o640
}
