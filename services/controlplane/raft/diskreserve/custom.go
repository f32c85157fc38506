package diskreserve

import raftfs "github.com/lni/vfs"

// Protect returns the file system to configure dragonboat with, so that its writes to files use
// this reserve, and it finds moved snapshots. Nil stands for dragonboat's default, which Open has
// already protected.
func (r *Reserve) Protect(files raftfs.FS) raftfs.FS {
	if files == nil {
		return nil
	}
	// Dragonboat accepts only its own types, of which ErrorFS can wrap any other.
	return raftfs.Wrap(raftFiles{files, r}, noErrors{})
}

// noErrors is a raftfs.Injector that injects nothing.
type noErrors struct{}

func (noErrors) MaybeError(raftfs.Op) error { return nil }

// customFile is a writable file without a descriptor.
type customFile struct {
	raftfs.File
	room *Reserve
}

// Write implements io.Writer.
func (f customFile) Write(b []byte) (int, error) { return f.room.write(f.File, b) }

// WriteAt implements io.WriterAt.
func (f customFile) WriteAt(b []byte, off int64) (int, error) { return f.room.writeAt(f.File, b, off) }
