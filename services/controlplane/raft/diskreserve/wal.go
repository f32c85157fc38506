package diskreserve

import (
	"path/filepath"

	logfs "github.com/cockroachdb/pebble/vfs"
	raftfs "github.com/lni/vfs"
)

// walPreallocation is how much space a write-ahead file allocates at a time. It is a little more
// than the log store's write buffer, as the store itself would choose.
const walPreallocation = 9 << 18

// OnWALSync sets a function that is called after each fsync of a write-ahead file of the log store,
// and before the store learns of its success. It receives the number of bytes that are durable.
// The calls do not overlap. Set it before the store opens.
func (r *Reserve) OnWALSync(synced func(path string, bytes int64)) { r.walSynced = synced }

// watchWAL returns f, which was just created or reused. If f is a write-ahead file, the result
// reports its fsyncs.
func watchWAL[F logfs.File](r *Reserve, name string, f F) F {
	if r.walSynced == nil || filepath.Ext(name) != ".log" {
		return f
	}
	return any(&walFile{
		File:    any(f).(raftfs.File),
		syncing: logfs.NewSyncingFile(f, logfs.SyncingFileOptions{PreallocateSize: walPreallocation}),
		name:    name,
		synced:  r.walSynced,
	}).(F)
}

// walFile is written sequentially from its start, by one goroutine at a time.
//
// It hides its descriptor, through which the store would sync it directly. The store's own wrapper,
// which preallocates and calls fdatasync, is therefore applied underneath.
type walFile struct {
	raftfs.File
	syncing logfs.File
	name    string
	written int64
	synced  func(path string, bytes int64)
}

// Write implements io.Writer.
func (f *walFile) Write(b []byte) (int, error) {
	n, err := f.syncing.Write(b)
	f.written += int64(n)
	return n, err
}

// Sync implements logfs.File.
func (f *walFile) Sync() error {
	if err := f.syncing.Sync(); err != nil {
		return err
	}
	f.synced(f.name, f.written)
	return nil
}
