// Package rangelog stores the segment replicas of one broker. It combines the shared journal with
// the segment files, recovers them after a crash, and provides the replica operations: open,
// append, fence, seal, drop, read, verify and rebuild index.
//
// An append is acknowledged once it is durable in the journal. The applier goroutine then writes it
// to the segment file without fsync, which makes it readable. It delays small appends to write them
// together, until a reader or any other entry needs them. A checkpoint fsyncs the segment files and
// lets the journal recycle its own. Large appends are placed instead: whole blocks are fsynced
// in the segment file while earlier groups commit, and only the rest is journaled.
//
// Run owns the journal's pipeline and scrubber, the applier and the checkpointer. All methods are
// safe for concurrent use. The lock order is replica.admin, Store.applyMu, Store.mu, replica.mu,
// then the journal's lock. Only admin (one verification, seal or drop per replica), applyMu (some
// commit groups), dirMu and ioMu are held during I/O.
//
// After a crash, an open segment holds exactly its checkpointed data plus the journal's entries.
// Acknowledged fences, truncations, seals and drops persist. Sealed files are immutable.
package rangelog

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/openfiles"
)

// Config of a Store.
type Config struct {
	Journal journal.Config
	// DiskReserve is the free space in bytes below which client appends and new segments are
	// refused with storage.ErrDiskFull. 0: the smaller of 5 % of the file system and 2 GiB.
	DiskReserve uint64
	// CheckpointInterval is the maximum interval between checkpoints while there are changes.
	// Default 30 s.
	CheckpointInterval time.Duration
	// ReserveTimeout limits how long an append waits for preallocation, so that a hung disk does
	// not block all callers. Default 2 s.
	ReserveTimeout time.Duration
	// OpenFiles bounds the files of live segments that are open at a time. Default (0): a quarter
	// of what the process may open.
	OpenFiles int
	// HotBytes bounds the recently written data that stays in the page cache. Default 256 MiB.
	HotBytes int64
	// MustExist makes Open fail if the journal is missing.
	MustExist bool
}

// Deps are a Store's collaborators.
type Deps struct {
	FS     vfs.FS
	Logger *slog.Logger
	// NewJournalID is used if the directory has no journal yet.
	NewJournalID journal.ID
	// OnFound, if not nil, receives the journal's last commit group number before recovery writes
	// anything, for detecting a rolled-back disk. An error aborts Open.
	OnFound func(last uint64) error
	// OnFailed, if not nil, is called once when the first write or sync fails.
	OnFailed func(error)
	// OnBarrier, if not nil, receives each commit group's write latency. It must not block.
	OnBarrier func(took time.Duration)
}

// Store is the segment replicas of one data directory.
type Store struct {
	cfg   Config
	deps  Deps
	fs    vfs.FS
	files *openfiles.Pool
	j     *journal.Journal
	log   *slog.Logger

	mu           sync.RWMutex
	replicas     map[storage.SegmentID]*replica // live ones, and sealed or dropped ones until their file is closed
	busy         map[storage.SegmentID]struct{} // name locks of files being created, removed or repaired
	index        liveIndex                      // of replicas
	unsyncedDirs map[string]struct{}            // directories with entries that no SyncDir has made durable yet
	nextSealSync *syncBatch                     // waits for one of sealSyncs; nil if none does

	// applyMu is held while commit groups are applied and while a checkpoint is captured, so a
	// checkpoint never reflects part of a group.
	applyMu                sync.Mutex
	applied                uint64 // newest group that was applied
	hot                    hotPages
	changedSinceCheckpoint bool // checkpoint entries do not count

	placing      atomic.Bool // see SetLevel
	placeWorkers int         // 1 in tests that need a fixed order of file operations
	joinBuffers  sync.Pool   // of *[]byte

	verifying chan struct{} // limits the files that are verified at a time
	sealSyncs chan struct{} // see maxSealSyncs

	dirMu            sync.RWMutex // held exclusively to remove directories, which a new file may need
	applying         atomic.Bool  // the applier is running
	checkpointing    atomic.Bool
	diskFull         atomic.Bool
	refusedBytes     atomic.Int64 // size of the last refused preallocation; the disk is full until it fits
	reserving        atomic.Int64 // bytes being preallocated for client appends
	maxStep          atomic.Int64 // see LimitPreallocation; 0 until its first call
	keptFromRepairs  atomic.Int64 // see LimitRepairs
	repairBytes      atomic.Int64 // of the repairs that AdmitRepair has admitted
	lateReservations atomic.Int32 // preallocations that continue after their timeout
	failOnce         sync.Once
	failedSignal     chan struct{} // closed by fail
	sealed           reader.Cache
	recovered        RecoveryReport
}

