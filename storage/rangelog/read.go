package rangelog

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/timeindex"
)

// Read returns verified, whole batches, starting with the one that contains the offset from. It
// returns no record at or beyond limit. The batches total at most maxBytes, except that the first
// is returned whatever its size. The result is empty if no record below limit is readable yet.
//
// The batches use memory from alloc, which need not zero it. If alloc is nil, Read allocates.
//
// Errors: storage.ErrUnknownSegment, ErrBeyondEnd (from is past the end), ErrStaleBoot (an open
// segment of an earlier boot), ErrDamaged, ErrCorrupt (verification failed, and no batch is
// returned).
func (s *Store) Read(
	id storage.SegmentID, from storage.Offset, limit storage.End, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, error) {
	r := s.lookup(id)
	if r == nil {
		return s.readSealed(id, from, limit, maxBytes, alloc)
	}
	s.awaitWritten(r, from)
	r.ioMu.RLock()
	defer r.ioMu.RUnlock()
	r.mu.Lock()
	src := reader.Source{File: r.file, Summary: r.summary}
	damaged := r.m.Damaged()
	stale := r.m.Unverified()
	dropped := r.m.State() == replication.StateDropped
	r.mu.Unlock()
	switch {
	case dropped:
		return nil, fmt.Errorf("read %s: %w", id, storage.ErrUnknownSegment)
	case damaged != nil:
		return nil, fmt.Errorf("read %s: %w: %w", id, storage.ErrDamaged, damaged)
	case stale:
		return nil, fmt.Errorf("read %s: %w", id, storage.ErrStaleBoot)
	case src.File == nil: // sealed since
		return s.readSealed(id, from, limit, maxBytes, alloc)
	}
	return r.hints.Read(id, src, from, limit, maxBytes, alloc)
}

// maxWrittenWait limits how long a read waits for the applier, which a slow disk can hold up.
const maxWrittenWait = 100 * time.Millisecond

// awaitWritten has the applier write the replica's durable batches, unless the file holds from.
func (s *Store) awaitWritten(r *replica, from storage.Offset) {
	r.mu.Lock()
	durable := r.m.Durable()
	r.awaited = r.awaited || !durable.Holds(from)
	written := func() bool { return r.summary.End >= durable || r.summary.End.Holds(from) || r.m.Damaged() != nil }
	ready := written()
	r.mu.Unlock()
	if ready || !s.applying.Load() {
		return
	}
	s.j.EndDelay()
	ctx, cancel := context.WithTimeout(context.Background(), maxWrittenWait)
	defer cancel()
	_ = s.waitFor(ctx, r, written) // the read returns what the file has
}

func (s *Store) readSealed(
	id storage.SegmentID, from storage.Offset, limit storage.End, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, error) {
	f, err := s.sealed.Get(s.fs, id)
	if err != nil {
		return nil, fmt.Errorf("read: %w", err)
	}
	defer f.Release()
	return f.Read(from, limit, maxBytes, alloc)
}

// OffsetAt returns the first offset of the segment whose batch was appended at or after at, or the
// segment's end. It reads headers only.
func (s *Store) OffsetAt(id storage.SegmentID, at storage.Time) (o storage.Offset, err error) {
	err = s.withSource(id, func(src reader.Source) error {
		o, err = src.OffsetAt(at)
		return err
	})
	return o, err
}

// ReadTimes returns the timestamp index of the batches that the segment's file holds.
func (s *Store) ReadTimes(id storage.SegmentID) (marks timeindex.Marks, err error) {
	err = s.withSource(id, func(src reader.Source) error {
		marks = src.Summary.Times()
		return nil
	})
	return marks, err
}

// withSource calls use with the file of an open or a sealed segment.
func (s *Store) withSource(id storage.SegmentID, use func(reader.Source) error) error {
	r := s.lookup(id)
	if r == nil {
		f, err := s.sealed.Get(s.fs, id)
		if err != nil {
			return fmt.Errorf("find time: %w", err)
		}
		defer f.Release()
		return use(f.Source)
	}
	s.awaitWritten(r, storage.MaxOffset)
	r.ioMu.RLock()
	defer r.ioMu.RUnlock()
	r.mu.Lock()
	src, stale := reader.Source{File: r.file, Summary: r.summary}, r.m.Unverified() || r.m.Damaged() != nil
	r.mu.Unlock()
	if stale || src.File == nil {
		return fmt.Errorf("find time in %s: %w", id, storage.ErrStaleBoot)
	}
	return use(src)
}

// Watch wakes c whenever more of the segment becomes readable or its state changes, until the
// returned function is called. A sealed segment never changes: watching it does nothing.
func (s *Store) Watch(id storage.SegmentID, c tasks.Waker) (cancel func()) {
	r := s.lookup(id)
	if r == nil {
		return func() {}
	}
	return s.watch(r, c)
}

func (s *Store) watch(r *replica, c tasks.Waker) (cancel func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.watchers == nil {
		r.watchers = map[tasks.Waker]int{}
	}
	r.watchers[c]++
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.watchers[c]--; r.watchers[c] == 0 {
			delete(r.watchers, c)
		}
	}
}

// notifyWatchers signals all watchers without blocking. Called with mu held.
func (r *replica) notifyWatchers() {
	for c := range r.watchers {
		c.Wake()
	}
}
