// Package journal is the broker's write-ahead log, shared by all open segments. It uses group
// commit: one barrier (an fsync or a synchronous direct write) makes the entries of many segments
// durable. In this package, "group" means such a commit group.
//
// Groups pass through a pipeline. Append fills them; it is safe for concurrent use, and neither
// copies data nor does I/O. Builders place, copy and checksum several groups concurrently. The
// writer, which alone accesses the current file, commits them in order. A single consumer receives
// the durable groups from Await and TryNext. Run owns the builders, the writer, and a goroutine
// that preallocates files.
//
// After a crash, the journal holds every entry whose Done was called with nil, in append order, and
// possibly some later entries. Of large appends it holds only the edges and the location; see
// Placer. FORMAT.md specifies the layout and the numbered recovery steps.
//
// The first failed write or barrier is permanent: every later Append fails with
// storage.ErrStorageFailed (INV-D8).
package journal

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// Config sizes a journal.
type Config struct {
	// FileBytes is the size of one file; files are written in full once and then recycled. Default
	// (0) 64 MiB; at least 16 MiB outside tests (a group of one largest batch must fit).
	FileBytes int64
	// MaxBytes is the space in files at which client appends are refused. A checkpoint is due at
	// half of it. Default 1 GiB.
	MaxBytes int64
	// Reserve is the number of bytes that preallocation leaves free on the disk. Only the spare
	// file, which fencing and sealing depend on, may use them. Default 0.
	Reserve uint64
	// MaxPending bounds the bytes that were appended and not yet applied to the segment files
	// (Applied). Default 64 MiB.
	MaxPending int64
	// GroupBytes is where a group stops growing; one larger entry makes a group of its own. Default
	// 4 MiB, at most what one file holds.
	GroupBytes int
	// PlaceBytes is the smallest Extent.Body that is worth a barrier of its own. Default 128 KiB.
	PlaceBytes int64
	// IdleClose is the idle time after which the writer appends an empty group, so that corruption
	// of the last group can be distinguished from a torn write. Default 50 ms.
	IdleClose time.Duration
}

func (c *Config) setDefaults() {
	set := func(v *int64, d int64) {
		if *v == 0 {
			*v = d
		}
	}
	set(&c.FileBytes, 64<<20)
	set(&c.MaxBytes, 1<<30)
	set(&c.MaxPending, 64<<20)
	set(&c.PlaceBytes, sizes.Get[int64]("journal.place-bytes", 128<<10))
	if c.GroupBytes == 0 {
		c.GroupBytes = sizes.Get("journal.group-bytes", 4<<20)
	}
	if c.IdleClose == 0 {
		c.IdleClose = 50 * time.Millisecond
	}
}

// Validate reports all invalid settings.
func (c Config) Validate() error {
	c.setDefaults()
	var errs []error
	if !validFileBytes(c.FileBytes) {
		errs = append(errs, fmt.Errorf("journal file size %d: want a multiple of %d between %d and %d: %w",
			c.FileBytes, blockSize, minFileBytes, maxFileBytes, storage.ErrInvalid))
	}
	if c.MaxPending < 0 || c.GroupBytes < 0 || c.PlaceBytes < 0 || c.IdleClose < 0 {
		errs = append(errs, fmt.Errorf("journal setting below zero: %w", storage.ErrInvalid))
	}
	if c.MaxBytes < 4*c.FileBytes {
		errs = append(errs, fmt.Errorf("journal cap %d: want at least four files of %d: %w",
			c.MaxBytes, c.FileBytes, storage.ErrInvalid))
	}
	return errors.Join(errs...)
}

// Entry is one journal record.
type Entry struct {
	Kind    Kind
	Segment storage.SegmentID
	// Data must not change until Done is called. The consumer gets a copy, which it owns until it
	// calls Applied.
	Data []byte
	// Extent, if set, locates a KindAppend in its segment file and allows the Placer to write it
	// there. All later appends of the segment must have one too.
	Extent Extent
	// Headers is set for the consumer of a KindPlaced: the headers of its batches, concatenated.
	Headers []byte
	// More lets a small entry wait for the next Flush or entry without More, to share its barrier.
	More bool
	// Done, if not nil, is called once by the writer, in append order: with nil after the barrier,
	// or with storage.ErrStorageFailed if durability is unknown. It must not block and may call
	// Append.
	Done func(error)
}

