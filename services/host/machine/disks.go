package machine

import (
	"io"
	"io/fs"

	raftfs "github.com/lni/vfs"

	"github.com/malachilog/malachi/storage/vfs"
)

// Disks are the file systems that hold the data directory and the Raft directory. Names are paths
// of the machine. The durability rules are those of package vfs.
type Disks interface {
	Files
	Trees
	// OpenRoot opens an existing directory for the storage layer.
	OpenRoot(dir string) (Root, error)
	// Lock creates a file if needed, and locks it until Close. It returns vfs.ErrLocked if the lock
	// is held, even by this process.
	Lock(name string) (io.Closer, error)
	// RaftFS returns the same files for the Raft library, or nil if its default reaches them.
	RaftFS() raftfs.FS
}

// Files has the contracts of the functions of the same names in package os.
type Files interface {
	OpenFile(name string, flag int, perm fs.FileMode) (File, error)
	ReadFile(name string) ([]byte, error)
	ReadDir(name string) ([]fs.DirEntry, error)
	Stat(name string) (fs.FileInfo, error)
	MkdirAll(name string, perm fs.FileMode) error
	Rename(from, to string) error
	Remove(name string) error
	RemoveAll(name string) error
}

// Trees are the operations on whole directories that a cluster recovery needs. None of them syncs.
type Trees interface {
	// WalkDir has the contract of filepath.WalkDir.
	WalkDir(dir string, visit fs.WalkDirFunc) error
	// CopyDir copies a directory to a new one.
	CopyDir(from, to string) error
	// Exchange atomically swaps two directories on one volume.
	Exchange(a, b string) error
	// IsMountPoint reports whether dir is on another volume than its parent.
	IsMountPoint(dir string) (bool, error)
	// FreeBytes returns the space that is available on the volume of dir.
	FreeBytes(dir string) (uint64, error)
	// CopyOwner gives a directory the permissions of from, and all its files the owner of from.
	CopyOwner(from, to string) error
	// RestoreOwner gives all files in dir to its owner, if this process runs as root.
	RestoreOwner(dir string) error
}

// File is an open file, or a directory that is open for Sync.
type File interface {
	io.WriteCloser
	io.WriterAt
	Sync() error
}

// Root is an open directory. Its open files stay usable after Close.
type Root interface {
	vfs.FS
	io.Closer
}
