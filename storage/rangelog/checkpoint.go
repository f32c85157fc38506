package rangelog

import (
	"context"
	"errors"
	"fmt"
	"path"
	"sort"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/openfiles"
)

// checkpointLoop takes checkpoints when they are due, or when CheckpointInterval has passed.
func (s *Store) checkpointLoop(ctx context.Context, due <-chan struct{}) {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	last := time.Now()
	for {
		select {
		case <-ctx.Done():
			return
		case <-due:
		case <-tick.C:
			s.CheckSpace()
			if time.Since(last) < s.cfg.CheckpointInterval && !s.j.CheckpointDue() {
				continue
			}
		}
		last = time.Now()
		done := make(chan error, 1)
		if ok, err := s.Checkpoint(func(err error) { done <- err }); err != nil {
			if !errors.Is(err, storage.ErrStorageFailed) && !errors.Is(err, storage.ErrClosed) {
				s.log.Warn("checkpoint failed", "error", err)
			}
			continue
		} else if !ok {
			continue
		}
		// Wait until the checkpoint is durable. The next one cannot start before that.
		select {
		case <-done: //nolint:errcheck // a failure is final: Run returns it
		case <-ctx.Done():
			return
		}
	}
}

// Checkpoint fsyncs the applied data and queues a checkpoint, without blocking appends. done is
// called when it is durable. It returns false, without calling done, if nothing changed or another
// checkpoint is in progress. Errors: storage.ErrStorageFailed; ErrDiskFull and ErrOverloaded if the
// journal is full, which are retryable.
func (s *Store) Checkpoint(done func(error)) (bool, error) {
	if err := s.Failed(); err != nil { // an fsync after a failed one cannot be trusted (INV-D8)
		return false, err
	}
	if n, limit := s.liveCount(), s.j.MaxCheckpointSegments(); n > limit { // fail before the expensive fsyncs
		return false, fmt.Errorf("checkpoint of %d open segments, limit %d: %w", n, limit, storage.ErrTooLarge)
	}
	if s.checkpointing.Swap(true) {
		return false, nil
	}
	// Capture the state first, and fsync afterwards, so that the fsyncs cover everything that the
	// checkpoint describes. Appends that are applied in the meantime belong to groups from
	// checkpoint.From on, which recovery replays (INV-D14).
	checkpoint, work := s.captureCheckpoint()
	if work == nil {
		s.checkpointing.Store(false)
		return false, nil
	}
	err := s.syncWork(work)
	if err != nil && isOutOfDescriptors(err) {
		// The fsync did not run, so no data was lost and the next checkpoint can repeat the work.
		s.requeueUnsynced(work)
		s.checkpointing.Store(false)
		return false, fmt.Errorf("checkpoint: %w", err)
	}
	if err != nil {
		s.checkpointing.Store(false)
		s.fail(err)
		return false, fmt.Errorf("checkpoint: %w: %w", storage.ErrStorageFailed, err)
	}
	// The directories of these files were fsynced by this checkpoint or an earlier one.
	for _, r := range work.files {
		r.nameDurable.Store(true)
	}
	// The segment files now hold everything before checkpoint.From durably, so the journal may
	// recycle those groups.
	err = s.j.Checkpoint(checkpoint, func(err error) {
		s.checkpointing.Store(false)
		if done != nil {
			done(err)
		}
	})
	if err != nil {
		// The checkpoint was not queued. The fsyncs remain valid, but the next call must write a
		// checkpoint even if nothing else changes.
		s.checkpointing.Store(false)
		s.applyMu.Lock()
		s.changedSinceCheckpoint = true
		s.applyMu.Unlock()
		return false, fmt.Errorf("checkpoint: %w", err)
	}
	return true, nil
}

func (s *Store) liveCount() int {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return len(s.replicas)
}

// unsynced lists the files and directories that a checkpoint must fsync.
type unsynced struct {
	files []*replica
	dirs  []string
}