// Group is a durable commit group, as returned by TryNext.
type Group struct {
	Number  uint64
	Entries []Entry
	Bytes   int64  // of the appended data, placed bytes included
	lent    *group // owns the entries' buffer; nil if the data was copied
}

// Stats are counters since Open, and gauges.
type Stats struct {
	Groups, Entries, Bytes uint64 // written; Bytes on the device, padding included
	Appended               uint64 // bytes of client appends that were queued
	Placed                 uint64 // bytes of them that were written only to segment files
	Barriers               uint64 // device barriers: one per group and placed run, two per prepared file
	LastGroup              uint64 // number of the newest durable group
	FilesInUse, FilesFree  int
	Pending                int64 // bytes appended and not yet applied
	Direct                 bool  // the O_DIRECT|O_DSYNC path is in use
}

// maxLent is how many groups of any size the consumer may hold with the buffers they were written
// from. Beyond that, it gets a copy of each group that fills less than a quarter of its buffer, and
// of all groups while it lags.
const maxLent = 3

// Journal is an open journal. See the package comment for its goroutines.
type Journal struct {
	cfg Config
	fs  vfs.FS
	dir string
	id  ID

	keepFree atomic.Uint64 // see KeepFree

	wake  chan struct{} // the writer has something to do
	build chan struct{} // a builder has something to do
	prep  chan struct{} // a file should be prepared
	ready chan struct{} // a durable group waits for the consumer

	scrubbing chan struct{} // semaphore for Scrub

	mu           sync.Mutex
	built        sync.Cond // on mu: a build has finished
	queue        pipeline
	spare        []*group
	spareBytes   int     // of their buffers
	lent         int     // buffers that the consumer holds
	lentBytes    int     // their size
	durable      []Group // for the consumer
	gathered     int64   // bytes in durable
	needed       uint64  // the consumer must not delay the groups up to this one
	pending      int64
	failed       error
	closed       bool
	writing      bool
	prepErr      error
	unopenedFile string // renamed but not yet opened; owned by prepareLoop
	current      *file  // written by the writer only; nil until the first group
	inUse        []*file
	free         []*file
	seq          uint64 // number of the newest group handed to the device
	fileSeq      int
	stats        Stats
	rotating     bool // the next group starts another file
	lastEmpty    bool // the newest group is an empty one

	onWritten func(took time.Duration) // see ObserveWrites
	place     Placer
}

// file is one journal file.
type file struct {
	name   string
	f      vfs.File
	direct bool   // a write is durable when it returns
	pos    int64  // first block that no group occupies or is being written to
	first  uint64 // group numbers it holds; 0 if none that matters
	last   uint64

	// Records can lie before these positions: used for those written since the last scrub began,
	// and stale for earlier ones.
	used, stale int64
	// zeroed, if not nil, is closed when Scrub's write ends. It is set only while the file is free.
	zeroed chan struct{}
}

