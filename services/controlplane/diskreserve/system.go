package diskreserve

import (
	"io"
	"os"
	"path/filepath"
	"sync"
	_ "unsafe" // for go:linkname

	logfs "github.com/cockroachdb/pebble/vfs"
	raftfs "github.com/lni/vfs"
)

// The Raft library takes no other file system than its own, and that of its log: it ends with "invalid fs". So both are replaced for the whole process, once, by
// ones that do the same and find room below the folders of open Rooms. The versions of both libraries are pinned, and the test of a full disk sees to it that they
// come this way.
var (
	rooms       sync.Map // path -> *Room
	installOnce sync.Once
)

//go:linkname libraryFS github.com/lni/dragonboat/v4/internal/vfs.DefaultFS
var libraryFS raftfs.FS

func install() {
	installOnce.Do(func() {
		libraryFS = raftFiles{raftfs.Default}
		logfs.Default = logFiles{logfs.Default}
	})
}

// roomOf is the room that holds a file, or nil.
func roomOf(name string) *Room {
	for dir := filepath.Dir(name); ; dir = filepath.Dir(dir) {
		if r, ok := rooms.Load(dir); ok {
			return r.(*Room)
		}
		if dir == filepath.Dir(dir) {
			return nil
		}
	}
}

// change carries out a call that needs space for a name.
func change(name string, call func() error) error {
	if r := roomOf(name); r != nil {
		return r.write(call)
	}
	return call()
}

// open carries out a call that opens a file for writing, and has its writes find room.
func open[F any](name string, call func() (F, error)) (F, error) {
	var f, none F
	err := change(name, func() (err error) {
		f, err = call()
		return err
	})
	if err != nil {
		return none, err
	}
	if r := roomOf(name); r != nil {
		if o, ok := any(f).(*os.File); ok {
			return any(&file{o, r}).(F), nil
		}
	}
	return f, nil
}

// file is open for writing. The log asks for its descriptor, with which it syncs.
type file struct {
	*os.File
	room *Room
}

// Write implements io.Writer.
func (f *file) Write(b []byte) (done int, err error) {
	err = f.room.write(func() error {
		n, err := f.File.Write(b[done:])
		done += n // what fitted is there
		return err
	})
	return done, err
}

// WriteAt implements io.WriterAt.
func (f *file) WriteAt(b []byte, off int64) (done int, err error) {
	err = f.room.write(func() error {
		n, err := f.File.WriteAt(b[done:], off+int64(done))
		done += n
		return err
	})
	return done, err
}

// WriteString implements io.StringWriter.
func (f *file) WriteString(s string) (int, error) { return f.Write([]byte(s)) }

// ReadFrom implements io.ReaderFrom: that of the file itself would go past Write.
func (f *file) ReadFrom(r io.Reader) (int64, error) { return io.Copy(struct{ io.Writer }{f}, r) }

// raftFiles is for snapshots and for what the library notes of itself.
type raftFiles struct{ raftfs.FS }

// Open implements raftfs.FS.
func (s raftFiles) Open(name string, opts ...raftfs.OpenOption) (f raftfs.File, err error) {
	err = change(name, func() (err error) {
		f, err = s.FS.Open(name, opts...)
		return err
	})
	return f, err
}

// OpenDir implements raftfs.FS.
func (s raftFiles) OpenDir(name string) (f raftfs.File, err error) {
	err = change(name, func() (err error) {
		f, err = s.FS.OpenDir(name)
		return err
	})
	return f, err
}

// List implements raftfs.FS.
func (s raftFiles) List(dir string) (names []string, err error) {
	err = change(dir, func() (err error) {
		names, err = s.FS.List(dir)
		return err
	})
	return names, err
}

// Create implements raftfs.FS.
func (s raftFiles) Create(name string) (raftfs.File, error) {
	return open(name, func() (raftfs.File, error) { return s.FS.Create(name) })
}

// OpenForAppend implements raftfs.FS.
func (s raftFiles) OpenForAppend(name string) (raftfs.File, error) {
	return open(name, func() (raftfs.File, error) { return s.FS.OpenForAppend(name) })
}

// ReuseForWrite implements raftfs.FS.
func (s raftFiles) ReuseForWrite(from, to string) (raftfs.File, error) {
	return open(to, func() (raftfs.File, error) { return s.FS.ReuseForWrite(from, to) })
}

// Link implements raftfs.FS.
func (s raftFiles) Link(from, to string) error {
	return change(to, func() error { return s.FS.Link(from, to) })
}

// Rename implements raftfs.FS.
func (s raftFiles) Rename(from, to string) error {
	return change(to, func() error { return s.FS.Rename(from, to) })
}

// MkdirAll implements raftfs.FS.
func (s raftFiles) MkdirAll(dir string, perm os.FileMode) error {
	return change(dir, func() error { return s.FS.MkdirAll(dir, perm) })
}

// logFiles is for the log.
type logFiles struct{ logfs.FS }

// Open implements logfs.FS.
func (s logFiles) Open(name string, opts ...logfs.OpenOption) (f logfs.File, err error) {
	err = change(name, func() (err error) {
		f, err = s.FS.Open(name, opts...)
		return err
	})
	return f, err
}

// OpenDir implements logfs.FS.
func (s logFiles) OpenDir(name string) (f logfs.File, err error) {
	err = change(name, func() (err error) {
		f, err = s.FS.OpenDir(name)
		return err
	})
	return f, err
}

// List implements logfs.FS.
func (s logFiles) List(dir string) (names []string, err error) {
	err = change(dir, func() (err error) {
		names, err = s.FS.List(dir)
		return err
	})
	return names, err
}

// Create implements logfs.FS.
func (s logFiles) Create(name string) (logfs.File, error) {
	return open(name, func() (logfs.File, error) { return s.FS.Create(name) })
}

// ReuseForWrite implements logfs.FS.
func (s logFiles) ReuseForWrite(from, to string) (logfs.File, error) {
	return open(to, func() (logfs.File, error) { return s.FS.ReuseForWrite(from, to) })
}

// Link implements logfs.FS.
func (s logFiles) Link(from, to string) error {
	return change(to, func() error { return s.FS.Link(from, to) })
}

// Rename implements logfs.FS.
func (s logFiles) Rename(from, to string) error {
	return change(to, func() error { return s.FS.Rename(from, to) })
}

// MkdirAll implements logfs.FS.
func (s logFiles) MkdirAll(dir string, perm os.FileMode) error {
	return change(dir, func() error { return s.FS.MkdirAll(dir, perm) })
}
