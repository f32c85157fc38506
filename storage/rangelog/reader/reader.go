// Package reader reads and verifies batches from segment files, and caches open sealed files. It
// starts no goroutines and writes nothing.
package reader

import (
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
)

// Batch is one batch of a read. Data is the caller's; the batches of one read share a buffer.
type Batch struct {
	Header batch.Header
	Data   []byte
}

// Source is a segment file and its index.
type Source struct {
	File    vfs.File
	Summary segment.Summary // a copy: its index may be read without a lock
}

// Hints caches where recent reads ended, so that sequential reads skip the index search.
type Hints struct {
	mu   sync.Mutex
	ring [16]hint
	next int
}

type hint struct {
	offset storage.Offset
	pos    int64
}

func (h *Hints) find(o storage.Offset) (int64, bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, e := range h.ring {
		if e.pos > 0 && e.offset == o {
			return e.pos, true
		}
	}
	return 0, false
}

func (h *Hints) add(o storage.Offset, pos int64) {
	h.mu.Lock()
	h.ring[h.next] = hint{o, pos}
	h.next = (h.next + 1) % len(h.ring)
	h.mu.Unlock()
}

// Reset clears the hints after the file was truncated.
func (h *Hints) Reset() {
	h.mu.Lock()
	h.ring = [len(h.ring)]hint{}
	h.mu.Unlock()
}

// Read returns batches of src, the file of segment id, as rangelog.Store.Read does.
func (h *Hints) Read(
	id storage.SegmentID, src Source, from storage.Offset, limit storage.End, maxBytes int, alloc func(n int) []byte,
) ([]Batch, error) {
	t := &src.Summary
	limit = min(limit, t.End)
	// A read exactly at the end is valid, and returns nothing.
	isPastEnd := !t.End.Holds(from) && storage.EndBefore(from) != t.End
	switch {
	case from < t.Base || isPastEnd:
		return nil, fmt.Errorf("read %s at %d: it holds %d to %d: %w", id, from, t.Base, t.End, storage.ErrBeyondEnd)
	case !limit.Holds(from):
		return nil, nil
	}
	pos, ok := h.find(from)
	if !ok {
		pos = t.Seek(from).Pos
	}
	if alloc == nil {
		alloc = func(n int) []byte { return make([]byte, n) }
	}
	buf := alloc(int(max(min(int64(maxBytes), t.Pos-pos), batch.HeaderSize)))
	if buf == nil {
		return nil, fmt.Errorf("read %s: no memory for a page: %w", id, storage.ErrOverloaded)
	}
	// The index is sparse, so pos can be several batches before from. Read on until a buffer
	// contains a wanted batch, and enlarge the buffer if a single batch does not fit.
	for {
		got, next, need, err := readBatches(src.File, t, pos, from, limit, buf, nil)
		if err != nil {
			return nil, fmt.Errorf("read %s: %w", id, err)
		}
		if len(got) > 0 {
			last := got[len(got)-1].Header
			h.add(last.End().Next(), next)
			return got, nil
		}
		if need > len(buf) {
			if buf = alloc(need); buf == nil {
				return nil, fmt.Errorf("read %s: no memory for a page: %w", id, storage.ErrOverloaded)
			}
		} else if next == pos {
			return nil, nil
		}
		pos = next
	}
}

// readBatches reads into buf at pos and returns the batches that end after from and at or before
// limit. next is the position after the last batch consumed. need is the size of the batch at next
// if it did not fit.
func readBatches(
	f vfs.File, t *segment.Summary, pos int64, from storage.Offset, limit storage.End, buf []byte, out []Batch,
) (_ []Batch, next int64, need int, err error) {
	n, err := f.ReadAt(buf[:min(int64(len(buf)), t.Pos-pos)], pos)
	if err != nil && !errors.Is(err, io.EOF) {
		return out, pos, 0, fmt.Errorf("at byte %d: %w", pos, err)
	}
	b := buf[:n]
	for {
		if len(b) < batch.HeaderSize {
			return out, pos, batch.HeaderSize, nil
		}
		h, err := batch.ParseHeader(b)
		if err != nil {
			return stopAtDamage(out, pos, err)
		}
		size := h.Size()
		if size > len(b) {
			return out, pos, size, nil
		}
		if h.End() > limit {
			return out, pos, 0, nil
		}
		if h.End() > storage.EndBefore(from) {
			if _, err := batch.Verify(b[:size]); err != nil {
				return stopAtDamage(out, pos, err)
			}
			out = append(out, Batch{h, b[:size:size]})
		}
		b, pos = b[size:], pos+int64(size)
		if h.End() == limit {
			return out, pos, 0, nil // do not parse past the limit
		}
	}
}

// stopAtDamage returns the batches read before a corrupt one, or the error if there are none. The
// next read then reports it.
func stopAtDamage(out []Batch, pos int64, cause error) ([]Batch, int64, int, error) {
	if len(out) > 0 {
		return out, pos, 0, nil
	}
	return nil, pos, 0, &segment.Damage{Pos: pos, Reason: cause}
}

// OffsetAt returns the first offset whose batch was appended at or after at, or the end. It reads
// headers only.
func (src Source) OffsetAt(at storage.Time) (storage.Offset, error) {
	pos := src.Summary.SeekTime(at).Pos
	var b [batch.HeaderSize]byte
	for pos < src.Summary.Pos {
		if _, err := src.File.ReadAt(b[:], pos); err != nil && !errors.Is(err, io.EOF) {
			return 0, fmt.Errorf("at byte %d: %w", pos, err)
		}
		h, err := batch.ParseHeader(b[:])
		if err != nil {
			return 0, &segment.Damage{Pos: pos, Reason: err}
		}
		if h.AppendTime >= at {
			return h.Base, nil
		}
		pos += int64(h.Size())
	}
	return src.Summary.End.Next(), nil
}