// Append queues an entry after all earlier ones. It does no I/O. When the journal is full, a client
// append (KindAppend) fails with storage.ErrOverloaded or storage.ErrDiskFull; other kinds may use
// the spare file. On error the entry was not queued.
func (j *Journal) Append(e Entry) error {
	if len(e.Data) > maxEntryData {
		return fmt.Errorf("journal entry of %d bytes, limit %d: %w", len(e.Data), maxEntryData, storage.ErrTooLarge)
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.failed != nil {
		return j.failed
	}
	if j.closed {
		return fmt.Errorf("journal: %w", storage.ErrClosed)
	}
	// Backpressure applies only to client appends, so that an overloaded broker can still fence and
	// seal. An append is always accepted if nothing is pending, whatever its size.
	exceedsPendingLimit := j.pending > 0 && j.pending+int64(len(e.Data)) > j.cfg.MaxPending
	if e.Kind == KindAppend && exceedsPendingLimit {
		return fmt.Errorf("%d bytes wait to be written to segment files: %w", j.pending, storage.ErrOverloaded)
	}
	entrySize := entryHeaderSize + len(e.Data)
	if limit := j.cfg.FileBytes - blockSize - groupHeaderSize; int64(entrySize) > limit {
		return fmt.Errorf("journal entry of %d bytes in files of %d: %w",
			entrySize, j.cfg.FileBytes, storage.ErrTooLarge)
	}
	// The room must be checked before the entry is queued. The writer cannot refuse an entry later:
	// if it runs out of files, the journal fails permanently.
	g := j.queue.findTailWithRoom(entrySize)
	groupSize := entrySize
	if g != nil {
		groupSize += g.maxSize
	} else {
		groupSize += groupHeaderSize
	}
	if !j.hasRoom(g, roundUp(groupSize), e.Kind) {
		j.signal(j.prep)
		if j.prepErr != nil {
			return fmt.Errorf("journal: %w", j.prepErr)
		}
		return fmt.Errorf("journal is full until a checkpoint frees files: %w", storage.ErrOverloaded)
	}
	if g == nil {
		g = j.queueGroup()
	}
	g.add(e)
	g.countRun(&e, j.cfg.PlaceBytes)
	j.pending += int64(len(e.Data))
	if e.Kind == KindAppend {
		j.stats.Appended += uint64(len(e.Data))
	}
	if !e.More || g.bytes >= maxHeldBytes {
		j.wakeWorker()
	}
	return nil
}

// maxHeldBytes is the size from which a group does not wait for Flush.
const maxHeldBytes = 256 << 10

// Flush starts the write of the entries that were appended with More.
func (j *Journal) Flush() {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.wakeWorker()
}

// wakeWorker wakes the writer if it is idle, and otherwise a builder if there is work for one.
// Called with mu held.
func (j *Journal) wakeWorker() {
	if !j.writing && len(j.queue.groups) > 0 {
		j.signal(j.wake)
	} else if j.queue.canStartEarly() {
		j.signal(j.build)
	}
}

// hasRoom reports whether the queued groups fit in the existing files once tail (or a new group)
// grows to size. Client appends must leave a whole file for fences, seals and drops. Those must
// leave a quarter of a file for a checkpoint, which is the only way to free space. Called with mu
// held.
func (j *Journal) hasRoom(tail *group, size int, kind Kind) bool {
	room := int64(0)
	if j.current != nil && !j.rotating {
		room = j.cfg.FileBytes - j.current.pos
	}
	freeFiles := len(j.free)
	if kind == KindAppend {
		// Set the spare file aside.
		if freeFiles--; freeFiles < 0 {
			return false
		}
		if j.usedBytes() > j.cfg.MaxBytes-j.cfg.FileBytes {
			// Another file would exceed MaxBytes, so only the rest of the current file counts.
			freeFiles = 0
		}
	}
	// fit assigns space to a group of n bytes as chooseFile will. A group never spans two files, so
	// the rest of a file stays unused if the group does not fit there.
	fit := func(n int64) bool {
		if n > room {
			if freeFiles--; freeFiles < 0 {
				return false
			}
			room = j.cfg.FileBytes - blockSize
		}
		room -= n
		return room >= 0
	}
	for _, g := range j.queue.groups {
		if g != tail && !fit(int64(roundUp(g.maxSize))) {
			return false
		}
	}
	if !fit(int64(size)) {
		return false
	}
	// A client append has left the whole spare file, and a checkpoint may use all remaining space.
	leavesRoomForCheckpoint := freeFiles > 0 || room >= j.cfg.FileBytes/4
	return kind == KindAppend || kind == KindCheckpoint || leavesRoomForCheckpoint
}

func (j *Journal) usedBytes() int64 { return int64(len(j.inUse)) * j.cfg.FileBytes }

// queueGroup adds an empty group to the pipeline. Called with mu held.
func (j *Journal) queueGroup() *group {
	g := j.newGroup()
	j.queue.groups = append(j.queue.groups, g)
	return g
}

func (j *Journal) newGroup() *group {
	if n := len(j.spare); n > 0 {
		g := j.spare[n-1]
		j.spare, j.spareBytes = slices.Delete(j.spare, n-1, n), j.spareBytes-len(g.buf)
		return g
	}
	return &group{maxSize: groupHeaderSize}
}

func (j *Journal) signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Run writes groups until ctx is done, flushes the queue, and waits for its goroutines. It returns
// the storage failure, if any.
func (j *Journal) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	prepareCtx, stopPreparing := context.WithCancel(ctx)
	defer stopPreparing()
	wg.Go(func() { j.prepareLoop(prepareCtx) })
	for range maxBuilding {
		wg.Go(func() { j.buildLoop(prepareCtx) })
	}
	idle := time.NewTimer(j.cfg.IdleClose)
	defer idle.Stop()
	for {
		wrote, err := j.WriteGroup()
		if err != nil {
			return err
		}
		if wrote {
			idle.Reset(j.cfg.IdleClose)
			continue
		}
		select {
		case <-j.wake:
		case <-idle.C:
			if err := j.CloseGroup(); err != nil {
				return err
			}
		case <-ctx.Done():
			return j.drain()
		}
	}
}