// RecoveryReport says what Open found and did.
type RecoveryReport struct {
	Groups, Entries uint64
	Segments        int // live ones
	Damaged         map[storage.SegmentID]error
}

// replica is one segment replica that is not yet sealed, or was sealed by this process.
type replica struct {
	admin chan struct{} // semaphore for verifying, sealing and dropping

	header segment.Header
	raw    []byte // complete header bytes
	name   string // of the file

	nameDurable atomic.Bool // the file's directories are fsynced

	gathered []*journal.Entry // appends that are about to be written; guarded by Store.applyMu

	ioMu sync.RWMutex // keeps the file open: held shared over reads and syncs, exclusively to close it

	controlEnd atomic.Int64 // the file size that a control batch last had to wait for

	// The fields from here to awaited are adjacent, because every append uses them.
	id       storage.SegmentID
	reserved atomic.Int64

	mu          sync.Mutex
	reservation *reservation // nil if none is in progress
	file        vfs.File
	// m is the protocol state machine, which the simulator in storage/replication also runs.
	m replication.Replica
	// The queued fields describe the data passed to the journal, up to m.Queued().
	queuedPos    int64
	queuedDigest storage.Digest
	queuedTime   storage.Time // append time of the newest batch
	controls     uint64       // queued offsets without a record; 0 after a restart, until the file is verified
	waiters      []waiter
	awaited      bool // a reader was ahead of the durable end, so the next barrier wakes the watchers
	// summary is what the applier has written to the file.
	summary      segment.Summary
	fenceApplied bool
	live         bool // opened and not sealed or dropped, as applied; included in checkpoints
	endApplied   bool // a sealed or dropped entry was applied: the applier does not touch the file again
	dirty        bool // the file has bytes that no sync has covered

	cutTo    *segment.Summary // verified state after the queued truncation; nil once applied
	missing  error            // during replay: the file is shorter than the checkpoint says
	size     int64            // during recovery: the file's initial size
	watchers map[tasks.Waker]int
	hints    reader.Hints
}

// waiter waits for a barrier to cover end.
type waiter struct {
	end  storage.End
	done func(error)
}

func (s *Store) lookup(id storage.SegmentID) *replica {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.replicas[id]
}

// lookupLive returns the replica if it is neither sealed nor dropped.
func (s *Store) lookupLive(id storage.SegmentID) (*replica, error) {
	if r := s.lookup(id); r != nil {
		return r, nil
	}
	return nil, fmt.Errorf("segment %s: %w", id, s.notLiveError(id))
}

// notLiveError returns the error that explains why a segment has no live replica.
func (s *Store) notLiveError(id storage.SegmentID) error {
	s.mu.RLock()
	_, busy := s.busy[id]
	s.mu.RUnlock()
	if busy {
		return fmt.Errorf("it is being opened or dropped: %w", storage.ErrUnavailable)
	}
	f, err := s.sealed.Get(s.fs, id)
	switch {
	case err == nil:
		f.Release()
		return storage.ErrSealed
	case errors.Is(err, storage.ErrCorrupt):
		return fmt.Errorf("%w: %w", storage.ErrDamaged, err)
	}
	return err
}

// tryLockName reserves the right to make or remove the file of a segment.
func (s *Store) tryLockName(id storage.SegmentID) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, busy := s.busy[id]; busy {
		return fmt.Errorf("it is being opened or dropped: %w", storage.ErrUnavailable)
	}
	s.busy[id] = struct{}{}
	return nil
}

// Busy returns the ids of the replicas that are being opened, installed or dropped, in no order.
func (s *Store) Busy() []storage.SegmentID {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return slices.Collect(maps.Keys(s.busy))
}

func (s *Store) unlockName(id storage.SegmentID) {
	s.mu.Lock()
	delete(s.busy, id)
	s.mu.Unlock()
}

