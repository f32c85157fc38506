package rangelog

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"path"
	"slices"
	"sort"
	"sync"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/openfiles"
)

// Open recovers the store in deps.FS. Replayed data is rewritten, fsynced and checkpointed before
// it returns, so everything the store reports survives the next crash (INV-D12). It starts no
// goroutines. On storage.ErrNewerFormat, storage.ErrCorrupt or *journal.DamageError, existing data
// is unchanged.
func Open(cfg Config, deps Deps) (*Store, error) {
	if cfg.CheckpointInterval == 0 {
		cfg.CheckpointInterval = defaultCheckpointEvery
	}
	s := &Store{
		cfg: cfg, deps: deps, log: deps.Logger,
		replicas:     map[storage.SegmentID]*replica{},
		busy:         map[storage.SegmentID]struct{}{},
		unsyncedDirs: map[string]struct{}{},
		index:        newLiveIndex(),
		verifying:    make(chan struct{}, diskWorkers),
		sealSyncs:    make(chan struct{}, maxSealSyncs),
		failedSignal: make(chan struct{}),
		placeWorkers: diskWorkers,
		joinBuffers:  sync.Pool{New: func() any { return new([]byte) }},
	}
	s.fs = serialSyncFS{deps.FS, s, make(chan struct{}, 1)}
	s.files = openfiles.New(s.fs, cfg.OpenFiles, s.fail)
	s.recovered.Damaged = map[storage.SegmentID]error{}
	cfg.Journal.Reserve = s.CheckSpace()
	j, found, err := journal.Open(deps.FS, layout.JournalDir, cfg.Journal, deps.NewJournalID, cfg.MustExist)
	if err != nil {
		return nil, fmt.Errorf("open journal: %w", err)
	}
	s.j = j
	j.ObserveWrites(deps.OnBarrier)
	j.SetPlacer(s.placeBodies)
	if deps.OnFound != nil {
		if err := deps.OnFound(found.Last); err != nil {
			return nil, errors.Join(fmt.Errorf("recover: %w", err), s.Close())
		}
	}
	// A killed process may have left the last commit groups only in the page cache. If a power loss
	// discarded them but kept the changes made by replay, the segment files would disagree with the
	// journal.
	if err := j.SyncRecovered(); err != nil {
		return nil, errors.Join(fmt.Errorf("recover: %w", err), s.Close())
	}
	if err := s.replay(found); err != nil {
		return nil, errors.Join(fmt.Errorf("recover: %w", err), s.Close())
	}
	if err := s.recoveryCheckpoint(found); err != nil {
		return nil, errors.Join(fmt.Errorf("recovery checkpoint: %w", err), s.Close())
	}
	if err := layout.RemoveUnfinished(s.fs); err != nil {
		s.log.Warn("cannot remove the files of an interrupted repair", "error", err)
	}
	return s, nil
}

// findTerminalEntries returns the 1-based index of each segment's last sealed or dropped entry.
// Replay skips the segment's entries up to that index; later ones belong to a recreated replica.
func findTerminalEntries(found *journal.Recovered) (map[storage.SegmentID]uint64, error) {
	lastTerminal, n := map[storage.SegmentID]uint64{}, uint64(0)
	err := found.Replay(func(_ uint64, k journal.Kind, id storage.SegmentID, _ []byte) error {
		n++
		if k == journal.KindSealed || k == journal.KindDropped {
			lastTerminal[id] = n
		}
		return nil
	})
	return lastTerminal, err
}

