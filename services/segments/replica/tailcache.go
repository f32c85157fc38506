package replica

import (
	"errors"
	"fmt"
	"sort"

	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
)

// maxTailCacheBytes limits the tail cache of one segment.
var maxTailCacheBytes = sizes.Get[int64]("replica.tail-bytes", 4<<20)

// smallTailCacheBytes is the size up to which only the maintenance trims a tail cache.
const smallTailCacheBytes = 16 << 10

// tailCache holds the newest batches of a segment, which may not be in its file yet. Consumers can
// read them as soon as they commit, however busy the disk is.
type tailCache struct {
	batches []shipped
	bytes   int64
}

func (f *tailCache) add(b shipped) {
	f.batches = append(f.batches, b)
	for f.bytes += int64(len(b.data)); f.bytes > maxTailCacheBytes; {
		f.dropOldest(1)
	}
}

// dropOldest evicts the n oldest batches.
func (f *tailCache) dropOldest(n int) {
	for i := range f.batches[:n] {
		f.bytes -= int64(len(f.batches[i].data))
		f.batches[i].data = nil
	}
	if f.batches = f.batches[n:]; len(f.batches) == 0 {
		f.batches = nil
	}
}

// dropWritten evicts the batches up to end, which are in the file.
func (f *tailCache) dropWritten(end storage.End) {
	f.dropOldest(sort.Search(len(f.batches), func(i int) bool { return f.batches[i].end > end }))
}

// listFrom returns the batches that reach end or lie beyond it.
func (f *tailCache) listFrom(end storage.End) []shipped {
	return f.batches[sort.Search(len(f.batches), func(i int) bool { return f.batches[i].end >= end }):]
}

// read returns the cached batches between from and limit, or nil on a miss. The first batch may
// exceed maxBytes.
func (f *tailCache) read(from storage.Offset, limit storage.End, maxBytes int) (out []reader.Batch) {
	if len(f.batches) == 0 || from < f.batches[0].base {
		return nil
	}
	first := sort.Search(len(f.batches), func(i int) bool { return f.batches[i].end > storage.EndBefore(from) })
	for _, b := range f.batches[first:] {
		if maxBytes -= len(b.data); b.end > limit || (maxBytes < 0 && len(out) > 0) {
			break
		}
		h, err := batch.ParseHeader(b.data)
		if err != nil {
			break // the read from the file will report the error
		}
		out = append(out, reader.Batch{Header: h, Data: b.data})
	}
	return out
}

// ReadCommitted returns committed batches of a segment that is served here, from memory or its
// file, and the committed end.
func (s *Service) ReadCommitted(
	id storage.SegmentID, from storage.Offset, limit storage.End, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, storage.End, error) {
	committed, err := s.Committed(id)
	if err != nil {
		return nil, 0, err
	}
	if limit = min(limit, committed); !limit.Holds(from) {
		return nil, committed, nil
	}
	if p := s.findPrimary(id); p != nil {
		var got []reader.Batch
		withLock(&p.mu, func() { got = p.tailCache.read(from, limit, maxBytes) })
		if len(got) > 0 {
			return got, committed, nil
		}
	}
	got, err := s.readServed(id, from, limit, maxBytes, alloc)
	if errors.Is(err, storage.ErrBeyondEnd) { // a consumer that read from the cache is ahead of the file
		err = nil
	}
	return got, committed, err
}

// readServed reads the file of a segment that is served here.
func (s *Service) readServed(
	id storage.SegmentID, from storage.Offset, limit storage.End, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, error) {
	got, err := s.deps.Store.Read(id, from, limit, maxBytes, alloc)
	return got, s.handleReadError(id, err)
}

// handleReadError requests a seal if the primary cannot read its own replica, so that the other
// replicas become readable. The error is then retriable.
func (s *Service) handleReadError(id storage.SegmentID, err error) error {
	if err == nil {
		return nil
	}
	for _, passing := range []error{
		storage.ErrBeyondEnd, storage.ErrOverloaded, storage.ErrUnknownSegment, storage.ErrStaleBoot, storage.ErrClosed,
	} {
		if errors.Is(err, passing) {
			return err
		}
	}
	s.deps.RequestSeal(id, replication.ReasonFailed)
	return fmt.Errorf("the primary cannot read its replica: %w: %s", storage.ErrUnavailable, err.Error())
}

// trimTailCache evicts the batches that have reached the file. The caller must hold mu.
func (p *primary) trimTailCache() {
	if len(p.tailCache.batches) == 0 {
		return
	}
	if info, err := p.s.deps.Store.Info(p.id); err == nil {
		p.tailCache.dropWritten(info.Written)
	}
}
