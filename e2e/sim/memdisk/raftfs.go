package memdisk

import (
	"errors"
	"os"
	"path"

	raftfs "github.com/lni/vfs"

	"github.com/malachilog/malachi/storage/vfs"
)

// RaftFS implements machine.Disks.
func (m Mounts) RaftFS() raftfs.FS { return raftFS{m} }

// raftFS adds the methods that only the Raft library needs.
type raftFS struct{ Mounts }

func (r raftFS) Create(name string) (raftfs.File, error) {
	return r.open(name, os.O_RDWR|os.O_CREATE|os.O_TRUNC)
}

func (r raftFS) Open(name string, _ ...raftfs.OpenOption) (raftfs.File, error) {
	return r.open(name, os.O_RDONLY)
}

func (r raftFS) OpenDir(name string) (raftfs.File, error) { return r.open(name, os.O_RDONLY) }

func (r raftFS) OpenForAppend(name string) (raftfs.File, error) {
	return r.open(name, os.O_RDWR|os.O_APPEND)
}

func (r raftFS) ReuseForWrite(from, to string) (raftfs.File, error) {
	if err := r.Rename(from, to); err != nil {
		return nil, err
	}
	return r.open(to, os.O_RDWR)
}

func (r raftFS) List(dir string) (names []string, err error) {
	entries, err := r.ReadDir(dir)
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names, err
}

func (r raftFS) GetDiskUsage(name string) (raftfs.DiskUsage, error) {
	return query(r.Mounts, func(volume vfs.FS, rest string) (raftfs.DiskUsage, error) {
		free, total, err := volume.Space(rest)
		return raftfs.DiskUsage{AvailBytes: free, TotalBytes: total, UsedBytes: total - free}, err
	}, name)
}

func (raftFS) Link(_, _ string) error          { return errors.ErrUnsupported }
func (raftFS) PathBase(name string) string     { return path.Base(name) }
func (raftFS) PathDir(name string) string      { return path.Dir(name) }
func (raftFS) PathJoin(parts ...string) string { return path.Join(parts...) }
