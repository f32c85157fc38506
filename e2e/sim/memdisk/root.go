package memdisk

import (
	"io"

	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage/vfs"
)

// OpenRoot implements machine.Disks. Unlike the operating system's, the result does not follow a
// directory that is renamed.
func (m Mounts) OpenRoot(dir string) (machine.Root, error) {
	return query(m, func(volume vfs.FS, rest string) (machine.Root, error) {
		if _, err := volume.List(rest); err != nil {
			return nil, err
		}
		return root{volume, rest + "/"}, nil
	}, dir)
}

// root is the part of a file system below a directory.
type root struct {
	fs     vfs.FS
	prefix string
}

func (r root) Create(name string) (vfs.File, error)    { return r.fs.Create(r.prefix + name) }
func (r root) Open(name string) (vfs.File, error)      { return r.fs.Open(r.prefix + name) }
func (r root) OpenWrite(name string) (vfs.File, error) { return r.fs.OpenWrite(r.prefix + name) }
func (r root) OpenDirect(name string) (vfs.File, bool, error) {
	return r.fs.OpenDirect(r.prefix + name)
}
func (r root) Rename(from, to string) error              { return r.fs.Rename(r.prefix+from, r.prefix+to) }
func (r root) Remove(name string) error                  { return r.fs.Remove(r.prefix + name) }
func (r root) MkdirAll(name string) error                { return r.fs.MkdirAll(r.prefix + name) }
func (r root) List(name string) ([]vfs.DirEntry, error)  { return r.fs.List(r.prefix + name) }
func (r root) Stat(name string) (vfs.DirEntry, error)    { return r.fs.Stat(r.prefix + name) }
func (r root) SyncDir(name string) error                 { return r.fs.SyncDir(r.prefix + name) }
func (r root) SyncFS(name string) error                  { return r.fs.SyncFS(r.prefix + name) }
func (r root) Lock(name string) (io.Closer, error)       { return r.fs.Lock(r.prefix + name) }
func (r root) Space(name string) (uint64, uint64, error) { return r.fs.Space(r.prefix + name) }
func (r root) Close() error                              { return nil }
