package memdisk

import (
	"io/fs"
	"os"
	"path"
	"strings"
)

// walkable has the methods that fs.WalkDir needs.
type walkable struct{ Mounts }

func (w walkable) Open(name string) (fs.File, error) { return w.open(name, os.O_RDONLY) }

// WalkDir implements machine.Trees.
func (m Mounts) WalkDir(dir string, visit fs.WalkDirFunc) error {
	return fs.WalkDir(walkable{m}, dir, visit)
}

// CopyDir implements machine.Trees.
func (m Mounts) CopyDir(from, to string) error {
	return m.WalkDir(from, func(name string, e fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		target := path.Join(to, strings.TrimPrefix(name, from))
		if e.IsDir() {
			return m.MkdirAll(target, 0)
		}
		data, err := m.ReadFile(name)
		if err != nil {
			return err
		}
		return m.WriteFile(target, data)
	})
}

// Exchange implements machine.Trees with three renames, so a simulation must not cut the power
// before their directory is synced.
func (m Mounts) Exchange(a, b string) error {
	aside := a + ".exchange"
	for _, step := range [][2]string{{a, aside}, {b, a}, {aside, b}} {
		if err := m.Rename(step[0], step[1]); err != nil {
			return err
		}
	}
	return nil
}

// IsMountPoint implements machine.Trees.
func (m Mounts) IsMountPoint(dir string) (bool, error) { return m[path.Clean(dir)] != nil, nil }

// FreeBytes implements machine.Trees.
func (m Mounts) FreeBytes(dir string) (uint64, error) {
	usage, err := raftFS{m}.GetDiskUsage(dir)
	return usage.AvailBytes, err
}

// CopyOwner implements machine.Trees. It does nothing.
func (Mounts) CopyOwner(_, _ string) error { return nil }

// RestoreOwner implements machine.Trees. It does nothing.
func (Mounts) RestoreOwner(string) error { return nil }
