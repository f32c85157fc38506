// Package dirstore implements a bucket in a directory. Each object is a plain file named by its
// key, so a copy of another store's objects is a valid bucket. Internal state is under .malachi:
//
//	.malachi/bucket        marker; without it, missing files are ErrNoBucket
//	.malachi/locks/NN      flocked while a key that hashes to NN is created or removed
//	.malachi/tmp/ID/       temporary files of one open store, which holds ID/lock
//	.malachi/uploads/ID/   the key, and parts named NUMBER-SIZE-CRC32C; renamed from and to tmp
//
// An object is written under tmp, fsynced and renamed, and its directories are fsynced, so a power
// loss leaves a complete object or none. Head and a conflicting conditional put also fsync the
// directory, because the writer may have been killed before it did. After a failed directory fsync,
// writes and Head return ErrUnavailable, while reads continue.
//
// Several processes may share the directory. A delete removes the directories that it leaves empty,
// and a put creates them again. No checksums are stored, so verification reads the file.
//
// There are no goroutines. Lock waits poll every few milliseconds.
package dirstore

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"io/fs"
	"path"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	privateDir = ".malachi"
	marker     = privateDir + "/bucket"
	tmpDir     = privateDir + "/tmp"
	uploadDir  = privateDir + "/uploads"
	lockDir    = privateDir + "/locks"
	openLock   = lockDir + "/open"
	stripes    = 64
	copyChunk  = 1 << 20
	lockPause  = 2 * time.Millisecond
)

var (
	errNoMarker  = errors.New("the directory does not have " + marker + ": is its volume mounted?")
	errMoved     = fmt.Errorf("the directory was moved or mounted over: %w", errNoMarker)
	errDirectory = fmt.Errorf("%w: the key is a directory of other keys, or has an object as its parent",
		objectstore.ErrInvalid)
)

// Config configures a Store.
type Config struct {
	// ReadOnly opens a directory without writing to it, for example for a restore. No marker is
	// needed, and writes return ErrDenied.
	ReadOnly bool
	// Existing returns ErrNoBucket instead of initializing the directory, which may be an unmounted
	// mount point.
	Existing bool
	// Moved, if not nil, reports whether the directory has moved since it was opened. Writes and
	// missing objects then return ErrNoBucket.
	Moved func() bool
}

// Store is a bucket in a directory.
type Store struct {
	fs  vfs.FS
	cfg Config
	tmp string // tmp/ID of this store

	tmpLock     io.Closer
	ready       atomic.Bool   // prepare has succeeded
	prepareLock chan struct{} // held during prepare and Close
	seq         atomic.Uint64
	failed      atomic.Bool // a directory fsync failed
	stripes     [stripes]chan struct{}

	mu        sync.Mutex
	witnesses lru.Map[string, string] // by directory; see syncObject
}

var _ objectstore.Bucket = (*Store)(nil)

// Open opens the root of f as a bucket, initializing it if needed and removing stale temporary
// files. An existing bucket on a full or read-only file system opens for reading, and each write
// retries the setup. The caller keeps ownership of f and must close the store.
func Open(ctx context.Context, f vfs.FS, cfg Config) (*Store, error) {
	s := &Store{fs: f, cfg: cfg, prepareLock: make(chan struct{}, 1)}
	for i := range s.stripes {
		s.stripes[i] = make(chan struct{}, 1)
	}
	if cfg.ReadOnly {
		_, err := f.Stat(".")
		return s, s.mapError("open", "", err)
	}
	if cfg.Existing {
		if _, err := f.Stat(marker); vfs.IsNotExist(err) {
			return nil, objectstore.Fail("open", "", objectstore.ErrNoBucket, errNoMarker)
		}
	}
	if err := s.ensurePrepared(ctx); err != nil {
		if _, statErr := f.Stat(marker); statErr != nil || s.failed.Load() || ctx.Err() != nil {
			return nil, s.mapError("open", "", err)
		}
	}
	return s, nil
}

