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

// Dragonboat rejects custom file systems with "invalid fs", so its default file system and that of
// its log store are replaced process-wide. Both library versions are pinned, and the full-disk test
// verifies the hook.
var (
	reserves    sync.Map // path -> *Reserve
	installOnce sync.Once
)

//go:linkname libraryFS github.com/lni/dragonboat/v4/internal/vfs.DefaultFS
var libraryFS raftfs.FS

func install() {
	installOnce.Do(func() {
		libraryFS = raftFiles{FS: raftfs.Default}
		logfs.Default = logFiles{logfs.Default}
	})
}

// reserveFor returns the Reserve that covers a file, or nil.
func reserveFor(name string) *Reserve {
	for dir := filepath.Dir(name); ; dir = filepath.Dir(dir) {
		if r, ok := reserves.Load(dir); ok {
			return r.(*Reserve)
		}
		if dir == filepath.Dir(dir) {
			return nil
		}
	}
}

// withReserve runs a directory operation, using the reserve if needed. r may be nil.
func withReserve(r *Reserve, call func() error) error {
	if r != nil {
		return r.retryWrite(call)
	}
	return call()
}

// open opens a file whose writes use the reserve.
func open[F logfs.File](r *Reserve, name string, call func() (F, error)) (F, error) {
	var f, none F
	err := withReserve(r, func() (err error) {
		f, err = call()
		return err
	})
	if err != nil {
		return none, err
	}
	if r != nil {
		switch o := any(f).(type) {
		case *os.File:
			return watchWAL(r, name, any(&file{o, r}).(F)), nil
		case raftfs.File:
			return watchWAL(r, name, any(customFile{o, r}).(F)), nil
		}
	}
	return f, nil
}

// SetDiscarding decides whether a file that the log store wants to reuse is replaced by an empty
// one. The store allows that. It removes the old content, but makes syncs of that file slower.
func (r *Reserve) SetDiscarding(on bool) { r.discards.Store(on) }

// recycler is the part of both file systems that reuse needs.
type recycler[F any] interface {
	Create(name string) (F, error)
	Remove(name string) error
	ReuseForWrite(from, to string) (F, error)
}

// reuse is ReuseForWrite with the reserve, which may be nil.
func reuse[F logfs.File](r *Reserve, files recycler[F], from, to string) (none F, _ error) {
	if r == nil || !r.discards.Load() {
		return open(r, to, func() (F, error) { return files.ReuseForWrite(from, to) })
	}
	// The file is obsolete, so a crash between the two steps loses nothing.
	if err := withReserve(r, func() error { return files.Remove(from) }); err != nil {
		return none, err
	}
	return open(r, to, func() (F, error) { return files.Create(to) })
}

// file is a writable file. It exposes its descriptor, which the log store uses to sync.
type file struct {
	*os.File
	room *Reserve
}

// Write implements io.Writer.
func (f *file) Write(b []byte) (int, error) { return f.room.write(f.File, b) }

func (r *Reserve) write(w io.Writer, b []byte) (done int, err error) {
	err = r.retryWrite(func() error {
		n, err := w.Write(b[done:])
		done += n // resume after a partial write
		return err
	})
	return done, err
}

// WriteAt implements io.WriterAt.
func (f *file) WriteAt(b []byte, off int64) (int, error) { return f.room.writeAt(f.File, b, off) }

func (r *Reserve) writeAt(w io.WriterAt, b []byte, off int64) (done int, err error) {
	err = r.retryWrite(func() error {
		n, err := w.WriteAt(b[done:], off+int64(done))
		done += n
		return err
	})
	return done, err
}

// WriteString implements io.StringWriter.
func (f *file) WriteString(s string) (int, error) { return f.Write([]byte(s)) }

// ReadFrom implements io.ReaderFrom. The embedded method would bypass Write.
func (f *file) ReadFrom(r io.Reader) (int64, error) { return io.Copy(struct{ io.Writer }{f}, r) }

// raftFiles is the file system for snapshots and dragonboat's own files. Dragonboat compares file
// systems with ==, so all fields must be comparable.
type raftFiles struct {
	raftfs.FS
	only *Reserve // nil: the path decides
}

