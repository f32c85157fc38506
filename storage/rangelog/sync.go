package rangelog

import (
	"errors"
	"fmt"
	"path"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/vfs"
)

// maxSealSyncs limits the concurrent sync batches. With two, a large file does not delay all seals.
const maxSealSyncs = 2

// syncBatch holds sealed files that are made durable together.
type syncBatch struct {
	files []*replica
	done  chan struct{}
	err   error // once done is closed
}

// syncSealed makes a file and its name durable. Calls that wait for a slot share it, so that
// a failover needs a few syncs of the file system instead of several fsyncs for each segment.
func (s *Store) syncSealed(r *replica) error {
	s.mu.Lock()
	// The first caller creates the batch and syncs it. Others join while it waits for a slot.
	b := s.nextSealSync
	isLeader := b == nil
	if isLeader {
		b = &syncBatch{done: make(chan struct{})}
		s.nextSealSync = b
	}
	b.files = append(b.files, r)
	s.mu.Unlock()
	if isLeader {
		s.sealSyncs <- struct{}{}
		s.mu.Lock()
		// Close the batch before the sync starts. A later caller's writes might not be covered by
		// it.
		s.nextSealSync = nil
		s.mu.Unlock()
		b.err = s.syncWithNames(b.files)
		<-s.sealSyncs
		close(b.done)
	}
	<-b.done
	return b.err
}

// syncWithNames makes files durable, and their names unless they already are.
func (s *Store) syncWithNames(files []*replica) error {
	work, listed := &unsynced{files: files}, map[string]bool{}
	for _, r := range files {
		if r.nameDurable.Load() {
			continue
		}
		for d := path.Dir(r.name); !listed[d]; d = path.Dir(d) { // "." is its own parent
			listed[d] = true
			work.dirs = append(work.dirs, d)
		}
	}
	return s.syncWork(work)
}

// handleSyncError fails the store unless the fsync did not run. A full disk also fails it, because
// the kernel drops the pages that it could not write, and the next fsync succeeds (INV-D8).
func (s *Store) handleSyncError(err error) error {
	if err == nil || errors.Is(err, errors.ErrUnsupported) || isOutOfDescriptors(err) || vfs.IsNotExist(err) {
		return err
	}
	s.fail(err)
	return fmt.Errorf("%w: %s", storage.ErrStorageFailed, err.Error())
}

// serialSyncFS syncs the file system of the segments, one call at a time, and fails the store
// before the next. The kernel reports a write error to only one call, so another could otherwise
// succeed although its data is lost (INV-D8).
type serialSyncFS struct {
	vfs.FS
	store *Store
	turn  chan struct{}
}

func (f serialSyncFS) SyncFS(string) error {
	f.turn <- struct{}{}
	defer func() { <-f.turn }()
	if err := f.store.Failed(); err != nil {
		return err
	}
	err := f.FS.SyncFS(layout.SegmentsDir) // it can be a mount point
	if vfs.IsNotExist(err) || isOutOfDescriptors(err) {
		return errors.ErrUnsupported
	}
	return f.store.handleSyncError(err)
}