// captureCheckpoint snapshots all live segments as of commit group s.applied. The second result is
// nil if nothing changed.
func (s *Store) captureCheckpoint() (journal.Checkpoint, *unsynced) {
	s.applyMu.Lock()
	defer s.applyMu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	checkpoint := journal.Checkpoint{From: s.applied + 1}
	if !s.changedSinceCheckpoint {
		return checkpoint, nil
	}
	s.changedSinceCheckpoint = false
	work := &unsynced{}
	for _, r := range s.replicas {
		r.mu.Lock()
		if r.live {
			checkpoint.Segments = append(checkpoint.Segments, r.checkpointState())
		}
		if r.dirty {
			r.dirty = false
			work.files = append(work.files, r)
		}
		r.mu.Unlock()
	}
	for d := range s.unsyncedDirs {
		work.dirs = append(work.dirs, d)
	}
	clear(s.unsyncedDirs)
	sortCheckpointSegments(checkpoint.Segments)
	sort.Slice(work.files, func(a, b int) bool { return work.files[a].name < work.files[b].name })
	sort.Strings(work.dirs)
	return checkpoint, work
}

// requeueUnsynced defers the fsyncs of a failed checkpoint to the next one.
func (s *Store) requeueUnsynced(w *unsynced) {
	s.applyMu.Lock()
	defer s.applyMu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.changedSinceCheckpoint = true
	for _, d := range w.dirs {
		s.unsyncedDirs[d] = struct{}{}
	}
	for _, r := range w.files {
		r.mu.Lock()
		r.dirty = true
		r.mu.Unlock()
	}
}

// checkpointState returns the replica's checkpoint entry. Called with mu held.
func (r *replica) checkpointState() journal.SegmentCheckpoint {
	return journal.SegmentCheckpoint{ID: r.id, End: r.summary.End, Pos: r.summary.Pos, Digest: r.summary.Digest,
		Fenced: r.fenceApplied, Damaged: r.m.Damaged() != nil}
}

// syncWork fsyncs the files and directories in w. A failed fsync is permanent: nothing written
// since the last successful one can be trusted.
func (s *Store) syncWork(w *unsynced) error {
	if len(w.files)+len(w.dirs) > openfiles.SyncEach {
		// One sync of the file system is cheaper than this many fsyncs. It may miss writes that
		// follow its start, so only the changes that are counted beforehand are marked as durable.
		changes := make([]uint64, len(w.files))
		for i, r := range w.files {
			changes[i] = r.liveFile().Changes()
		}
		err := s.fs.SyncFS(".")
		if err == nil {
			for i, r := range w.files {
				r.liveFile().MarkDurable(changes[i])
			}
			return nil
		}
		// If the sync is unsupported or cannot report write errors, the fsyncs below take its
		// place.
		if !errors.Is(err, errors.ErrUnsupported) {
			return fmt.Errorf("sync file system: %w", err)
		}
	}
	for _, r := range w.files {
		if err := r.sync(); err != nil {
			return s.handleSyncError(fmt.Errorf("sync %s: %w", r.name, err))
		}
	}
	for _, d := range w.dirs {
		// A missing directory was removed along with its last segment, and needs no fsync.
		if err := s.syncDir(d); err != nil && !vfs.IsNotExist(err) {
			return err
		}
	}
	return nil
}

// liveFile returns the replica's file, or nil after closeReplica.
func (r *replica) liveFile() *openfiles.File {
	r.mu.Lock()
	defer r.mu.Unlock()
	f, _ := r.file.(*openfiles.File)
	return f
}

// sync fsyncs the file unless it is closed, in which case it was already synced or removed.
func (r *replica) sync() error {
	r.ioMu.RLock()
	defer r.ioMu.RUnlock()
	if r.file == nil {
		return nil
	}
	return r.file.Sync()
}

func (s *Store) syncDir(d string) error {
	if err := s.fs.SyncDir(d); err != nil {
		return s.handleSyncError(fmt.Errorf("sync directory %s: %w", d, err))
	}
	return nil
}

// syncName makes the name of a replica's file durable, unless an earlier call or a checkpoint has.
func (s *Store) syncName(r *replica) error {
	if r.nameDurable.Load() {
		return nil
	}
	// All later groups wait for this, so the directories are fsynced concurrently.
	dirs := []string{"."}
	for d := path.Dir(r.name); d != "."; d = path.Dir(d) {
		dirs = append(dirs, d)
	}
	if err := forEachWithin(s.placeWorkers, len(dirs), func(i int) error { return s.syncDir(dirs[i]) }); err != nil {
		return err
	}
	r.nameDurable.Store(true)
	return nil
}

// syncParentDirs fsyncs every directory from the file's parent up to the store's root.
func (s *Store) syncParentDirs(name string) error {
	for d := path.Dir(name); ; d = path.Dir(d) {
		if err := s.syncDir(d); err != nil {
			return err
		}
		if d == "." {
			return nil
		}
	}
}
