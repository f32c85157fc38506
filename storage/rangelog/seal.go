package rangelog

import (
	"context"
	"errors"
	"fmt"
	"path"
	"time"

	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
)

var defaultCheckpointEvery = time.Duration(sizes.Get("journal.checkpoint-seconds", 30)) * time.Second

// FenceResponse is a replica's fence response: its durable state, as input to the seal protocol.
type FenceResponse struct {
	End    storage.End
	Pos    int64 // bytes of header and batches below End
	Digest storage.Digest
	Header []byte // the complete header; not to be changed
	// LastAppend is the append time of the last batch below End; 0 if there is none.
	LastAppend storage.Time
	Controls   uint64 // number of offsets without a record below End
}

// Fence makes the replica permanently reject appends, and returns its state once the fence and all
// earlier appends are durable. It is idempotent. If header is set, a missing replica is created as
// a durable empty stub, even on a full disk. After a restart, the file is verified first. Errors:
// storage.ErrUnknownSegment, ErrSealed, ErrDamaged (fenced, but its state is unusable),
// ErrUnavailable, ErrOverloaded, ErrDiskFull, ErrStorageFailed.
func (s *Store) Fence(ctx context.Context, id storage.SegmentID, header []byte) (FenceResponse, error) {
	if s.lookup(id) == nil && header != nil {
		if err := s.await(ctx, func(done func(error)) error { return s.create(header, 0, done) }); err != nil {
			return FenceResponse{}, fmt.Errorf("fence %s as a stub: %w", id, err)
		}
	}
	r, err := s.lookupLive(id)
	if err != nil {
		return FenceResponse{}, fmt.Errorf("fence: %w", err)
	}
	v, err := s.fence(ctx, r)
	if err != nil {
		return FenceResponse{}, fmt.Errorf("fence %s: %w", id, err)
	}
	return v, nil
}

func (s *Store) fence(ctx context.Context, r *replica) (FenceResponse, error) {
	// The fence must be durable before the end is reported. Otherwise the replica could restart,
	// accept more appends, and let the old primary commit past the sealed end (INV-S2, INV-S5).
	if err := s.await(ctx, func(done func(error)) error { return s.queueFence(r, done) }); err != nil {
		return FenceResponse{}, err
	}
	if err := r.lockAdmin(ctx); err != nil {
		return FenceResponse{}, err
	}
	err := s.verifyRestarted(r)
	r.unlockAdmin()
	if err != nil {
		return FenceResponse{}, err
	}
	// A concurrent seal may be extending or truncating the replica. Wait, so that the response is
	// durable and matches the file.
	if err := s.waitFor(ctx, r, func() bool { return !r.m.Cutting() }); err != nil {
		return FenceResponse{}, err
	}
	if err := s.await(ctx, func(done func(error)) error { r.whenFlushed(done); return nil }); err != nil {
		return FenceResponse{}, err
	}
	return s.fenceResponse(r)
}

func (s *Store) fenceResponse(r *replica) (FenceResponse, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := s.Failed(); err != nil { // a failed store reports no state, even durable state (INV-D8)
		return FenceResponse{}, err
	}
	if err := r.m.CheckFence(); err != nil {
		return FenceResponse{}, err
	}
	return FenceResponse{
		End: r.m.Queued(), Pos: r.queuedPos, Digest: r.queuedDigest, Header: r.raw, LastAppend: r.queuedTime,
		Controls: r.controls,
	}, nil
}

func (s *Store) queueFence(r *replica, done func(error)) error {
	defer s.markChanged(r) // deferred, so that the caller of TakeChanged sees the fence
	r.mu.Lock()
	queue, err := r.m.Fence()
	if err != nil || !queue {
		r.mu.Unlock()
		if err == nil {
			done(nil)
		}
		return err
	}
	defer r.mu.Unlock()
	// A concurrent fence writes a second entry, which is harmless.
	err = s.j.Append(journal.Entry{Kind: journal.KindFence, Segment: r.id, Done: func(err error) {
		if err == nil {
			r.mu.Lock()
			r.m.FenceBarrier()
			r.mu.Unlock()
		}
		done(err)
	}})
	if err == nil {
		r.m.FenceQueued()
	}
	return err
}

// whenFlushed calls done when everything queued by now is durable.
func (r *replica) whenFlushed(done func(error)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.whenDurable(r.m.Queued(), done)
}

