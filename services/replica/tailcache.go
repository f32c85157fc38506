package replica

import (
	"errors"
	"fmt"
	"sort"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
)

// maxTailCacheBytes bounds what a primary keeps of a segment in memory for readers at its tail.
const maxTailCacheBytes = 4 << 20

// tailCache are the newest batches of a segment, which its file may not have yet: a reader gets them as soon as they are committed, however busy the disk is.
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

// dropOldest forgets the oldest n.
func (f *tailCache) dropOldest(n int) {
	for i := range f.batches[:n] {
		f.bytes -= int64(len(f.batches[i].data))
		f.batches[i].data = nil
	}
	if f.batches = f.batches[n:]; len(f.batches) == 0 {
		f.batches = nil
	}
}

// dropWritten forgets what the file has.
func (f *tailCache) dropWritten(end storage.End) {
	f.dropOldest(sort.Search(len(f.batches), func(i int) bool { return f.batches[i].end > end }))
}

// read returns batches from an offset on that end at or below limit; none: the file has them, or nobody yet. One comes whatever its size.
func (f *tailCache) read(from storage.Offset, limit storage.End, maxBytes int) (out []reader.Batch) {
	if len(f.batches) == 0 || from < f.batches[0].base {
		return nil
	}
	first := sort.Search(len(f.batches), func(i int) bool { return f.batches[i].end > storage.EndBefore(from) })
	for _, b := range f.batches[first:] {
		if maxBytes -= len(b.data); b.end > limit || maxBytes < 0 && len(out) > 0 {
			break
		}
		h, err := batch.ParseHeader(b.data)
		if err != nil {
			break // the file tells what is wrong with it
		}
		out = append(out, reader.Batch{Header: h, Data: b.data})
	}
	return out
}

// ReadCommitted returns committed batches of a segment that is served here, from memory or its file, and the committed end.
func (s *Service) ReadCommitted(id storage.SegmentID, from storage.Offset, limit storage.End, maxBytes int, alloc func(n int) []byte) ([]reader.Batch, storage.End, error) {
	committed, err := s.Committed(id)
	if err != nil {
		return nil, 0, err
	}
	if limit = min(limit, committed); !limit.Holds(from) {
		return nil, committed, nil
	}
	if p := s.findPrimary(id); p != nil {
		p.mu.Lock()
		got := p.tailCache.read(from, limit, maxBytes)
		p.mu.Unlock()
		if len(got) > 0 {
			return got, committed, nil
		}
	}
	got, err := s.readServed(id, from, limit, maxBytes, alloc)
	if errors.Is(err, storage.ErrBeyondEnd) { // a reader that had its last batches from memory is ahead of the file
		err = nil
	}
	return got, committed, err
}

// readServed reads the own copy of a segment that is served here.
func (s *Service) readServed(id storage.SegmentID, from storage.Offset, limit storage.End, maxBytes int, alloc func(n int) []byte) ([]reader.Batch, error) {
	got, err := s.deps.Store.Read(id, from, limit, maxBytes, alloc)
	return got, s.handleReadError(id, err)
}

// handleReadError judges an error of reading the own copy of a segment that is served here. If that cannot be read, the others can: a pass lets them, and is waited for.
func (s *Service) handleReadError(id storage.SegmentID, err error) error {
	if err == nil {
		return nil
	}
	for _, passing := range []error{storage.ErrBeyondEnd, storage.ErrOverloaded, storage.ErrUnknownSegment, storage.ErrStaleBoot, storage.ErrClosed} {
		if errors.Is(err, passing) {
			return err
		}
	}
	s.deps.RequestSeal(id, replication.ReasonFailed)
	return fmt.Errorf("the primary cannot read its copy: %w: %s", storage.ErrUnavailable, err.Error())
}

// trimTailCache lets go of what the segment's file has. Called with mu held.
func (p *primary) trimTailCache() {
	if len(p.tailCache.batches) == 0 {
		return
	}
	if info, err := p.s.deps.Store.Info(p.id); err == nil {
		p.tailCache.dropWritten(info.Written)
	}
}
