// Package openfiles lets a program use more files than its descriptor limit allows. A Pool fsyncs
// and closes idle files, and reopens them on demand.
//
// It starts no goroutines and is safe for concurrent use. The only locks held during I/O are
// one for evictions, and per-file locks for reopening and fsync.
package openfiles

import (
	"cmp"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/storage/vfs"
)

const (
	// minDefaultLimit is the minimum needed to make progress.
	minDefaultLimit = 16
	// SyncEach is up to how many dirty files are synced one by one; above it one call syncs the
	// whole file system.
	SyncEach = 64
	// cleanSearch is how many least recently used files are searched for one that needs no fsync.
	cleanSearch = 64
)

// Pool limits the number of open files. It closes only synced files, because the kernel may discard
// a write error on close.
type Pool struct {
	fs     vfs.FS
	limit  int
	failed func(error) // called when an fsync fails, which is permanent
	// evicting admits one eviction at a time. Its sync serves the calls that wait.
	evicting chan struct{}
	// lost is the error of a failed sync, which every later one returns. The kernel reports it only
	// once, so they would succeed although data is lost (INV-D8). Files can still be read.
	lost atomic.Pointer[error]

	mu   sync.Mutex
	used lru.Map[*File, *File] // the open files
}

// New returns an empty pool of at most limit open files; 0 derives the limit from that of the
// process. failed is called if an fsync fails, which is permanent.
func New(fs vfs.FS, limit int, failed func(error)) *Pool {
	return &Pool{
		fs: fs, limit: cmp.Or(limit, DefaultLimit(vfs.Descriptors())), failed: failed, evicting: make(chan struct{}, 1),
	}
}

// DefaultLimit returns a pool's share of a process's descriptors.
func DefaultLimit(descriptors int) int { return max(minDefaultLimit, descriptors/4) }

// File is a vfs.File that the pool may close while idle and reopen with OpenWrite.
type File struct {
	pool    *Pool
	name    string
	opening sync.Mutex    // held over the opening of the file, and guards nothing else
	syncing chan struct{} // admits one fsync at a time

	// Guarded by pool.mu.
	f       vfs.File // nil while evicted
	users   int
	written uint64 // counts changes
	synced  uint64 // value of written at the last fsync
	closed  bool   // by Close, not by eviction
}

var _ vfs.File = (*File)(nil)

// Add transfers ownership of f to the pool. changed marks it as having unsynced writes.
func (o *Pool) Add(name string, f vfs.File, changed bool) *File {
	s := &File{pool: o, name: name, syncing: make(chan struct{}, 1)}
	if changed {
		s.written = 1
	}
	o.mu.Lock()
	s.f = f
	o.used.Put(s, s)
	o.mu.Unlock()
	return s
}

// Open makes room in the pool and opens a file with call. If descriptors are exhausted, it evicts
// one more file and retries. The caller passes the result to Add.
func (o *Pool) Open(call func(name string) (vfs.File, error), name string) (vfs.File, error) {
	if err := o.evictDownTo(o.limit - 1); err != nil {
		return nil, err
	}
	f, err := call(name)
	if !errors.Is(err, vfs.ErrExhausted) {
		return f, err
	}
	o.mu.Lock()
	target := o.used.Len() - 1
	o.mu.Unlock()
	if err := o.evictDownTo(max(target, 0)); err != nil {
		return nil, err
	}
	return call(name)
}

// evictDownTo closes idle files until at most limit files are open, or none is idle.
func (o *Pool) evictDownTo(limit int) error {
	o.evicting <- struct{}{}
	defer func() { <-o.evicting }()
	for {
		o.mu.Lock()
		s := o.pickVictim(limit)
		if s == nil {
			o.mu.Unlock()
			return nil
		}
		f := s.f
		if s.written == s.synced || o.lost.Load() != nil {
			s.detach()
			o.mu.Unlock()
			if err := f.Close(); err != nil {
				return fmt.Errorf("close %s: %w", s.name, err)
			}
			continue
		}
		s.users++ // so that it stays open meanwhile
		o.mu.Unlock()
		err := o.syncBeforeEvict(s)
		s.release(0)
		if err != nil {
			o.fail(err)
			return err
		}
	}
}

// syncBeforeEvict fsyncs s. If many files are open it syncs them all, so that evictions are free
// until nearly every file in the pool has been used or replaced.
func (o *Pool) syncBeforeEvict(s *File) error {
	all := map[*File]uint64{s: 0}
	o.mu.Lock()
	if o.used.Len() > SyncEach {
		for f := range o.used.Values() {
			all[f] = f.written
		}
	}
	o.mu.Unlock()
	if len(all) > 1 {
		err := o.fs.SyncFS(".")
		if err == nil {
			for f, changes := range all {
				f.MarkDurable(changes)
			}
			return nil
		}
		if !errors.Is(err, errors.ErrUnsupported) { // if unsupported, the now cheap per-file fsyncs report errors
			return fmt.Errorf("sync file system: %w", err)
		}
	}
	for f := range all {
		if err := f.Sync(); err != nil {
			return fmt.Errorf("sync %s: %w", f.name, err)
		}
	}
	return nil
}