// replay rebuilds the live replicas from the latest checkpoint and the commit groups after it. It
// reads the headers of all checkpointed files before changing any.
func (s *Store) replay(found *journal.Recovered) error {
	lastTerminal, err := findTerminalEntries(found)
	if err != nil {
		return err
	}
	// A segment that was sealed or dropped after the checkpoint is not recovered. Its file is
	// final, removed, or replaced by a repair, and replay must not change it (INV-S13, INV-R14).
	hasEnded := func(c journal.SegmentCheckpoint) bool { return lastTerminal[c.ID] > 0 }
	checkpointed := slices.DeleteFunc(slices.Clone(found.Checkpoint.Segments), hasEnded)
	for _, c := range checkpointed {
		s.replicas[c.ID] = &replica{
			admin: make(chan struct{}, 1), id: c.ID, name: layout.FileName(c.ID), live: true, fenceApplied: c.Fenced,
		}
	}
	err = forEachParallel(len(checkpointed), func(i int) error {
		return s.recoverReplica(s.replicas[checkpointed[i].ID], checkpointed[i])
	})
	if err != nil {
		return err
	}
	// n counts the entries as findTerminalEntries does.
	n := uint64(0)
	err = found.Replay(func(group uint64, k journal.Kind, id storage.SegmentID, data []byte) error {
		n++
		if k == journal.KindCheckpoint || n <= lastTerminal[id] {
			return nil
		}
		if err := s.replayEntry(k, id, data); err != nil {
			return fmt.Errorf("group %d, %s of segment %s: %w", group, k, id, err)
		}
		return nil
	})
	s.recovered.Groups, s.recovered.Entries = found.Last+1-found.First, n
	s.recovered.Segments = len(s.replicas)
	s.applied = found.Last
	for id, r := range s.replicas {
		s.index.add(id)
		// The file is shorter than checkpointed, and no replayed truncation explains that.
		if r.missing != nil {
			s.markDamaged(r, r.missing)
		}
		r.m = replication.RecoverReplica(r.summary.End, r.fenceApplied, r.m.Damaged())
		r.queuedPos, r.queuedDigest = r.summary.Pos, r.summary.Digest
		if err := r.m.Damaged(); err != nil {
			s.recovered.Damaged[id] = err
		}
	}
	return err
}

// recoverReplica opens the file of a checkpointed segment. Bytes past the checkpoint are ignored,
// because replay rewrites or locates those that were acknowledged. If the file contradicts the
// checkpoint, it is preserved and the replica is marked as damaged.
func (s *Store) recoverReplica(r *replica, checkpoint journal.SegmentCheckpoint) error {
	if err := r.openCheckpointedFile(s.fs, s.files, checkpoint); err != nil {
		if !errors.Is(err, storage.ErrCorrupt) && !vfs.IsNotExist(err) {
			return fmt.Errorf("segment %s: %w", checkpoint.ID, err)
		}
		s.markDamaged(r, err)
	}
	if checkpoint.Damaged && r.m.Damaged() == nil {
		s.markDamaged(r, layout.ErrKnownDamage)
	}
	r.summary.End = checkpoint.End
	r.summary.Pos = checkpoint.Pos
	r.summary.Digest = checkpoint.Digest
	return nil
}

func (r *replica) openCheckpointedFile(fsys vfs.FS, files *openfiles.Pool, checkpoint journal.SegmentCheckpoint) error {
	f, err := files.Open(fsys.OpenWrite, r.name)
	if err != nil {
		return err
	}
	r.file = files.Add(r.name, f, false) // checkpointed data is already fsynced
	// Do not use f from here on: the pool may have closed it.
	if r.header, r.raw, err = segment.ReadHeader(r.file); err != nil {
		return err
	}
	r.summary = segment.NewSummary(r.header, len(r.raw))
	if r.header.ID != checkpoint.ID {
		return fmt.Errorf("file %s holds segment %s: %w", r.name, r.header.ID, storage.ErrCorrupt)
	}
	if r.size, err = r.file.Size(); err == nil && r.size < checkpoint.Pos {
		r.missing = fmt.Errorf("file %s has %d bytes, but the checkpoint has %d: %w",
			r.name, r.size, checkpoint.Pos, storage.ErrCorrupt)
	}
	return err
}

// matchesCheckpoint reports whether a recovered file is unmodified and has no data past the
// checkpoint, so recovery can skip it.
func (r *replica) matchesCheckpoint() bool {
	return r.size <= r.summary.Pos && r.liveFile().Changes() == 0
}

