package rangelog

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
)

const (
	firstReserve = 64 << 10 // of a new segment's file; then it doubles
	maxReserve   = 16 << 20
)

// ErrNoRoom is returned by QueueInRoom when the caller must call MakeRoom first.
var ErrNoRoom = errors.New("no space is reserved for the batch")

// Create opens a replica from the coordinator's encoded header. done is called when the open entry
// is durable. Create is idempotent for the same header; a different header fails with
// storage.ErrConflict. Other errors: storage.ErrDiskFull, ErrStorageFailed, ErrSealed, ErrDamaged
// (an unexpected file exists), ErrUnavailable (concurrent create or drop), ErrOverloaded,
// ErrCorrupt (header). On error, recovery will not see the replica.
func (s *Store) Create(header []byte, done func(error)) error {
	if s.diskFull.Load() {
		return fmt.Errorf("open replica: %w", storage.ErrDiskFull)
	}
	return s.createWithinLimit(header, done)
}

// CreateInReserve is Create for a replica that a control batch needs. It also works on a full disk,
// while half of the reserve is free.
func (s *Store) CreateInReserve(header []byte, done func(error)) error {
	if !s.leavesHalfReserve() {
		return fmt.Errorf("open replica: %w", storage.ErrDiskFull)
	}
	return s.createWithinLimit(header, done)
}

func (s *Store) createWithinLimit(header []byte, done func(error)) error {
	if limit := s.j.MaxCheckpointSegments(); s.liveCount() >= limit-limit/16 {
		// Leave room for the stubs that Fence creates.
		return fmt.Errorf("open replica: %w", s.tooManySegmentsError())
	}
	return s.create(header, firstReserve, done)
}

func (s *Store) create(header []byte, reserve int64, done func(error)) error {
	h, n, err := segment.ParseHeader(header)
	if err != nil {
		return fmt.Errorf("open replica: %w", err)
	}
	if n != len(header) {
		return fmt.Errorf("open replica %s: %d bytes after the header: %w", h.ID, len(header)-n, storage.ErrInvalid)
	}
	if err := s.Failed(); err != nil {
		return err
	}
	if old := s.lookup(h.ID); old != nil {
		return old.handleRepeatedCreate(header, done)
	}
	if err := s.tryLockName(h.ID); err != nil {
		return fmt.Errorf("open replica %s: %w", h.ID, err)
	}
	defer s.unlockName(h.ID)
	if old := s.lookup(h.ID); old != nil { // created concurrently
		return old.handleRepeatedCreate(header, done)
	}
	raw := append([]byte(nil), header...)
	h, _, err = segment.ParseHeader(raw) // a header's slices alias its bytes
	if err != nil {
		return fmt.Errorf("open replica: %w", err)
	}
	r := newReplica(h, raw)
	if err := s.initFile(r, max(reserve, int64(len(raw)))); err != nil {
		return fmt.Errorf("open replica %s: %w", h.ID, err)
	}
	// The replica exists only once its open entry is durable, and recovery recreates the file from
	// that entry. An earlier crash leaves at most a file with a header, which reuseFile accepts.
	if err := s.queueOpen(r, done); err != nil {
		return fmt.Errorf("open replica %s: %w", h.ID, errors.Join(err, s.discardUnopened(r)))
	}
	return nil
}

// tooManySegmentsError reports that another segment would not fit in a checkpoint.
func (s *Store) tooManySegmentsError() error {
	return fmt.Errorf("this broker has reached its limit of %d open segments: use fewer topics or ranges, "+
		"or add brokers: %w", s.liveCount(), storage.ErrOverloaded)
}

