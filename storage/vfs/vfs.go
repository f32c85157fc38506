// Package vfs defines the file system interface of the storage layer and implements it on the
// operating system. All crash safety arguments rely on its durability rules.
//
// File contents are durable after Sync, or when WriteAt returns on a direct file. A creation,
// rename or removal is durable only after SyncDir of the directory. After a power loss, any subset
// of the unsynced 512-byte sectors may persist, regardless of write order.
//
// After a failed Sync or direct write, all data written since the last successful one is in an
// unknown state, even if a later Sync succeeds. Callers must treat the first failure as permanent.
//
// The implementations are OS, memfs (in memory, with crash simulation) and faultfs (fault
// injection). All pass the vfstest suite. Names are slash-separated and must not contain "..". All
// methods are safe for concurrent use, except overlapping WriteAt calls.
package vfs

import (
	"errors"
	"fmt"
	"io"
	"io/fs"

	"github.com/malachilog/malachi/storage"
)

// SectorSize is the unit in which a device writes atomically: a torn write tears between sectors,
// never inside one.
const SectorSize = 512

// BlockSize is the alignment (memory, offset, length) that direct files need.
const BlockSize = 4096

// ErrNoSpace: the device is full. Wraps the operating system's ENOSPC.
var ErrNoSpace = errors.New("no space left on device")

// ErrLocked: another process (or another FS value) holds the lock.
var ErrLocked = errors.New("locked by another process")

// ErrExhausted means that a file could not be opened for lack of descriptors or memory. The call
// had no effect and can be retried.
var ErrExhausted = fmt.Errorf("temporarily unable to open files: %w", storage.ErrOverloaded)

// Missing and existing files are reported as fs.ErrNotExist and fs.ErrExist.

// FS is a file system. It never removes or follows anything outside the names it was given.
type FS interface {
	// Create makes a new file for reading and writing. fs.ErrExist if the name is taken. The name
	// is durable after SyncDir.
	Create(name string) (File, error)
	// Open opens an existing file for reading only.
	Open(name string) (File, error)
	// OpenWrite opens an existing file for reading and writing through the page cache.
	OpenWrite(name string) (File, error)
	// OpenDirect opens an existing file so that each WriteAt is durable when it returns
	// (O_DIRECT|O_DSYNC), if the file system can: then direct is true and reads and writes must be
	// aligned to BlockSize in memory, offset and length. Otherwise the file is as from OpenWrite,
	// direct is false, and the caller must Sync.
	OpenDirect(name string) (f File, direct bool, err error)
	// Rename replaces newName if it exists. Durable after SyncDir of both directories.
	Rename(oldName, newName string) error
	// Remove removes a file or an empty directory. Durable after SyncDir of its directory.
	Remove(name string) error
	// MkdirAll makes a directory and its parents. No error if it is there. Names are durable after
	// SyncDir of each parent.
	MkdirAll(name string) error
	// List returns the entries of a directory, sorted by name.
	List(name string) ([]DirEntry, error)
	// Stat returns size and kind of a file or directory. fs.ErrNotExist if there is none.
	Stat(name string) (DirEntry, error)
	// SyncDir makes the entries of one directory durable.
	SyncDir(name string) error
	// SyncFS makes all files and directories durable on the file system that holds name, in one
	// expensive call. errors.ErrUnsupported means that its result cannot be trusted, so the
	// caller must sync each file.
	SyncFS(name string) error
	// Lock takes the exclusive lock of a file, making the file if needed. ErrLocked if someone has
	// it. Closing releases it, as does the end of the process.
	Lock(name string) (io.Closer, error)
	// Space returns the bytes that can still be written and the size of the file system that holds
	// name.
	Space(name string) (free, total uint64, err error)
}

// DirEntry is a name with size (0 for directories) and kind.
type DirEntry struct {
	Name string
	Size int64
	Dir  bool
}

// File is an open file.
type File interface {
	io.ReaderAt // io.EOF at the end, as io.ReaderAt asks
	io.WriterAt // grows the file; bytes between the old end and off read as zero. Never a short write without an error.
	// Sync makes all bytes and the size of the file durable, not its name.
	Sync() error
	// Size is the file's length in bytes.
	Size() (int64, error)
	// Truncate sets the length. Durable after Sync.
	Truncate(size int64) error
	// Allocate reserves space for [off, off+n) without changing the file's size, so that later
	// writes there cannot run out of space. It returns ErrNoSpace on a full disk, and does nothing
	// where preallocation is unsupported.
	Allocate(off, n int64) error
	// StartWriteback asks the system to start writing [off, off+n) to the device. It is only a
	// hint.
	StartWriteback(off, n int64)
	// DropCached asks the system to evict the clean pages of [off, off+n) from the page cache. It
	// is only a hint.
	DropCached(off, n int64)
	// Close releases the file. It makes nothing durable.
	Close() error
}

// IsNotExist is errors.Is(err, fs.ErrNotExist), under the name that callers look for.
func IsNotExist(err error) bool { return errors.Is(err, fs.ErrNotExist) }
