package rangelog

import (
	"fmt"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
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
	r.ioMu.RLock()
	defer r.ioMu.RUnlock()
	r.mu.Lock()
	src := reader.Source{File: r.file, Tally: r.tally}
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
func (s *Store) OffsetAt(id storage.SegmentID, at storage.Time) (storage.Offset, error) {
	r := s.lookup(id)
	if r == nil {
		f, err := s.sealed.Get(s.fs, id)
		if err != nil {
			return 0, fmt.Errorf("find time: %w", err)
		}
		defer f.Release()
		return f.OffsetAt(at)
	}
	r.ioMu.RLock()
	defer r.ioMu.RUnlock()
	r.mu.Lock()
	src, stale := reader.Source{File: r.file, Tally: r.tally}, r.m.Unverified() || r.m.Damaged() != nil
	r.mu.Unlock()
	if stale || src.File == nil {
		return 0, fmt.Errorf("find time in %s: %w", id, storage.ErrStaleBoot)
	}
	return src.OffsetAt(at)
}

// Watch sends on c, without blocking, whenever more of the segment becomes readable or its state
// changes, until the returned function is called. A sealed segment never changes: watching it does
// nothing.
func (s *Store) Watch(id storage.SegmentID, c chan<- struct{}) (cancel func()) {
	r := s.lookup(id)
	if r == nil {
		return func() {}
	}
	return s.watch(r, c)
}

func (s *Store) watch(r *replica, c chan<- struct{}) (cancel func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.watchers == nil {
		r.watchers = map[chan<- struct{}]int{}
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
		select {
		case c <- struct{}{}:
		default:
		}
	}
}