// drain refuses further entries, writes what is queued and closes the last group.
func (j *Journal) drain() error {
	j.mu.Lock()
	j.closed = true
	j.mu.Unlock()
	for {
		if wrote, err := j.WriteGroup(); err != nil {
			return err
		} else if !wrote {
			break
		}
	}
	err := j.CloseGroup()
	j.signal(j.ready)
	return err
}

// ObserveWrites registers a callback for each group's write latency. Call it before Run. The
// callback runs on the writer and must not block.
func (j *Journal) ObserveWrites(written func(took time.Duration)) { j.onWritten = written }

// WriteGroup writes the oldest waiting group, joined with the built ones after it. It waits for the
// barrier, calls the Done functions and hands the group to the consumer. It reports whether there
// was one. It is the writer: only Run, or a test in place of Run, calls it.
func (j *Journal) WriteGroup() (bool, error) {
	j.mu.Lock()
	if j.failed == nil && len(j.queue.groups) == 0 {
		j.writing = false
		j.mu.Unlock()
		return false, nil
	}
	j.writing = true
	// Building a group fsyncs its placed bodies. The group is written only afterwards, so a placed
	// entry on disk always implies a durable body.
	err := j.awaitOldestBuild()
	if err == nil {
		err = j.chooseFile(j.queue.groups[0].size)
	}
	if err != nil {
		j.mu.Unlock()
		return false, j.fail(err, nil)
	}
	f, pos, number := j.current, j.current.pos, j.seq+1
	g, joined, size := j.queue.takeBuilt(int(j.cfg.FileBytes - pos))
	size = roundUp(size)
	// Advance the position before the lock is released, so that Append does not count these blocks
	// as free during the write. The size is a whole number of blocks, so the next group never
	// rewrites a block of this one (INV-D13).
	f.pos += int64(size)
	if g.hasRecords() || slices.ContainsFunc(joined, (*group).hasRecords) {
		f.used = max(f.used, f.pos)
	}
	j.wakeWorker()
	j.mu.Unlock()

	began := time.Now()
	g.growBuffer(size, j.cfg.GroupBytes)
	for _, next := range joined {
		g.join(next)
	}
	sealGroup(g.buf, g.size, j.id, number, len(g.entries), g.crc)
	// A scrub may still be writing zeros to this file, which could overwrite the group.
	f.awaitZeroing()
	// A failed write is never retried, because an fsync can succeed after the kernel has dropped
	// the data (INV-D8). A crash here can tear this group, which has not been acknowledged.
	if err := j.writeDurably(f, g.buf[:size], pos); err != nil {
		return false, j.fail(err, g)
	}
	took := time.Since(began)
	if j.onWritten != nil {
		j.onWritten(g.buildTime + took)
	}

	// The group is now durable, so its entries may be acknowledged (INV-D3).
	j.mu.Lock()
	j.seq = number
	j.queue.noteWrite(took)
	j.recordWrite(f, number, size, g)
	j.lastEmpty = len(g.entries) == 0
	for _, next := range joined {
		j.recycleBuffer(next)
	}
	isBufferWellUsed := 4*g.size >= len(g.buf)
	isConsumerLagging := j.lentBytes >= 4*GatherBytes
	lend := j.lent < maxLent || (isBufferWellUsed && !isConsumerLagging)
	if lend {
		j.lent, j.lentBytes = j.lent+1, j.lentBytes+len(g.buf)
	}
	j.mu.Unlock()
	g.runCallbacks(nil) // before the consumer takes ownership of the entries
	j.publishGroup(g, number, lend)
	return true, nil
}

