package replica

import (
	"bytes"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// followedExpiry is how long a follower keeps caching a segment that nobody reads.
const followedExpiry = 30 * time.Second

// followedTails holds a tail cache for each followed segment that this broker's consumers read. A
// read of the file would make the applier write the batches of all segments first.
//
// A batch leaves the cache at the first maintenance after it has reached the file. An erasure
// rewrites only sealed segments, so it never has to wait for a cache.
type followedTails struct {
	mu        sync.Mutex
	bySegment map[storage.SegmentID]*followedTail
	filled    map[storage.SegmentID]*followedTail // those that have batches
	bytes     int64
	expiredAt time.Time
}

func newFollowedTails() *followedTails {
	return &followedTails{
		bySegment: map[storage.SegmentID]*followedTail{}, filled: map[storage.SegmentID]*followedTail{},
	}
}

type followedTail struct {
	tailCache
	created storage.Time // tells the segment from a lost one that had its ID (INV-N1)
	isRead  bool         // since the last expiry
}

// add copies a batch that the local replica has accepted, if its segment has readers.
func (f *followedTails) add(held rangelog.Info, id storage.SegmentID, h *batch.Header, data []byte, limit int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	t := f.bySegment[id]
	if t == nil || isOtherSegment(held, t.created) {
		return
	}
	if n := len(t.batches); n > 0 && h.Base < t.batches[n-1].end.Next() { // the primary has resent it
		return
	}
	f.change(id, t, func() {
		// The cached batches must be consecutive.
		if n := len(t.batches); n > 0 && h.Base > t.batches[n-1].end.Next() {
			t.dropOldest(n)
		}
		if f.bytes+int64(len(data)) <= limit {
			t.add(shipped{base: h.Base, end: h.End(), data: bytes.Clone(data)})
		}
	})
}

// change keeps the totals right while edit changes a cache. The caller must hold mu.
func (f *followedTails) change(id storage.SegmentID, t *followedTail, edit func()) {
	before := t.bytes
	edit()
	f.bytes += t.bytes - before
	if len(t.batches) > 0 {
		f.filled[id] = t
	} else {
		delete(f.filled, id)
	}
}

// use returns the cache of a segment, which it starts if necessary. The caller must hold mu.
func (f *followedTails) use(seg *metadata.Segment) *followedTail {
	t := f.bySegment[seg.ID]
	if t == nil || t.created != seg.CreateTime {
		f.remove(seg.ID)
		t = &followedTail{created: seg.CreateTime}
		f.bySegment[seg.ID] = t
	}
	t.isRead = true
	return t
}

// remove ends the cache of a segment, if it has one. The caller must hold mu.
func (f *followedTails) remove(id storage.SegmentID) {
	if t := f.bySegment[id]; t != nil {
		f.change(id, t, func() { t.dropOldest(len(t.batches)) })
		delete(f.bySegment, id)
	}
}

// ReadFollowed returns the cached batches of a followed segment, from an offset up to an end that
// its primary has reported as committed (INV-C8). They need not be durable here: a segment has one
// writer, so they are the batches that a quorum holds. After a miss, the next batches are cached.
func (s *Service) ReadFollowed(
	seg *metadata.Segment, from storage.Offset, committed storage.End, maxBytes int,
) []reader.Batch {
	s.followed.mu.Lock()
	defer s.followed.mu.Unlock()
	return s.followed.use(seg).read(from, committed, maxBytes)
}

// FindFollowedEnd returns the end of the cached batches of a followed segment, if they hold an
// offset. They may not be committed.
func (s *Service) FindFollowedEnd(seg *metadata.Segment, from storage.Offset) (_ storage.End, ok bool) {
	s.followed.mu.Lock()
	defer s.followed.mu.Unlock()
	batches := s.followed.use(seg).batches
	if len(batches) == 0 {
		return 0, false
	}
	end := batches[len(batches)-1].end
	return end, batches[0].base <= from && end.Holds(from)
}

// trimFollowed evicts the batches that have reached their files, and ends the unread caches.
func (s *Service) trimFollowed(now time.Time) {
	f := s.followed
	f.mu.Lock()
	defer f.mu.Unlock()
	for id, t := range f.filled {
		if written, isOpen := s.deps.Store.WrittenEnd(id); isOpen {
			f.change(id, t, func() { t.dropWritten(written) })
		} else {
			f.remove(id)
		}
	}
	if now.Sub(f.expiredAt) < followedExpiry {
		return
	}
	f.expiredAt = now
	for id, t := range f.bySegment {
		if !t.isRead {
			f.remove(id)
		}
		t.isRead = false
	}
}