// handleIOError classifies a failed file system change. A full disk and descriptor exhaustion are
// transient; any other error permanently fails the store.
func (s *Store) handleIOError(err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, vfs.ErrNoSpace) {
		return fmt.Errorf("%w: %w", storage.ErrDiskFull, err)
	}
	if isOutOfDescriptors(err) {
		return err
	}
	s.fail(err)
	return fmt.Errorf("%w: %w", storage.ErrStorageFailed, err)
}

// isOutOfDescriptors reports whether err is descriptor exhaustion, which has no side effects and is
// retryable.
func isOutOfDescriptors(err error) bool {
	return errors.Is(err, vfs.ErrExhausted)
}

// retryWhileOutOfDescriptors retries do until it gets its file descriptors or the store fails.
func (s *Store) retryWhileOutOfDescriptors(do func() error) error {
	const pause = 100 * time.Millisecond
	for notified := false; ; notified = true {
		err := do()
		if !isOutOfDescriptors(err) {
			return err
		}
		if !notified {
			s.log.Warn("out of file descriptors; retrying", "error", err)
		}
		select {
		case <-time.After(pause):
		case <-s.failedSignal:
			return s.Failed()
		}
	}
}

// fail marks the store as permanently failed.
func (s *Store) fail(err error) {
	s.j.Fail(err)
	s.failOnce.Do(func() {
		close(s.failedSignal)
		s.log.Error("storage failed; this broker no longer accepts appends", "error", err)
		if s.deps.OnFailed != nil {
			s.deps.OnFailed(err)
		}
	})
}

// Failed returns the failure that ended this store's writing, or nil.
func (s *Store) Failed() error { return s.j.Failed() }

// Recovery returns what Open did.
func (s *Store) Recovery() RecoveryReport { return s.recovered }

// Stats returns the journal's counters.
func (s *Store) Stats() journal.Stats { return s.j.Stats() }

// IsDiskSlow is journal.Journal.IsDiskSlow.
func (s *Store) IsDiskSlow() bool { return s.j.IsDiskSlow() }

// DiskFull reports whether, at the last check, free space was below the reserve plus the last
// refused allocation. See also StayFullWithout.
func (s *Store) DiskFull() bool { return s.diskFull.Load() }

// CheckSpace updates DiskFull and returns the reserve, or 0 if free space is unknown. Run calls it
// every second.
func (s *Store) CheckSpace() (reserve uint64) {
	free, total, err := s.fs.Space(".")
	if err != nil {
		s.log.Warn("cannot determine free disk space", "error", err)
		return 0
	}
	reserve = s.reserve(total)
	full := free < reserve+uint64(s.refusedBytes.Load())
	if !full {
		s.refusedBytes.Store(0)
	}
	if full != s.diskFull.Swap(full) {
		s.log.Warn("disk space", "full", full, "free_bytes", free, "reserve_bytes", reserve)
	}
	return reserve
}

// leavesReserve reports whether the reserve stays free after the preallocations in progress.
func (s *Store) leavesReserve() bool {
	free, total, err := s.fs.Space(".")
	// If unknown, the allocation itself reports a full disk.
	return err != nil || free >= s.reserve(total)+uint64(s.reserving.Load())
}

// leavesHalfReserve is leavesReserve for control batches. The other half is for seals and metadata.
func (s *Store) leavesHalfReserve() bool {
	free, reserve, err := s.MeasureSpace()
	return err != nil || free >= reserve/2+uint64(s.reserving.Load())
}

// Reserve is the free space below which appends are refused, on a disk of total bytes.
func (c Config) Reserve(total uint64) uint64 { return cmp.Or(c.DiskReserve, min(total/20, 2<<30)) }

func (s *Store) reserve(total uint64) uint64 { return s.cfg.Reserve(total) }

// FreeBytes returns the free space beyond the reserve.
func (s *Store) FreeBytes() (_ uint64, known bool) {
	free, total, err := s.fs.Space(".")
	return free - min(free, s.reserve(total)), err == nil
}

// SpaceShortfall returns the bytes to free for free space to reach the given multiple of the
// reserve beyond the bytes of LimitRepairs, and for DiskFull to end. It returns 0 if unknown.
func (s *Store) SpaceShortfall(times uint64) uint64 {
	free, reserve, err := s.MeasureSpace()
	if err != nil {
		return 0
	}
	want := max(times*reserve+uint64(s.keptFromRepairs.Load()), reserve+uint64(s.refusedBytes.Load()))
	return want - min(want, free)
}