// awaitOldestBuild returns nil once the oldest group is built, or the journal's failure. If no
// builder has started the group, the writer builds it, so a lone append waits for no further
// goroutine. Called with mu held, which it releases meanwhile.
func (j *Journal) awaitOldestBuild() error {
	if j.failed == nil && j.queue.started == 0 {
		j.buildNext()
	}
	for j.failed == nil && !j.queue.groups[0].built {
		j.built.Wait()
	}
	return j.failed
}

// CloseGroup writes an empty group unless the last group is already empty. The previous group then
// has a valid successor, so recovery reports damage to it as corruption, not as a torn write.
func (j *Journal) CloseGroup() error {
	j.mu.Lock()
	if j.lastEmpty || j.seq == 0 || j.failed != nil || !j.hasRoom(nil, blockSize, KindFence) {
		defer j.mu.Unlock()
		return j.failed
	}
	j.queueGroup()
	j.mu.Unlock()
	_, err := j.WriteGroup()
	return err
}

// chooseFile switches files unless the current one can take a group of size bytes. Called with mu
// held.
func (j *Journal) chooseFile(size int) error {
	if j.current == nil || j.rotating || j.current.pos+int64(size) > j.cfg.FileBytes {
		if len(j.free) == 0 {
			return errors.New("no journal file is left, not even the spare one")
		}
		j.rotating = false
		j.current = j.free[0]
		j.free = j.free[:copy(j.free, j.free[1:])]
		j.current.pos = blockSize
		j.current.first = 0
		j.current.last = 0
		j.inUse = append(j.inUse, j.current)
		j.signal(j.prep)
	}
	return nil
}

func (j *Journal) writeDurably(f *file, b []byte, pos int64) error {
	if _, err := f.f.WriteAt(b, pos); err != nil {
		return fmt.Errorf("write %s: %w", f.name, err)
	}
	if !f.direct {
		if err := f.f.Sync(); err != nil {
			return fmt.Errorf("sync %s: %w", f.name, err)
		}
	}
	return nil
}

// recordWrite updates the file's group numbers and the statistics. Called with mu held.
func (j *Journal) recordWrite(f *file, number uint64, size int, g *group) {
	f.last = number
	if f.first == 0 {
		f.first = number
	}
	j.stats.Groups++
	j.stats.Barriers += uint64(1 + g.placedRuns)
	j.stats.Entries += uint64(len(g.done))
	j.stats.Placed += uint64(g.placedBytes)
	j.stats.Bytes += uint64(size)
}

// fail marks the journal as permanently failed, keeping the first error. It fails g, if not nil,
// and all queued groups. Nothing is retried.
func (j *Journal) fail(err error, g *group) error {
	j.mu.Lock()
	if j.failed == nil {
		j.failed = fmt.Errorf("journal: %w: %w", storage.ErrStorageFailed, err)
	}
	// Done returns the data to its owner, so no builder may still be writing it to a segment file.
	for j.queue.building > 0 {
		j.built.Wait()
	}
	queue := j.queue.takeAll()
	err = j.failed
	j.mu.Unlock()
	if g != nil {
		g.runCallbacks(err)
	}
	for _, q := range queue {
		q.runCallbacks(err)
	}
	j.signal(j.ready)
	return err
}

// publishGroup passes a durable group to the consumer, lending it the write buffer or a copy.
func (j *Journal) publishGroup(g *group, number uint64, lend bool) {
	out, small := Group{Number: number, Entries: g.entries, Bytes: g.bytes}, g.hasOnlySmallAppends()
	if lend {
		g.pointEntriesAt(g.buf)
		out.lent = g
	} else {
		g.pointEntriesAt(bytes.Clone(g.buf[:g.size]))
		out.Entries = slices.Clone(g.entries)
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	j.durable, j.gathered = append(j.durable, out), j.gathered+out.Bytes
	if !small || j.gathered >= GatherBytes {
		j.needed = number
	}
	if len(j.durable) == 1 || j.isNeeded() {
		j.signal(j.ready)
	}
	if !lend {
		j.recycleBuffer(g)
	}
}

// recycleBuffer keeps a group's buffer for reuse. Several are kept, so that filling, writing and
// consuming can overlap. Called with mu held.
func (j *Journal) recycleBuffer(g *group) {
	g.reset()
	if limit := roundUp(j.cfg.GroupBytes); len(g.buf) <= limit && j.spareBytes+len(g.buf) <= (maxLent+1)*limit {
		j.spare, j.spareBytes = append(j.spare, g), j.spareBytes+len(g.buf)
	}
}

// checkpointFiles is the number of files in use that triggers a checkpoint, if less than half the
// cap. Recycling a small set avoids zero-filling new files.
const checkpointFiles = 3

// CheckpointDue reports whether half the cap is in use, or a few files, or whether the disk has no
// room for another one.
func (j *Journal) CheckpointDue() bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	return (j.prepErr != nil && len(j.inUse) > 1) ||
		j.usedBytes() >= min(j.cfg.MaxBytes/2, checkpointFiles*j.cfg.FileBytes)
}

