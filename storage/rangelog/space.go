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

// LimitRepairs sets the free bytes above the reserve that only urgent repairs may take.
func (s *Store) LimitRepairs(keepFree int64) { s.keptFromRepairs.Store(keepFree) }

// AdmitRepair refuses a repair that would use the reserve. It counts the bytes as taken until done
// is called, so concurrent repairs cannot share the same room. Errors: storage.ErrDiskFull.
func (s *Store) AdmitRepair(bytes int64, isUrgent bool) (done func(), _ error) {
	admitted := s.repairBytes.Add(bytes)
	done = func() { s.repairBytes.Add(-bytes) }
	free, reserve, err := s.MeasureSpace()
	room := int64(free) - int64(reserve) - admitted
	switch {
	case err != nil: // the allocation itself reports a full disk
	case room < 0:
		done()
		return nil, fmt.Errorf("%d bytes do not fit above the disk reserve: %w", bytes, storage.ErrDiskFull)
	case room < s.keptFromRepairs.Load() && !isUrgent:
		done()
		return nil, fmt.Errorf("the free disk space is reserved for staged transactions: %w", storage.ErrDiskFull)
	}
	return done, nil
}

// CountAllocatedBytes returns the size to which a live replica can grow without more disk space, or
// 0 if the segment has none here. It does no I/O.
func (s *Store) CountAllocatedBytes(id storage.SegmentID) int64 {
	r := s.lookup(id)
	if r == nil {
		return 0
	}
	return r.reserved.Load()
}

// StayFullWithout makes the disk count as full until it has more room than the deletion of a live
// replica frees. The margin ignores small changes of other files. A restart forgets the call.
func (s *Store) StayFullWithout(id storage.SegmentID) {
	margin := int64(s.CheckSpace() / 8)
	s.refusedBytes.Store(max(s.refusedBytes.Load(), s.CountAllocatedBytes(id)+margin))
}

// ForgetRefusals undoes StayFullWithout, so that the next CheckSpace judges only the free space.
func (s *Store) ForgetRefusals() { s.refusedBytes.Store(0) }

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