// await calls queue and blocks until its completion callback runs or ctx is done.
func (s *Store) await(ctx context.Context, queue func(done func(error)) error) error {
	done := make(chan error, 1)
	if err := queue(func(err error) { done <- err }); err != nil {
		return err
	}
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// waitFor waits until cond returns true, ctx is done or the storage fails. It calls cond with r.mu
// held, whenever the replica changes.
func (s *Store) waitFor(ctx context.Context, r *replica, cond func() bool) error {
	wake := make(chan struct{}, 1)
	defer s.watch(r, tasks.Signal(wake))()
	for {
		r.mu.Lock()
		ok := cond()
		r.mu.Unlock()
		if ok {
			return nil
		}
		select {
		case <-wake:
		case <-s.failedSignal:
			return s.Failed()
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// lockAdmin acquires the lock for verifying, sealing or dropping the replica.
func (r *replica) lockAdmin(ctx context.Context) error {
	select {
	case r.admin <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (r *replica) unlockAdmin() { <-r.admin }

// verifyRestarted verifies a replica's file once after a restart and rebuilds its index. Corruption
// marks the replica as damaged. Called with admin locked; the file is stable because unverified
// replicas reject changes.
func (s *Store) verifyRestarted(r *replica) error {
	r.mu.Lock()
	skip := !r.m.Unverified() || r.m.Damaged() != nil || r.m.State() == replication.StateDropped
	want := r.summary
	r.mu.Unlock()
	if skip {
		return nil
	}
	s.verifying <- struct{}{}
	defer func() { <-s.verifying }()
	t := segment.NewSummary(r.header, len(r.raw))
	err := segment.Scan(r.file, &t, want.Pos, nil)
	if err == nil && (t.End != want.End || t.Digest != want.Digest) {
		err = fmt.Errorf("batches have end %d and digest %016x, but the journal has %d and %016x: %w",
			t.End, uint64(t.Digest), want.End, uint64(want.Digest), storage.ErrCorrupt)
	}
	switch {
	case err == nil:
		r.mu.Lock()
		r.m.Verified()
		r.summary, r.queuedTime = t, t.LastAppend
		r.controls = countControls(&t)
		r.mu.Unlock()
	case errors.Is(err, storage.ErrCorrupt):
		s.markDamaged(r, err)
	default:
		return err
	}
	return nil
}

// Seal finalizes a fenced replica at end: it truncates the file, writes the footer, fsyncs the file
// and its directories, and journals the seal. The replica must hold all data below end with the
// given digest. Seal is idempotent. Errors: storage.ErrGap (shorter than end), ErrCorrupt (digest
// mismatch, or end is not a batch boundary; nothing was changed), ErrConflict (not fenced, or
// sealed with other values), ErrDamaged, ErrUnknownSegment, ErrUnavailable, ErrDiskFull and
// ErrOverloaded (retryable), ErrStorageFailed.
func (s *Store) Seal(ctx context.Context, id storage.SegmentID, end storage.End, digest storage.Digest) error {
	r := s.lookup(id)
	if r == nil {
		return s.checkSealedAt(id, end, digest)
	}
	if err := r.lockAdmin(ctx); err != nil {
		return fmt.Errorf("seal %s: %w", id, err)
	}
	defer r.unlockAdmin()
	if err := s.seal(ctx, r, end, digest); err != nil {
		return fmt.Errorf("seal %s at %d with digest %016x: %w", id, end, uint64(digest), err)
	}
	return nil
}

func (s *Store) seal(ctx context.Context, r *replica, end storage.End, digest storage.Digest) (err error) {
	if err := s.Failed(); err != nil {
		return err
	}
	if err := s.verifyRestarted(r); err != nil {
		return err
	}
	alreadySealed, err := r.beginSeal(end, digest)
	if err != nil {
		return err
	}
	if alreadySealed {
		return s.closeWhenApplied(ctx, r)
	}
	queued := false
	defer func() {
		if !queued { // once the sealed entry is queued, the seal cannot be aborted
			r.mu.Lock()
			r.m.AbortSeal()
			r.mu.Unlock()
		}
	}()
	t, err := s.truncateForSeal(ctx, r, end, digest)
	if err != nil {
		return err
	}
	// The file must be complete and durable before the sealed entry is written, because recovery
	// skips all of a segment's entries once it finds that entry. After a crash between the two
	// steps, recovery removes the footer, and the replica is fenced and can be sealed again.
	if err := s.writeFooter(r, &t); err != nil {
		return err
	}
	err = s.await(ctx, func(done func(error)) error {
		err := s.queueSealed(r, end, digest, done)
		queued = err == nil
		return err
	})
	if err != nil {
		return err
	}
	return s.closeWhenApplied(ctx, r)
}

func (s *Store) queueSealed(r *replica, end storage.End, digest storage.Digest, done func(error)) error {
	return s.j.Append(journal.Entry{
		Kind: journal.KindSealed, Segment: r.id, Data: journal.EncodeSealed(end, digest), Done: func(err error) {
			if err == nil {
				r.mu.Lock()
				r.m.EndSeal()
				r.notifyWatchers()
				r.mu.Unlock()
			}
			done(err)
		},
	})
}

// beginSeal checks that the replica can be sealed at end and blocks further recovered batches.
// alreadySealed reports that the replica is already sealed with these values.
func (r *replica) beginSeal(end storage.End, digest storage.Digest) (alreadySealed bool, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	alreadySealed, err = r.m.BeginSeal(end)
	if alreadySealed && (r.m.Queued() != end || r.queuedDigest != digest) {
		return false, fmt.Errorf("it is sealed at %d with %016x: %w",
			r.m.Queued(), uint64(r.queuedDigest), storage.ErrConflict)
	}
	return alreadySealed, err
}

// truncateForSeal waits until all entries are applied, checks the digest at end, and truncates the
// file there. It returns the summary at end.
func (s *Store) truncateForSeal(
	ctx context.Context, r *replica, end storage.End, digest storage.Digest,
) (segment.Summary, error) {
	isAppliedOrDamaged := func() bool {
		return r.m.Damaged() != nil || (!r.m.Cutting() && r.summary.End == r.m.Queued())
	}
	if err := s.waitFor(ctx, r, isAppliedOrDamaged); err != nil {
		return segment.Summary{}, err
	}
	r.mu.Lock()
	t, damaged := r.summary, r.m.Damaged()
	r.mu.Unlock()
	if damaged != nil {
		return t, fmt.Errorf("%w: %w", storage.ErrDamaged, damaged)
	}
	needsTruncation := t.End > end
	if needsTruncation { // verify the remaining data before journaling the truncation
		var err error
		if t, err = r.summaryAt(end); err != nil {
			return t, err
		}
	}
	if t.End != end || t.Digest != digest {
		return t, fmt.Errorf("replica has end %d and digest %016x: %w", t.End, uint64(t.Digest), storage.ErrCorrupt)
	}
	if !needsTruncation {
		return t, nil
	}
	// The applier truncates the file only after the entry is durable. Recovery can therefore
	// distinguish this truncation from a file that has lost data.
	if err := s.await(ctx, func(done func(error)) error { return s.queueCut(r, t, done) }); err != nil {
		return t, err
	}
	return t, s.waitFor(ctx, r, isAppliedOrDamaged)
}

// queueCut journals a truncation to t.End.
func (s *Store) queueCut(r *replica, t segment.Summary, done func(error)) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	err := s.j.Append(journal.Entry{
		Kind: journal.KindCut, Segment: r.id, Data: journal.EncodeCut(t.End), Done: func(err error) {
			if err == nil {
				r.mu.Lock()
				r.m.CutBarrier(t.End)
				r.mu.Unlock()
			}
			done(err)
		},
	})
	if err == nil {
		r.m.CutQueued(t.End)
		r.cutTo = &t
		r.queuedPos = t.Pos
		r.queuedDigest = t.Digest
		r.queuedTime = t.LastAppend
		r.controls = countControls(&t)
	}
	return err
}

// closeWhenApplied waits until the sealed or dropped entry is applied, then closes the replica.
func (s *Store) closeWhenApplied(ctx context.Context, r *replica) error {
	if err := s.waitFor(ctx, r, func() bool { return r.endApplied }); err != nil {
		return err
	}
	return s.closeReplica(r)
}

// closeReplica closes the file of a replica that is sealed or dropped and forgets the replica: a
// sealed file is served by its own footer.
func (s *Store) closeReplica(r *replica) error {
	s.mu.Lock()
	if s.replicas[r.id] == r {
		delete(s.replicas, r.id)
		s.index.remove(r.id)
	}
	s.mu.Unlock()
	r.ioMu.Lock()
	defer r.ioMu.Unlock()
	r.mu.Lock()
	f := r.file
	r.file = nil
	r.mu.Unlock()
	if f == nil {
		return nil
	}
	if err := f.Close(); err != nil {
		return fmt.Errorf("close %s: %w", r.name, err)
	}
	return nil
}

func (s *Store) checkSealedAt(id storage.SegmentID, end storage.End, digest storage.Digest) error {
	f, err := s.sealed.Get(s.fs, id)
	if err != nil {
		return fmt.Errorf("seal: %w", err)
	}
	defer f.Release()
	if f.Summary.End != end || f.Summary.Digest != digest {
		return fmt.Errorf("seal %s at %d: it is sealed at %d: %w", id, end, f.Summary.End, storage.ErrConflict)
	}
	return nil
}

// writeFooter completes the file and makes it durable. A crash leaves either an unsealed file that
// the journal can recover, or a complete sealed file. Space is preallocated, so a full disk is not
// a write failure.
func (s *Store) writeFooter(r *replica, t *segment.Summary) error {
	footer := t.Footer()
	size := t.Pos + int64(len(footer))
	if err := s.awaitReservation(r, size); err != nil {
		return err
	}
	_, err := r.file.WriteAt(footer, t.Pos)
	if err == nil {
		err = r.file.Truncate(size) // gives back the rest of the reservation
	}
	r.reserved.Store(size)
	if err == nil {
		err = s.syncSealed(r)
	}
	if err != nil {
		return s.handleIOError(fmt.Errorf("complete %s: %w", r.name, err))
	}
	return nil
}

// Drop permanently removes a replica: it journals the drop, then removes the file and any empty
// directories. The caller must act on explicit metadata (a deleted topic or abandoned segment),
// never on its absence. Drop is idempotent. Errors: storage.ErrUnavailable (concurrent operation),
// ErrOverloaded, ErrDiskFull, ErrStorageFailed; it is safe to retry after each.
func (s *Store) Drop(ctx context.Context, id storage.SegmentID) error {
	if err := s.tryLockName(id); err != nil {
		return fmt.Errorf("drop %s: %w", id, err)
	}
	defer s.unlockName(id)
	if err := s.drop(ctx, id); err != nil {
		return fmt.Errorf("drop %s: %w", id, err)
	}
	return nil
}

func (s *Store) drop(ctx context.Context, id storage.SegmentID) error {
	r := s.lookup(id)
	if r == nil {
		if _, err := s.fs.Stat(layout.FileName(id)); vfs.IsNotExist(err) {
			return nil
		} else if err != nil {
			return err
		}
		// The segment is not live, but the journal may still have its sealed entry. Without a
		// dropped entry after that, layout.Verify would report the removed file as missing.
		err := s.await(ctx, func(done func(error)) error {
			return s.j.Append(journal.Entry{Kind: journal.KindDropped, Segment: id, Done: done})
		})
		if err != nil {
			return err
		}
		return s.removeFile(id)
	}
	if err := r.lockAdmin(ctx); err != nil {
		return err
	}
	defer r.unlockAdmin()
	// The dropped entry must be durable before the file is removed. Otherwise recovery would miss
	// the file, and report the replica as damaged.
	if err := s.dropLive(ctx, r); err != nil {
		return err
	}
	return s.removeFile(id)
}

// dropLive journals the drop of a live replica, waits until it is applied, and closes the replica.
// The caller holds admin and removes or replaces the file.
func (s *Store) dropLive(ctx context.Context, r *replica) error {
	if err := s.await(ctx, func(done func(error)) error { return s.queueDrop(r, done) }); err != nil {
		return err
	}
	return s.closeWhenApplied(ctx, r)
}

func (s *Store) queueDrop(r *replica, done func(error)) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	err := s.j.Append(journal.Entry{Kind: journal.KindDropped, Segment: r.id, Done: done})
	if err == nil {
		r.m.Drop()
		r.notifyWatchers()
	}
	return err
}

// removeFile removes the file of a dropped segment, and directories that are empty then.
func (s *Store) removeFile(id storage.SegmentID) error {
	defer s.sealed.Drop(id) // after the removal, so that the file cannot be cached again
	s.dirMu.Lock()
	defer s.dirMu.Unlock()
	// Finish here: a repeated Drop returns early once the file is gone.
	return s.retryWhileOutOfDescriptors(func() error { return s.removeWithEmptyParents(layout.FileName(id)) })
}

func (s *Store) removeWithEmptyParents(name string) error {
	if err := ignoreMissing(s.fs.Remove(name)); err != nil {
		return err
	}
	d := path.Dir(name)
	for d != layout.SegmentsDir {
		entries, err := s.fs.List(d)
		if err == nil && len(entries) > 0 {
			break
		}
		if err == nil {
			err = s.fs.Remove(d)
		}
		if ignoreMissing(err) != nil {
			return err
		}
		d = path.Dir(d)
	}
	return s.handleIOError(ignoreMissing(s.syncDir(d)))
}