// queueOpen registers the replica and queues its open entry atomically, so that no append can
// precede it.
func (s *Store) queueOpen(r *replica, done func(error)) error {
	s.mu.Lock()
	if len(s.replicas) >= s.j.MaxCheckpointSegments() {
		s.mu.Unlock()
		return s.tooManySegmentsError()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	s.replicas[r.id] = r
	s.index.add(r.id)
	s.mu.Unlock()
	err := s.j.Append(journal.Entry{Kind: journal.KindOpen, Segment: r.id, Data: r.raw, Done: func(err error) {
		r.markDurable(storage.EndBefore(r.header.Base), err)
		done(err)
	}})
	if err != nil {
		r.m.Drop()
	}
	return err
}

// discardUnopened removes a replica whose open entry was rejected. This is safe because no entry
// refers to it and the caller created its file.
func (s *Store) discardUnopened(r *replica) error {
	return errors.Join(s.closeReplica(r), ignoreMissing(s.fs.Remove(r.name)))
}

func ignoreMissing(err error) error {
	if vfs.IsNotExist(err) {
		return nil
	}
	return err
}

// newReplica returns an empty replica. It retains raw.
func newReplica(h segment.Header, raw []byte) *replica {
	t := segment.NewSummary(h, len(raw))
	return &replica{admin: make(chan struct{}, 1), id: h.ID, header: h, raw: raw, name: layout.FileName(h.ID),
		m: replication.NewReplica(h.Base), queuedPos: t.Pos, summary: t}
}

func (r *replica) handleRepeatedCreate(header []byte, done func(error)) error {
	r.mu.Lock()
	switch {
	case r.m.State() == replication.StateDropped:
		r.mu.Unlock()
		return fmt.Errorf("open replica %s: it was dropped: %w", r.id, storage.ErrUnknownSegment)
	case string(r.raw) != string(header):
		r.mu.Unlock()
		return fmt.Errorf("open replica %s with another header: %w", r.id, storage.ErrConflict)
	case r.m.State() == replication.StateSealed:
		r.mu.Unlock()
		return fmt.Errorf("open replica %s: %w", r.id, storage.ErrSealed)
	case !r.m.OpenDurable():
		r.waiters = append(r.waiters, waiter{storage.EndBefore(r.header.Base), done})
		r.mu.Unlock()
		return nil
	}
	r.mu.Unlock()
	done(nil)
	return nil
}

// initFile creates the file and writes its header, without fsync. Called with the name locked.
func (s *Store) initFile(r *replica, reserve int64) error {
	f, err := s.newFile(r)
	if err != nil {
		return err
	}
	if err = f.Allocate(0, reserve); err == nil {
		_, err = f.WriteAt(r.raw, 0)
	}
	if err != nil {
		return errors.Join(s.handleIOError(err), f.Close(), ignoreMissing(s.fs.Remove(r.name)))
	}
	r.file = s.files.Add(r.name, f, true)
	r.reserved.Store(reserve)
	s.mu.Lock()
	for d := path.Dir(r.name); d != "."; d = path.Dir(d) {
		s.unsyncedDirs[d] = struct{}{}
	}
	s.unsyncedDirs["."] = struct{}{}
	s.mu.Unlock()
	return nil
}

func (s *Store) newFile(r *replica) (vfs.File, error) {
	s.dirMu.RLock()
	defer s.dirMu.RUnlock()
	if err := s.fs.MkdirAll(path.Dir(r.name)); err != nil {
		return nil, s.handleIOError(err)
	}
	f, err := s.files.Open(s.fs.Create, r.name)
	if errors.Is(err, fs.ErrExist) {
		return s.reuseFile(r)
	}
	return f, s.handleIOError(err)
}

// reuseFile opens an existing file that the journal does not know. It reuses the file only if it
// holds at most a header, as left by a failed open. Any other file is preserved: it is a sealed
// segment, possibly with a corrupt footer, or a dropped one awaiting removal.
func (s *Store) reuseFile(r *replica) (vfs.File, error) {
	f, err := s.files.Open(s.fs.OpenWrite, r.name)
	if err != nil {
		return nil, err
	}
	size, err := f.Size()
	if err == nil && size > int64(len(r.raw)) {
		if err = s.checkSealedFile(r.id); err == nil {
			err = storage.ErrSealed
		}
	}
	if err == nil {
		err = s.handleIOError(f.Truncate(0))
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// checkSealedFile returns storage.ErrDamaged unless the segment's file opens as a sealed segment.
func (s *Store) checkSealedFile(id storage.SegmentID) error {
	f, err := reader.Open(s.fs, id)
	if err != nil {
		return fmt.Errorf("%w: an unexpected segment file already exists: %w", storage.ErrDamaged, err)
	}
	return f.File.Close()
}

// Append queues a stamped batch. done is called once the batch is durable, or with
// storage.ErrStorageFailed if the outcome is unknown. A batch entirely below the replica's end is a
// retry, and is acknowledged when its end is durable. b must not change until done is called. Both
// CRCs are always checked, so that the digest covers only verified bytes (INV-S14). done must not
// block and may be called before Append returns.
//
// A returned error means that nothing was queued: storage.ErrGap, ErrFenced, ErrSealed,
// ErrUnknownSegment, ErrStaleBoot (opened before a restart), ErrDamaged, ErrDiskFull,
// ErrOverloaded, ErrUnavailable (being opened or sealed), ErrStorageFailed, ErrCorrupt, ErrInvalid.
func (s *Store) Append(id storage.SegmentID, h *batch.Header, b []byte, done func(error)) error {
	defer s.Flush()
	return s.Queue(id, h, b, done)
}

// Queue is Append for one of several batches that share an fsync. Its write may wait for Flush.
func (s *Store) Queue(id storage.SegmentID, h *batch.Header, b []byte, done func(error)) error {
	return s.verifyAndAppend(id, replication.FromPrimary, h, b, done)
}

// Flush starts the write of the queued batches. It does not wait for it.
func (s *Store) Flush() { s.j.Flush() }

// QueueInRoom is Queue for a primary, which holds a lock and has verified the batch on arrival.
// It does no I/O, and returns ErrNoRoom where the segment's file has no room for the batch.
func (s *Store) QueueInRoom(id storage.SegmentID, h *batch.Header, b []byte, done func(error)) error {
	return s.appendBatch(id, replication.FromPrimary, h, b, done, func(*replica, int64) error { return ErrNoRoom })
}

// MakeRoom preallocates n bytes after the queued data. A concurrent append may use them first.
// Errors: storage.ErrDiskFull, ErrOverloaded (slow or hung disk), ErrStorageFailed, and those for a
// segment that is not live.
func (s *Store) MakeRoom(id storage.SegmentID, n int) error {
	r, err := s.lookupLive(id)
	if err != nil {
		return fmt.Errorf("reserve space: %w", err)
	}
	r.mu.Lock()
	need := r.queuedPos + int64(n)
	r.mu.Unlock()
	if need <= r.reserved.Load() {
		return nil
	}
	if err := s.awaitReservation(r, need); err != nil {
		return fmt.Errorf("reserve space in %s: %w", id, err)
	}
	return nil
}

// AppendRecovered is Append for a batch that the seal protocol copies to a fenced replica. It
// copies b, because a canceled seal does not wait for done.
func (s *Store) AppendRecovered(id storage.SegmentID, h *batch.Header, b []byte, done func(error)) error {
	return s.verifyAndAppend(id, replication.FromSealer, h, bytes.Clone(b), done)
}

func (s *Store) verifyAndAppend(
	id storage.SegmentID, from replication.Origin, h *batch.Header, b []byte, done func(error),
) error {
	if err := verifyBatch(h, b); err != nil {
		return fmt.Errorf("append to %s: %w", id, err)
	}
	return s.appendBatch(id, from, h, b, done, s.awaitReservation)
}

func (s *Store) appendBatch(
	id storage.SegmentID, from replication.Origin, h *batch.Header, b []byte, done func(error),
	grow func(*replica, int64) error,
) error {
	if err := s.Failed(); err != nil { // retries are not acknowledged either
		return fmt.Errorf("append to %s: %w", id, err)
	}
	r, err := s.lookupLive(id)
	if err != nil {
		return fmt.Errorf("append: %w", err)
	}
	// A control batch has a producer table, which lets an earlier segment be deleted.
	isControl := h.Kind == batch.KindControl
	if from == replication.FromPrimary && s.diskFull.Load() && !isControl {
		return fmt.Errorf("append to %s: %w", id, storage.ErrDiskFull)
	}
	for {
		need, err := s.tryAppendBatch(r, from, h, b, done)
		if err == nil && need > 0 {
			if isControl {
				r.controlEnd.Store(need)
			}
			err = grow(r, need)
		} else if err == nil {
			return nil
		}
		if err != nil {
			return fmt.Errorf("append to %s: %w", id, err)
		}
	}
}

func verifyBatch(h *batch.Header, b []byte) error {
	got, err := batch.Verify(b)
	if err == nil && got != *h {
		err = fmt.Errorf("header does not match the batch: %w", storage.ErrInvalid)
	}
	return err
}

// tryAppendBatch queues the batch, or returns the file size that must be preallocated first.
func (s *Store) tryAppendBatch(
	r *replica, from replication.Origin, h *batch.Header, b []byte, done func(error),
) (need int64, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	end := h.End()
	step, err := r.m.CheckAppend(from, h.Base, end)
	if err != nil {
		return 0, err
	}
	if step != replication.StepQueue {
		// This is a retry, and the original may still be waiting for its fsync (INV-D15).
		r.whenDurable(end, done)
		return 0, nil
	}
	pos := r.queuedPos + int64(len(b))
	if pos > r.reserved.Load() {
		return pos, nil
	}
	digest := segment.Chain(r.queuedDigest, b)
	e := journal.Entry{Kind: journal.KindAppend, Segment: r.id, Data: b, Done: func(err error) {
		r.markDurable(end, err)
		done(err)
	}}
	e.More = from == replication.FromPrimary
	switch {
	case from == replication.FromSealer:
		e.Kind = journal.KindRecovered
	case s.placing.Load() && r.m.OpenDurable():
		// An extent allows the journal to write the batch directly to the segment file. That must
		// wait until the open entry is durable: after a crash, data in a file that the journal does
		// not know would count as damage.
		e.Extent = journal.Extent{Span: journal.Span{From: r.queuedPos, To: pos}, End: end, Digest: digest}
	}
	// r.mu is held from CheckAppend until the state is updated, so batches enter the journal in
	// offset order, and no fence can come between the check and the entry. The state changes only
	// if the journal accepts the entry.
	if err := s.j.Append(e); err != nil {
		return 0, err
	}
	r.m.Extended(end)
	r.queuedPos, r.queuedDigest, r.queuedTime = pos, digest, h.AppendTime
	r.controls += h.CountUnused()
	return 0, nil
}

// whenDurable calls done once end is durable, immediately if it already is. Called with mu held.
func (r *replica) whenDurable(end storage.End, done func(error)) {
	if r.m.Replayed(end) == replication.StepWait {
		r.waiters = append(r.waiters, waiter{end, done})
		return
	}
	r.mu.Unlock() // never hold a lock during a callback
	done(nil)
	r.mu.Lock()
}

// markDurable advances the durable end and completes the waiters it covers, or fails them all if
// err is set. The journal's writer calls it in order.
func (r *replica) markDurable(end storage.End, err error) {
	r.mu.Lock()
	if err == nil {
		r.m.Barrier(end)
		if r.awaited {
			r.awaited = false
			r.notifyWatchers()
		}
	}
	var ready []waiter
	keep := r.waiters[:0]
	for _, w := range r.waiters {
		if err != nil || w.end <= r.m.Durable() {
			ready = append(ready, w)
		} else {
			keep = append(keep, w)
		}
	}
	r.waiters = keep
	r.mu.Unlock()
	for _, w := range ready {
		w.done(err)
	}
}

// reservation is a preallocation in progress.
type reservation struct {
	began time.Time
	done  chan struct{}
	err   error // once done is closed
	late  bool  // it counts in Store.lateReservations; guarded by the replica's mu
}

// awaitReservation preallocates up to need, or waits for the preallocation in progress. It returns
// storage.ErrOverloaded once the preallocation has taken ReserveTimeout. While any preallocation is
// past its timeout, it waits only briefly, so that the waits of a request with many segments do not
// add up.
func (s *Store) awaitReservation(r *replica, need int64) error {
	r.mu.Lock()
	pending := r.reservation
	if pending == nil {
		pending = &reservation{began: time.Now(), done: make(chan struct{})}
		r.reservation = pending
		go func() { // outlives the call only if the disk hangs, which cannot be canceled
			pending.err = s.reserveUpTo(r, need)
			r.mu.Lock()
			r.reservation = nil
			if pending.late {
				s.lateReservations.Add(-1)
			}
			r.mu.Unlock()
			close(pending.done)
		}()
	}
	r.mu.Unlock()
	timeout := cmp.Or(s.cfg.ReserveTimeout, 2*time.Second)
	isDiskHung := s.lateReservations.Load() > 0
	if isDiskHung {
		timeout /= 200
	}
	timer := time.NewTimer(time.Until(pending.began.Add(timeout)))
	defer timer.Stop()
	select {
	case <-pending.done:
		return pending.err
	case <-timer.C:
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	// The preallocation counts as late until it returns. A shortened timeout is no evidence of a
	// hung disk, so it does not count.
	if r.reservation == pending && !pending.late && !isDiskHung {
		pending.late = true
		s.lateReservations.Add(1)
	}
	return fmt.Errorf("disk space allocation timed out after %v: %w", timeout, storage.ErrOverloaded)
}

// reserveUpTo preallocates at least need bytes, in doubling steps, so that a full disk fails here
// and never in a write. Calls must not overlap.
func (s *Store) reserveUpTo(r *replica, need int64) error {
	r.ioMu.RLock()
	defer r.ioMu.RUnlock()
	have := r.reserved.Load()
	if need <= have {
		return nil
	}
	if r.file == nil {
		return fmt.Errorf("it was just sealed or dropped: %w", storage.ErrUnavailable)
	}
	step := min(max(have, firstReserve), cmp.Or(s.maxStep.Load(), maxReserve))
	var err error
	for _, want := range []int64{max(need, have+step), need} { // fall back to the minimum
		if err = s.allocate(r, have, want); err == nil {
			r.reserved.Store(want)
			return nil
		}
		if !errors.Is(err, vfs.ErrNoSpace) {
			break
		}
	}
	return s.handleIOError(err)
}

// allocate preallocates the file from have to want. The seal protocol, which recovers acknowledged
// data, may use the disk reserve, and a control batch may use half of it. A replica that catches up
// after its seal is limited by AdmitRepair instead. Free space is checked on every call, because a
// fast disk can fill gigabytes between periodic checks.
func (s *Store) allocate(r *replica, have, want int64) error {
	r.mu.Lock()
	isClientAppend := r.m.State() == replication.StateOpen
	r.mu.Unlock()
	if isClientAppend {
		n := want - have
		defer s.reserving.Add(-n)
		s.reserving.Add(n) // leavesReserve counts this allocation and concurrent ones
		fitsAsControl := want <= r.controlEnd.Load() && s.leavesHalfReserve()
		if !fitsAsControl && !s.leavesReserve() {
			s.refusedBytes.Store(n)
			return fmt.Errorf("only the disk reserve is free: %w", vfs.ErrNoSpace)
		}
	}
	return r.file.Allocate(have, want-have)
}
