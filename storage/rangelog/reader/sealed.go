package reader

import (
	"errors"
	"fmt"
	"sync"

	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
)

// maxOpen bounds the sealed files that are held open with their index in memory (some 100 kB for
// 256 MiB).
var maxOpen = sizes.Get("segment.open-files", 128)

// Sealed is the open file of a sealed segment. Its Source is valid until Release.
type Sealed struct {
	Source
	Created storage.Time // from its header

	id    storage.SegmentID
	hints Hints
	cache *Cache
	refs  int // guarded by cache.mu; the cache holds one itself
}

// Cache is an LRU cache of open sealed files. The zero value is ready and safe for concurrent use.
type Cache struct {
	mu    sync.Mutex
	files lru.Map[storage.SegmentID, *Sealed]
	drops uint64 // calls of Drop: a file opened before one may be the dropped one
}

// Get opens a sealed segment or finds it open. The caller calls Release. Errors: those of Open.
func (c *Cache) Get(fsys vfs.FS, id storage.SegmentID) (*Sealed, error) {
	c.mu.Lock()
	if f := c.files.Get(id); f != nil {
		f.refs++
		c.mu.Unlock()
		return f, nil
	}
	drops := c.drops
	c.mu.Unlock()
	f, err := Open(fsys, id)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	f.cache, f.refs = c, 1
	if c.files.Peek(id) != nil || c.drops != drops { // this one lives until its release
		return f, nil
	}
	f.refs = 2
	c.files.Put(id, f)
	if c.files.Len() > maxOpen {
		c.files.RemoveOldest().unref()
	}
	return f, nil
}

func (f *Sealed) unref() {
	if f.refs--; f.refs == 0 {
		_ = f.File.Close() // opened for reading only: there is nothing to lose
	}
}

// Read is as Hints.Read.
func (f *Sealed) Read(from storage.Offset, limit storage.End, maxBytes int, alloc func(n int) []byte) ([]Batch, error) {
	return f.hints.Read(f.id, f.Source, from, limit, maxBytes, alloc)
}

// Release ends the use of a file that Cache.Get has returned.
func (f *Sealed) Release() {
	f.cache.mu.Lock()
	defer f.cache.mu.Unlock()
	f.unref()
}

// Drop evicts a file that was removed or replaced. Existing references stay readable.
func (c *Cache) Drop(id storage.SegmentID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.drops++
	if f := c.files.Remove(id); f != nil {
		f.unref()
	}
}

// Close closes all files that are not in use.
func (c *Cache) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.files.Len() > 0 {
		c.files.RemoveOldest().unref()
	}
	return nil
}

// Open opens the file of a segment that is not live. The footer must be intact; see
// layout.RebuildIndex. A header-only file is left by a failed open and yields
// storage.ErrUnknownSegment. The caller closes File.
func Open(fsys vfs.FS, id storage.SegmentID) (*Sealed, error) {
	name := layout.FileName(id)
	f, err := fsys.Open(name)
	if vfs.IsNotExist(err) {
		return nil, fmt.Errorf("segment %s: %w", id, storage.ErrUnknownSegment)
	}
	if err != nil {
		return nil, fmt.Errorf("open %s: %w", name, err)
	}
	sf, err := readSealed(f, id)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open %s: %w", name, err), f.Close())
	}
	return sf, nil
}

func readSealed(f vfs.File, id storage.SegmentID) (*Sealed, error) {
	h, raw, err := segment.ReadHeader(f)
	if err != nil {
		return nil, err
	}
	if h.ID != id {
		return nil, fmt.Errorf("file holds segment %s: %w", h.ID, storage.ErrCorrupt)
	}
	size, err := f.Size()
	if err != nil {
		return nil, err
	}
	if size <= int64(len(raw)) {
		return nil, fmt.Errorf("segment %s was never opened: %w", id, storage.ErrUnknownSegment)
	}
	t, err := segment.ReadFooter(f, size, int64(len(raw)))
	if err != nil {
		return nil, err
	}
	if t.Base != h.Base {
		return nil, fmt.Errorf("footer has base %d, header %d: %w", t.Base, h.Base, storage.ErrCorrupt)
	}
	return &Sealed{Created: h.CreateTime, id: id, Source: Source{f, t}}, nil
}