// pickVictim returns a least recently used idle file, preferring a synced one, or nil if no more
// than limit are open. Called with mu held.
func (o *Pool) pickVictim(limit int) (first *File) {
	if o.used.Len() <= limit {
		return nil
	}
	seen := 0
	for s := range o.used.Values() {
		if s.users > 0 {
			continue
		}
		if s.written == s.synced {
			return s
		}
		if first == nil {
			first = s
		}
		if seen++; seen == cleanSearch {
			break
		}
	}
	return first
}

// detach removes the file from the list of open files. Called with mu held.
func (s *File) detach() {
	s.pool.used.Remove(s)
	s.f = nil
}

// acquire returns the open file, which stays open until release.
func (s *File) acquire() (vfs.File, error) {
	if f := s.acquireIfOpen(); f != nil {
		return f, nil
	}
	s.opening.Lock()
	defer s.opening.Unlock()
	if f := s.acquireIfOpen(); f != nil {
		return f, nil
	}
	f, err := s.pool.Open(s.pool.fs.OpenWrite, s.name)
	if err != nil {
		return nil, err
	}
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	s.f, s.users = f, s.users+1
	s.pool.used.Put(s, s)
	return f, nil
}

// acquireIfOpen is acquire without reopening. It returns nil for an evicted file.
func (s *File) acquireIfOpen() vfs.File {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	if s.f != nil {
		s.users++
		s.pool.used.Get(s) // marks it as used
	}
	return s.f
}

func (s *File) release(changes uint64) {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	s.users--
	s.written += changes // after the change: a sync that ran beside it may have missed it
}

// withFile calls fn with the open file.
func (s *File) withFile(changes uint64, fn func(vfs.File) error) error {
	f, err := s.acquire()
	if err != nil {
		return err
	}
	defer s.release(changes)
	return fn(f)
}

// ReadAt implements vfs.File.
func (s *File) ReadAt(b []byte, off int64) (n int, err error) {
	err = s.withFile(0, func(f vfs.File) (err error) {
		n, err = f.ReadAt(b, off)
		return err
	})
	return n, err
}

// WriteAt implements vfs.File.
func (s *File) WriteAt(b []byte, off int64) (n int, err error) {
	err = s.withFile(1, func(f vfs.File) (err error) {
		n, err = f.WriteAt(b, off)
		return err
	})
	return n, err
}

// Truncate implements vfs.File.
func (s *File) Truncate(size int64) error {
	return s.withFile(1, func(f vfs.File) error { return f.Truncate(size) })
}

// Allocate implements vfs.File.
func (s *File) Allocate(off, n int64) error {
	return s.withFile(0, func(f vfs.File) error { return f.Allocate(off, n) })
}

// Size implements vfs.File.
func (s *File) Size() (size int64, err error) {
	err = s.withFile(0, func(f vfs.File) (err error) {
		size, err = f.Size()
		return err
	})
	return size, err
}

// Sync implements vfs.File. An evicted file is already durable. An error after a concurrent Close
// is ignored, because the owner has synced or removed the file.
func (s *File) Sync() error {
	s.syncing <- struct{}{}
	defer func() { <-s.syncing }()
	f := s.acquireIfOpen()
	if f != nil {
		defer s.release(0)
	}
	if err := s.pool.lost.Load(); err != nil {
		return *err
	}
	if f == nil {
		return nil
	}
	upTo := s.Changes()
	err := f.Sync()
	s.pool.mu.Lock()
	closed := s.closed
	s.pool.mu.Unlock()
	if err != nil && !closed {
		s.pool.fail(err)
		return err
	}
	s.MarkDurable(upTo)
	return nil
}

// fail records a failed sync, and reports the first.
func (o *Pool) fail(err error) {
	if o.lost.CompareAndSwap(nil, &err) {
		o.failed(err)
	}
}

// Changes returns the number of modifications so far. s may be nil.
func (s *File) Changes() uint64 {
	if s == nil {
		return 0
	}
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	return s.written
}

// MarkDurable records a successful sync that covers the given Changes count. s may be nil.
func (s *File) MarkDurable(changes uint64) {
	if s == nil {
		return
	}
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	s.synced = max(s.synced, changes)
}

// StartWriteback implements vfs.File.
func (s *File) StartWriteback(off, n int64) {
	if f := s.acquireIfOpen(); f != nil {
		f.StartWriteback(off, n)
		s.release(0)
	}
}

// DropCached implements vfs.File.
func (s *File) DropCached(off, n int64) {
	if f := s.acquireIfOpen(); f != nil {
		f.DropCached(off, n)
		s.release(0)
	}
}

// Close implements vfs.File. The file must not be used afterwards.
func (s *File) Close() error {
	s.pool.mu.Lock()
	f := s.f
	s.closed = true
	if f != nil {
		s.detach()
	}
	s.pool.mu.Unlock()
	if f == nil {
		return nil
	}
	return f.Close()
}
