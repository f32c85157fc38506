package rangelog

import (
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// MeasureSpace returns the free bytes of the disk, and its reserve.
func (s *Store) MeasureSpace() (free, reserve uint64, _ error) {
	free, total, err := s.fs.Space(".")
	return free, s.reserve(total), err
}

// LimitPreallocation bounds the bytes by which a segment's file grows ahead of its data.
func (s *Store) LimitPreallocation(bytes int64) {
	s.maxStep.Store(min(max(bytes/firstReserve, 1)*firstReserve, maxReserve))
}

// LimitJournal keeps the journal from growing into some free bytes above the reserve.
func (s *Store) LimitJournal(keepFree uint64) { s.j.KeepFree(keepFree) }

// LimitRepairs sets the free bytes that AdmitRepair keeps. With 0, it admits every repair.
func (s *Store) LimitRepairs(keepFree int64) { s.keptFromRepairs.Store(keepFree) }

// AdmitRepair counts the size of a replica as taken until done is called, so concurrent repairs
// cannot share the same room. Errors: storage.ErrDiskFull.
func (s *Store) AdmitRepair(bytes int64) (done func(), _ error) {
	admitted, keepFree := s.repairBytes.Add(bytes), s.keptFromRepairs.Load()
	done = func() { s.repairBytes.Add(-bytes) }
	if keepFree == 0 {
		return done, nil
	}
	if free, _, err := s.fs.Space("."); err == nil && int64(free)-admitted < keepFree {
		done()
		return nil, fmt.Errorf("the free disk space is reserved for staged transactions: %w", storage.ErrDiskFull)
	}
	return done, nil
}

// CountLiveBytes returns a close upper bound of the bytes from an offset on, including queued ones.
// It returns 0 if the segment has no live replica here. It does no I/O.
func (s *Store) CountLiveBytes(id storage.SegmentID, from storage.Offset) int64 {
	r := s.lookup(id)
	if r == nil {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.summary.End.Holds(from) {
		return r.queuedPos - r.summary.Pos
	}
	return r.queuedPos - r.summary.Seek(from).Pos
}
