package rangelog

import "github.com/malachilog/malachi/storage"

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

// CountLiveBytes returns a close upper bound of the bytes from an offset on, including queued ones.
// It returns 0 if the segment has no live replica here. It does no I/O.
func (s *Store) CountLiveBytes(id storage.SegmentID, from storage.Offset) int64 {
	r := s.lookup(id)
	if r == nil {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.tally.End.Holds(from) {
		return r.queuedPos - r.tally.Pos
	}
	return r.queuedPos - r.tally.Seek(from).Pos
}