// ensurePrepared performs the setup that writes need, unless it is done.
func (s *Store) ensurePrepared(ctx context.Context) error {
	if s.ready.Load() {
		return nil
	}
	select {
	case s.prepareLock <- struct{}{}:
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	defer func() { <-s.prepareLock }()
	if s.ready.Load() {
		return nil
	}
	err := s.prepare(ctx)
	s.ready.Store(err == nil)
	return err
}

func (s *Store) prepare(ctx context.Context) error {
	for _, dir := range []string{lockDir, tmpDir, uploadDir} {
		if err := s.fs.MkdirAll(dir); err != nil {
			return err
		}
	}
	if err := s.syncParents(lockDir); err != nil {
		return err
	}
	unlock, err := s.flock(ctx, openLock)
	if err != nil {
		return err
	}
	err = s.sweepTmp()
	if err == nil {
		err = s.claimTmp()
	}
	if err == nil {
		err = s.createMarker()
	}
	if err = errors.Join(err, unlock()); err != nil && s.tmpLock != nil {
		err = errors.Join(err, s.tmpLock.Close())
		s.tmpLock = nil
	}
	return err
}

// createMarker durably creates the marker file.
func (s *Store) createMarker() error {
	m, err := s.fs.Create(marker)
	if err == nil {
		err = errors.Join(m.Sync(), m.Close())
	} else if errors.Is(err, fs.ErrExist) {
		err = nil
	}
	if err != nil {
		return err
	}
	return s.syncDir(privateDir)
}

// claimTmp creates and locks this store's temporary directory.
func (s *Store) claimTmp() error {
	var id [8]byte
	_, _ = rand.Read(id[:]) // never fails
	s.tmp = path.Join(tmpDir, hex.EncodeToString(id[:]))
	if err := s.fs.MkdirAll(s.tmp); err != nil {
		return err
	}
	hold, err := s.fs.Lock(path.Join(s.tmp, "lock"))
	if err == nil {
		s.tmpLock = hold
	}
	return err
}

// sweepTmp removes unlocked temporary directories. Called with openLock held, so none is being
// created.
func (s *Store) sweepTmp() error {
	dirs, err := s.fs.List(tmpDir)
	if err != nil {
		return err
	}
	for _, d := range dirs {
		dir := path.Join(tmpDir, d.Name)
		if !d.Dir {
			continue
		}
		lock, err := s.fs.Lock(path.Join(dir, "lock"))
		if errors.Is(err, vfs.ErrLocked) {
			continue // alive
		}
		if err != nil {
			return err
		}
		if err := errors.Join(s.removeAll(dir), lock.Close()); err != nil {
			return err
		}
	}
	return nil
}

// removeAll removes a temporary directory recursively.
func (s *Store) removeAll(dir string) error {
	entries, err := s.fs.List(dir)
	if err != nil {
		return err
	}
	for _, e := range entries {
		name := path.Join(dir, e.Name)
		if e.Dir {
			err = s.removeAll(name)
		} else {
			err = s.fs.Remove(name)
		}
		if err != nil && !vfs.IsNotExist(err) {
			return err
		}
	}
	return s.fs.Remove(dir)
}

// tmpName returns a unique temporary path.
func (s *Store) tmpName() string { return path.Join(s.tmp, fmt.Sprint(s.seq.Add(1))) }

// Close removes the temporary files and releases the lock on them. Calls that still run fail. It
// does not close the file system.
func (s *Store) Close() error {
	s.prepareLock <- struct{}{}
	defer func() { <-s.prepareLock }()
	if s.tmpLock == nil {
		return nil
	}
	return errors.Join(s.removeAll(s.tmp), s.tmpLock.Close())
}

// mapError converts a file system error to an *objectstore.Error. It never returns ErrNotFound; see
// notFoundError.
func (s *Store) mapError(op, key string, err error) error {
	if err == nil {
		return nil
	}
	var typed *objectstore.Error
	if errors.As(err, &typed) {
		return err
	}
	kind := objectstore.ErrUnavailable
	switch {
	case errors.Is(err, objectstore.ErrCorrupt):
		kind = objectstore.ErrCorrupt
	case errors.Is(err, objectstore.ErrInvalid):
		kind = objectstore.ErrInvalid
	case errors.Is(err, fs.ErrPermission), errors.Is(err, syscall.EROFS):
		kind = objectstore.ErrDenied
	case vfs.IsNotExist(err) && s.checkBucketExists() != nil:
		kind = objectstore.ErrNoBucket
	}
	return objectstore.Fail(op, key, kind, err)
}

// checkBucketExists returns nil if the directory is in place and is a bucket.
func (s *Store) checkBucketExists() error {
	if s.cfg.Moved != nil && s.cfg.Moved() {
		return errMoved
	}
	name, gone := marker, errNoMarker
	if s.cfg.ReadOnly {
		name, gone = ".", fs.ErrNotExist
	}
	if _, err := s.fs.Stat(name); vfs.IsNotExist(err) {
		return gone
	} else if err != nil {
		return err
	}
	return nil
}

// notFoundError returns kind for a missing file, or ErrNoBucket if the whole bucket is missing.
func (s *Store) notFoundError(op, key string, kind error) error {
	if err := s.checkBucketExists(); errors.Is(err, errNoMarker) || vfs.IsNotExist(err) {
		return objectstore.Fail(op, key, objectstore.ErrNoBucket, err)
	} else if err != nil {
		return s.mapError(op, key, err)
	}
	return objectstore.Fail(op, key, kind, nil)
}

// checkWritable returns an error if the store cannot accept writes.
func (s *Store) checkWritable(ctx context.Context, op, key string) error {
	if s.cfg.ReadOnly {
		return objectstore.Fail(op, key, objectstore.ErrDenied, errors.New("the bucket was opened read-only"))
	}
	if err := s.checkBucketExists(); err != nil {
		return s.notFoundError(op, key, objectstore.ErrNoBucket)
	}
	if err := s.ensurePrepared(ctx); err != nil {
		return s.mapError(op, key, err)
	}
	return s.checkNoSyncFailure(op, key)
}

func (s *Store) checkNoSyncFailure(op, key string) error {
	if s.failed.Load() {
		return objectstore.Fail(op, key, objectstore.ErrUnavailable, objectstore.ErrSyncFailed)
	}
	return nil
}

func (s *Store) syncDir(dir string) error {
	err := asNotExist(s.fs.SyncDir(dir))
	if err != nil && !vfs.IsNotExist(err) {
		s.failed.Store(true)
	}
	return err
}

// flock takes a lock file, waiting for other processes as long as ctx lets it.
func (s *Store) flock(ctx context.Context, name string) (unlock func() error, err error) {
	for {
		l, err := s.fs.Lock(name)
		if err == nil {
			return l.Close, nil
		}
		if !errors.Is(err, vfs.ErrLocked) {
			return nil, err
		}
		if err := pause.For(ctx, lockPause); err != nil {
			return nil, fmt.Errorf("wait for %s: %w", name, err)
		}
	}
}

// lockKey locks the key's hash stripe against other goroutines and processes.
func (s *Store) lockKey(ctx context.Context, key string) (unlock func() error, err error) {
	h := fnv.New32a()
	_, _ = h.Write([]byte(key))
	n := h.Sum32() % stripes
	gate := s.stripes[n]
	select {
	case gate <- struct{}{}:
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	release, err := s.flock(ctx, fmt.Sprintf("%s/%02d", lockDir, n))
	if err != nil {
		<-gate
		return nil, err
	}
	return func() error {
		err := release()
		<-gate
		return err
	}, nil
}

// formatCRC formats a checksum for a part's file name.
func formatCRC(crc uint32) string { return fmt.Sprintf("%08x", crc) }