// replayEntry applies one journal entry during recovery. It writes only to the positions that the
// entry had originally, so a recovery that crashes can be repeated.
func (s *Store) replayEntry(k journal.Kind, id storage.SegmentID, data []byte) error {
	r := s.replicas[id]
	switch {
	case k == journal.KindOpen && r != nil:
		return fmt.Errorf("it is open already: %w", storage.ErrCorrupt)
	case k == journal.KindOpen:
		return s.replayOpen(data)
	case r == nil:
		return fmt.Errorf("segment has no open entry and is not in the checkpoint: %w", storage.ErrCorrupt)
	case k == journal.KindFence:
		// This precedes the check for damage, because a damaged replica must stay fenced too
		// (INV-S5).
		r.fenceApplied = true
		return nil
	case r.m.Damaged() != nil:
		return nil // preserve the damaged file as evidence
	case k == journal.KindCut:
		end, err := journal.ParseCut(data)
		if err != nil {
			return err
		}
		if err := s.applyCut(r, end); err != nil {
			return err
		}
		// If the file holds everything below the new end, it was shorter than checkpointed only
		// because this truncation had been applied before the crash.
		if r.summary.Pos <= r.size {
			r.missing = nil
		}
		return nil
	case k != journal.KindRecovered && r.fenceApplied:
		// Only the seal protocol extends a fenced replica.
		return fmt.Errorf("append after the fence: %w", storage.ErrCorrupt)
	case k == journal.KindPlaced:
		return r.replayPlaced(data)
	}
	return r.replayBatch(data)
}

// replayOpen creates the file of a segment opened after the checkpoint. An existing file is kept,
// because it can hold placed bytes.
func (s *Store) replayOpen(header []byte) error {
	raw := append([]byte(nil), header...)
	h, _, err := segment.ParseHeader(raw)
	if err != nil {
		return err
	}
	r := newReplica(h, raw)
	r.live = true
	if err := s.fs.MkdirAll(path.Dir(r.name)); err != nil {
		return err
	}
	f, err := s.files.Open(s.fs.OpenWrite, r.name)
	if vfs.IsNotExist(err) {
		f, err = s.files.Open(s.fs.Create, r.name)
	}
	if err != nil {
		return err
	}
	r.file = s.files.Add(r.name, f, true)
	s.replicas[h.ID] = r
	_, err = r.file.WriteAt(r.raw, 0)
	return err
}

// replayBatch rewrites a journaled batch. A checkpoint reflects exactly the commit groups before
// it, so the batch must start at the replica's end.
func (r *replica) replayBatch(data []byte) error {
	h, err := batch.ParseHeader(data)
	if err != nil {
		return err
	}
	if h.Base != r.summary.End.Next() || h.Size() != len(data) {
		return fmt.Errorf("batch at %d of %d bytes, end is %d: %w", h.Base, h.Size(), r.summary.End, storage.ErrCorrupt)
	}
	if _, err := r.file.WriteAt(data, r.summary.Pos); err != nil {
		return err
	}
	r.summary.Digest = segment.Chain(r.summary.Digest, data)
	r.summary.End = h.End()
	r.summary.Pos += int64(len(data))
	return nil
}

// checkLostJournalTail detects acknowledged commit groups missing from the end of the journal,
// which the journal cannot distinguish from a torn write. The first header of a group's appends
// reaches the segment file only when the group is durable, so a valid batch that continues past the
// recovered end proves such a loss.
func (r *replica) checkLostJournalTail() error {
	if r.file == nil || r.m.Damaged() != nil || r.matchesCheckpoint() {
		return nil
	}
	// A partial or invalid batch proves nothing, so only a complete batch with valid CRCs counts.
	b := make([]byte, batch.HeaderSize)
	if n, err := readAt(r.file, b, r.summary.Pos); err != nil || n < len(b) {
		return nil // no complete batch; the first fence detects an unreadable file
	}
	h, err := batch.ParseHeader(b)
	if err != nil || h.Base != r.summary.End.Next() {
		return nil
	}
	b = make([]byte, h.Size())
	if n, err := readAt(r.file, b, r.summary.Pos); err != nil || n < len(b) {
		return nil
	}
	if _, err := batch.Verify(b); err == nil {
		return fmt.Errorf("segment %s: its file continues at offset %d, where the journal ends: "+
			"acknowledged commit groups are missing from the journal: %w",
			r.id, h.Base, storage.ErrCorrupt)
	}
	return nil
}

// readAt is ReadAt, ignoring io.EOF.
func readAt(f vfs.File, b []byte, pos int64) (int, error) {
	n, err := f.ReadAt(b, pos)
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return n, err
}