func (s raftFiles) reserveFor(name string) *Reserve {
	if s.only != nil {
		return s.only
	}
	return reserveFor(name)
}

// Open implements raftfs.FS.
func (s raftFiles) Open(name string, opts ...raftfs.OpenOption) (f raftfs.File, err error) {
	name = locateSnapshot(s.FS, name)
	err = withReserve(s.reserveFor(name), func() (err error) {
		f, err = s.FS.Open(name, opts...)
		return err
	})
	return f, err
}

// OpenDir implements raftfs.FS.
func (s raftFiles) OpenDir(name string) (f raftfs.File, err error) {
	err = withReserve(s.reserveFor(name), func() (err error) {
		f, err = s.FS.OpenDir(name)
		return err
	})
	return f, err
}

// List implements raftfs.FS.
func (s raftFiles) List(dir string) (names []string, err error) {
	err = withReserve(s.reserveFor(dir), func() (err error) {
		names, err = s.FS.List(dir)
		return err
	})
	return names, err
}

// Create implements raftfs.FS.
func (s raftFiles) Create(name string) (raftfs.File, error) {
	return open(s.reserveFor(name), name, func() (raftfs.File, error) { return s.FS.Create(name) })
}

// OpenForAppend implements raftfs.FS.
func (s raftFiles) OpenForAppend(name string) (raftfs.File, error) {
	return open(s.reserveFor(name), name, func() (raftfs.File, error) { return s.FS.OpenForAppend(name) })
}

// ReuseForWrite implements raftfs.FS.
func (s raftFiles) ReuseForWrite(from, to string) (raftfs.File, error) {
	return reuse[raftfs.File](s.reserveFor(to), s.FS, from, to)
}

// Link implements raftfs.FS.
func (s raftFiles) Link(from, to string) error {
	return withReserve(s.reserveFor(to), func() error { return s.FS.Link(from, to) })
}

// Rename implements raftfs.FS.
func (s raftFiles) Rename(from, to string) error {
	return rename[raftfs.File](s.reserveFor(to), s.FS, from, to)
}

// MkdirAll implements raftfs.FS.
func (s raftFiles) MkdirAll(dir string, perm os.FileMode) error {
	return withReserve(s.reserveFor(dir), func() error { return s.FS.MkdirAll(dir, perm) })
}

// logFiles is the file system for the log store.
type logFiles struct{ logfs.FS }

// Open implements logfs.FS.
func (s logFiles) Open(name string, opts ...logfs.OpenOption) (f logfs.File, err error) {
	err = withReserve(reserveFor(name), func() (err error) {
		f, err = s.FS.Open(name, opts...)
		return err
	})
	return f, err
}

// OpenDir implements logfs.FS.
func (s logFiles) OpenDir(name string) (f logfs.File, err error) {
	err = withReserve(reserveFor(name), func() (err error) {
		f, err = s.FS.OpenDir(name)
		return err
	})
	return f, err
}

// List implements logfs.FS.
func (s logFiles) List(dir string) (names []string, err error) {
	err = withReserve(reserveFor(dir), func() (err error) {
		names, err = s.FS.List(dir)
		return err
	})
	return names, err
}

// Create implements logfs.FS.
func (s logFiles) Create(name string) (logfs.File, error) {
	return open(reserveFor(name), name, func() (logfs.File, error) { return s.FS.Create(name) })
}

// ReuseForWrite implements logfs.FS.
func (s logFiles) ReuseForWrite(from, to string) (logfs.File, error) {
	return reuse[logfs.File](reserveFor(to), s.FS, from, to)
}

// Link implements logfs.FS.
func (s logFiles) Link(from, to string) error {
	return withReserve(reserveFor(to), func() error { return s.FS.Link(from, to) })
}

// Rename implements logfs.FS.
func (s logFiles) Rename(from, to string) error {
	return rename[logfs.File](reserveFor(to), s.FS, from, to)
}

// MkdirAll implements logfs.FS.
func (s logFiles) MkdirAll(dir string, perm os.FileMode) error {
	return withReserve(reserveFor(dir), func() error { return s.FS.MkdirAll(dir, perm) })
}
