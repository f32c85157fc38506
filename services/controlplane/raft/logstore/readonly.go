package logstore

import (
	"errors"
	"io"
	"io/fs"
	"path"
	"time"

	logfs "github.com/cockroachdb/pebble/vfs"

	"github.com/malachilog/malachi/storage/vfs"
)

// readOnlyFS lets Pebble read from a vfs.FS. All other calls reach an empty file system in memory,
// so a check cannot change the store.
type readOnlyFS struct {
	logfs.FS
	files vfs.FS
}

func newReadOnlyFS(files vfs.FS) readOnlyFS { return readOnlyFS{logfs.NewMem(), files} }

func (r readOnlyFS) Open(name string, _ ...logfs.OpenOption) (logfs.File, error) {
	f, err := openReader(r.files, name)
	if err != nil {
		return nil, err
	}
	return f, nil
}

func (r readOnlyFS) OpenDir(string) (logfs.File, error) { return r.FS.OpenDir("") }

func (r readOnlyFS) Lock(name string) (io.Closer, error) { return r.FS.Lock(path.Base(name)) }

func (r readOnlyFS) List(dir string) (names []string, _ error) {
	entries, err := r.files.List(dir)
	for _, e := range entries {
		names = append(names, e.Name)
	}
	return names, err
}

func (r readOnlyFS) Stat(name string) (fs.FileInfo, error) {
	entry, err := r.files.Stat(name)
	return fileInfo{entry}, err
}

// reader is a logfs.File that cannot be written.
type reader struct {
	*io.SectionReader
	io.Closer
}

func openReader(files vfs.FS, name string) (*reader, error) {
	f, err := files.Open(name)
	if err != nil {
		return nil, err
	}
	size, err := f.Size()
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return &reader{io.NewSectionReader(f, 0, size), f}, nil
}

func (r *reader) Stat() (fs.FileInfo, error) { return fileInfo{vfs.DirEntry{Size: r.Size()}}, nil }
func (r *reader) Write([]byte) (int, error)  { return 0, errors.ErrUnsupported }
func (r *reader) Sync() error                { return errors.ErrUnsupported }

// fileInfo implements fs.FileInfo. Pebble uses only the size.
type fileInfo struct{ entry vfs.DirEntry }

func (i fileInfo) Name() string       { return i.entry.Name }
func (i fileInfo) Size() int64        { return i.entry.Size }
func (i fileInfo) IsDir() bool        { return i.entry.Dir }
func (i fileInfo) Mode() fs.FileMode  { return 0 }
func (i fileInfo) ModTime() time.Time { return time.Time{} }
func (i fileInfo) Sys() any           { return nil }