// Info is the public state of a replica.
type Info struct {
	ID      storage.SegmentID
	State   string // "open", "fenced", "sealed"
	Base    storage.Offset
	End     storage.End  // durable
	Written storage.End  // readable
	Bytes   int64        // header and batches
	Queued  int64        // Bytes, and those that have not reached the file yet
	First   storage.Time // append time of its first batch; 0: it has none
	Created storage.Time // from its header; 0 if that is unreadable
	Damaged error
	// Controls counts the offsets without a record. It can include a batch that is not durable yet.
	Controls uint64
}

// Info returns the state of one replica. storage.ErrUnknownSegment if it is not here.
func (s *Store) Info(id storage.SegmentID) (Info, error) {
	if r := s.lookup(id); r != nil {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.m.State() == replication.StateDropped {
			return Info{}, fmt.Errorf("segment %s: %w", id, storage.ErrUnknownSegment)
		}
		return Info{
			ID: id, State: r.m.State().String(), Base: r.header.Base, End: r.m.Durable(), Written: r.summary.End,
			Bytes: r.summary.Pos, Queued: r.queuedPos, First: r.summary.FirstAppend, Damaged: r.m.Damaged(),
			Controls: r.controls, Created: r.header.CreateTime,
		}, nil
	}
	sf, err := s.sealed.Get(s.fs, id)
	if err != nil {
		return Info{}, err
	}
	defer sf.Release()
	t := sf.Summary
	return Info{
		ID: id, State: "sealed", Base: t.Base, End: t.End, Written: t.End, Bytes: t.Pos, Queued: t.Pos,
		First: t.FirstAppend, Controls: countControls(&t), Created: sf.Created,
	}, nil
}

// DurableEnd returns the end of a live replica's durable batches, or 0 if the segment has no
// readable one here. It does no I/O.
func (s *Store) DurableEnd(id storage.SegmentID) storage.End {
	r := s.lookup(id)
	if r == nil {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.m.Damaged() != nil || r.m.Unverified() {
		return 0
	}
	return r.m.Durable()
}

// WrittenEnd returns the end of the batches in the file of an open replica. ok is false if the
// segment has none here. It does no I/O.
func (s *Store) WrittenEnd(id storage.SegmentID) (_ storage.End, ok bool) {
	r := s.lookup(id)
	if r == nil {
		return 0, false
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.summary.End, r.m.State() == replication.StateOpen
}

// countControls returns the number of offsets without a record, in a summary of all batches.
func countControls(t *segment.Summary) uint64 { return uint64(t.End.Next()-t.Base) - t.DataRecords }

// Live returns the ids of the replicas that are neither sealed nor dropped, in no order.
func (s *Store) Live() []storage.SegmentID {
	s.mu.RLock()
	defer s.mu.RUnlock()
	out := make([]storage.SegmentID, 0, len(s.replicas))
	for id, r := range s.replicas {
		r.mu.Lock()
		if r.m.State() < replication.StateSealed {
			out = append(out, id)
		}
		r.mu.Unlock()
	}
	return out
}

// IsLive reports whether Live would include id.
func (s *Store) IsLive(id storage.SegmentID) bool {
	r := s.lookup(id)
	if r == nil {
		return false
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.m.State() < replication.StateSealed
}

// List returns the segment ids that this directory holds a file of, in no order. It reads names
// only.
func (s *Store) List() ([]storage.SegmentID, error) {
	var out []storage.SegmentID
	err := layout.Walk(s.fs, func(id storage.SegmentID) { out = append(out, id) })
	return out, err
}

// ListTopic is List for one topic.
func (s *Store) ListTopic(topic storage.TopicUID) ([]storage.SegmentID, error) {
	var out []storage.SegmentID
	err := layout.WalkTopic(s.fs, topic, func(id storage.SegmentID) { out = append(out, id) })
	return out, err
}

// ListRange is List for one range.
func (s *Store) ListRange(r storage.RangeID) ([]storage.SegmentID, error) {
	var out []storage.SegmentID
	err := layout.WalkRange(s.fs, r, func(id storage.SegmentID) { out = append(out, id) })
	return out, err
}

// Close closes all files. Run must have returned.
func (s *Store) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	errs := []error{s.j.Close(), s.sealed.Close()}
	for _, r := range s.replicas {
		if r.file != nil {
			errs = append(errs, r.file.Close())
		}
	}
	s.replicas = nil
	return errors.Join(errs...)
}