// MaxCheckpointSegments returns the number of live segments that fit in a checkpoint of this
// journal.
func (j *Journal) MaxCheckpointSegments() int {
	return min(MaxLiveSegments,
		int((j.cfg.FileBytes-blockSize-groupHeaderSize-entryHeaderSize-checkpointHeaderSize)/checkpointSegmentSize))
}

// SyncRecovered fsyncs the groups that Open read, which may exist only in the page cache. Recovery
// must call it before acting on them.
func (j *Journal) SyncRecovered() error {
	j.mu.Lock()
	files := slices.Concat(j.inUse, j.free) // the zeros of a scrub, too
	j.mu.Unlock()
	for _, f := range files {
		if err := f.f.Sync(); err != nil {
			return fmt.Errorf("sync %s: %w", f.name, err)
		}
	}
	return nil
}

// Checkpoint queues a checkpoint. Once it is durable, files that hold only groups before
// checkpoint.From are recycled and done is called. The caller must have fsynced the state that the
// checkpoint describes.
func (j *Journal) Checkpoint(checkpoint Checkpoint, done func(error)) error {
	if limit := j.MaxCheckpointSegments(); len(checkpoint.Segments) > limit {
		return fmt.Errorf("checkpoint of %d live segments, limit %d: %w",
			len(checkpoint.Segments), limit, storage.ErrTooLarge)
	}
	err := j.Append(Entry{Kind: KindCheckpoint, Data: checkpoint.Encode(), Done: func(err error) {
		// Until this checkpoint is durable, recovery starts from the previous checkpoint and needs
		// the older files.
		if err == nil {
			j.reclaimFiles(checkpoint.From)
		}
		if done != nil {
			done(err)
		}
	}})
	return err
}

// reclaimFiles frees files that are wholly before group from.
func (j *Journal) reclaimFiles(from uint64) {
	j.mu.Lock()
	defer j.mu.Unlock()
	keep := j.inUse[:0]
	for _, f := range j.inUse {
		if f != j.current && f.last < from {
			j.free = append(j.free, f)
		} else {
			keep = append(keep, f)
		}
	}
	clear(j.inUse[len(keep):])
	j.inUse = keep
}

// Fail permanently fails the journal because of an external storage error, such as a failed segment
// write. The writer then fails all queued entries.
func (j *Journal) Fail(err error) {
	j.mu.Lock()
	if j.failed == nil {
		j.failed = fmt.Errorf("journal: %w: %w", storage.ErrStorageFailed, err)
	}
	j.mu.Unlock()
	j.signal(j.wake)
	j.signal(j.ready)
}

// Failed returns the failure that ended this journal, or nil.
func (j *Journal) Failed() error {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.failed
}

// Stats returns the counters.
func (j *Journal) Stats() Stats {
	j.mu.Lock()
	defer j.mu.Unlock()
	s := j.stats
	s.LastGroup = j.seq
	s.FilesInUse = len(j.inUse)
	s.FilesFree = len(j.free)
	s.Pending = j.pending
	return s
}

// Close closes the files. Run must have returned.
func (j *Journal) Close() error {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.closed = true
	var errs []error
	for _, f := range append(j.inUse, j.free...) {
		errs = append(errs, f.f.Close())
	}
	j.inUse = nil
	j.free = nil
	j.current = nil
	return errors.Join(errs...)
}

// IsDiskSlow reports whether every commit has taken at least a millisecond.
func (j *Journal) IsDiskSlow() bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.queue.fastestWrite >= slowBarrier
}