// recoveryCheckpoint truncates each file to its end, fsyncs the files that replay wrote, and writes
// a checkpoint. Rewritten data is synced even if it was already readable, because it may have been
// only in the page cache. Untouched files were synced before the previous checkpoint.
func (s *Store) recoveryCheckpoint(found *journal.Recovered) error {
	// The checkpoint's commit group directly follows the replayed ones, so the next replay starts
	// there.
	checkpoint, work := journal.Checkpoint{From: found.Last + 1}, &unsynced{}
	dirs := map[string]struct{}{".": {}}
	all := slices.Collect(maps.Values(s.replicas))
	// Check all files before truncating any. If the journal has lost groups, the bytes past the
	// recovered ends were acknowledged, and must be preserved (INV-R2).
	for _, step := range []func(*replica) error{(*replica).checkLostJournalTail, (*replica).truncateToEnd} {
		if err := forEachParallel(len(all), func(i int) error { return step(all[i]) }); err != nil {
			return err
		}
	}
	for _, r := range all {
		r.mu.Lock()
		checkpoint.Segments = append(checkpoint.Segments, r.checkpointState())
		r.mu.Unlock()
		if r.liveFile().Changes() == 0 {
			continue
		}
		work.files = append(work.files, r)
		for d := path.Dir(r.name); d != "."; d = path.Dir(d) {
			dirs[d] = struct{}{}
		}
	}
	for d := range dirs {
		work.dirs = append(work.dirs, d)
	}
	sort.Slice(work.files, func(a, b int) bool { return work.files[a].name < work.files[b].name })
	sort.Strings(work.dirs)
	sortCheckpointSegments(checkpoint.Segments)
	// The files must be durable before the checkpoint is, because it ends the replay of their
	// entries.
	if err := s.syncWork(work); err != nil {
		return err
	}
	if len(checkpoint.Segments) > s.j.MaxCheckpointSegments() {
		s.finishWithoutCheckpoint(len(checkpoint.Segments))
		return nil
	}
	// Run has not started yet, so recovery itself writes and applies the checkpoint's group.
	if err := s.j.Checkpoint(checkpoint, nil); err != nil {
		return err
	}
	if _, err := s.j.WriteGroup(); err != nil {
		return err
	}
	if _, err := s.ApplyGroup(); err != nil {
		return err
	}
	s.markCheckpointed()
	return nil
}

// finishWithoutCheckpoint completes recovery when an earlier build opened more segments than fit in
// a checkpoint. The journal holds the same information, and grows until enough segments are sealed.
func (s *Store) finishWithoutCheckpoint(live int) {
	s.log.Warn("too many segments are open for a checkpoint; the journal grows until some are sealed",
		"segments", live, "limit", s.j.MaxCheckpointSegments())
	s.changedSinceCheckpoint = true
	s.markCheckpointed()
}

// markCheckpointed lets the recovered replicas serve requests, now that the replayed data is
// durable (INV-D12).
func (s *Store) markCheckpointed() {
	for _, r := range s.replicas {
		r.mu.Lock()
		r.m.Checkpointed()
		r.mu.Unlock()
	}
}

// truncateToEnd removes the unacknowledged bytes after a recovered file's end. It does not verify
// the remaining data: verifyRestarted does so before the replica is used.
func (r *replica) truncateToEnd() error {
	if r.file == nil || r.m.Damaged() != nil {
		return nil
	}
	if r.matchesCheckpoint() {
		r.reserved.Store(r.summary.Pos)
		return nil
	}
	size, err := r.file.Size()
	if err == nil && size > r.summary.Pos {
		err = r.file.Truncate(r.summary.Pos)
	}
	r.reserved.Store(r.summary.Pos)
	if err != nil {
		return fmt.Errorf("truncate %s: %w", r.name, err)
	}
	return nil
}

func sortCheckpointSegments(segments []journal.SegmentCheckpoint) {
	key := make(map[storage.SegmentID]string, len(segments))
	for _, s := range segments {
		key[s.ID] = s.ID.String()
	}
	sort.Slice(segments, func(a, b int) bool { return key[segments[a].ID] < key[segments[b].ID] })
}
