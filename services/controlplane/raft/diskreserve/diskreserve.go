// Package diskreserve keeps the process alive when the Raft log runs out of disk space or file
// descriptors. Dragonboat crashes on storage errors, which would also stop reads.
//
// A reserve file holds space in the Raft directory. When a write fails for lack of space, the file
// shrinks and the write is retried. Once the reserve is exhausted, writes block until space is
// freed. Other write errors and failed syncs are never retried.
//
// The file system hook that does this also finds snapshots after the directory has moved, reports
// the fsyncs of the log store, and adds one that the store omits.
//
// A Reserve is safe for concurrent use. The file holds no data, so its state after a crash does not
// matter.
package diskreserve

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/vfs"
)

const (
	// Bytes is the size of the reserve file, enough for hours of background metadata writes.
	Bytes = 16 << 20
	// releaseBytes is how much space is released for a failed write.
	releaseBytes = 1 << 20
	// retryInterval is the interval for refilling the reserve and retrying blocked writes.
	retryInterval = time.Second
)

// Reserve is the reserved space of one directory.
type Reserve struct {
	path  string
	spare datadir.Spare
	log   *slog.Logger

	discards  atomic.Bool                    // see SetDiscarding
	walSynced func(path string, bytes int64) // see OnWALSync

	mu      sync.Mutex
	left    int64 // size of the reserve file
	short   bool  // the disk filled up and the reserve has not been refilled
	waiting int   // blocked writes
	ending  bool
	stuck   chan struct{} // closed if a blocked write holds up shutdown
}

// Open protects dragonboat's writes under path until Close, reusing any existing reserve file. On a
// full disk it releases some space immediately, because startup writes are not retried.
func Open(path string, dir vfs.FS, log *slog.Logger) (*Reserve, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return nil, fmt.Errorf("stat the reserve file: %w", err)
	}
	r := &Reserve{
		path: path, spare: datadir.Spare{FS: dir, Name: "SPARE", Bytes: Bytes}, log: log, stuck: make(chan struct{}),
	}
	if r.left, err = r.spare.Remaining(); err != nil {
		return nil, err
	}
	r.short = r.left > 0 && r.left < Bytes
	if free, _, err := dir.Space("."); err == nil && free < releaseBytes && r.left > 0 {
		r.release()
	}
	install()
	reserves.Store(path, r)
	return r, nil
}

// Close stops protecting writes. Dragonboat must already be closed.
func (r *Reserve) Close() {
	reserves.CompareAndDelete(r.path, r)
	snapshotDirs.Delete(r)
}

// IsLow reports whether only reserved space is left, so no new work should start.
func (r *Reserve) IsLow() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.short
}

// Run refills the reserve periodically until ctx ends.
func (r *Reserve) Run(ctx context.Context) {
	tick := time.NewTicker(retryInterval)
	defer tick.Stop()
	for failed := false; ; {
		err := r.Fill()
		if err != nil && !failed {
			r.log.WarnContext(ctx, "cannot reserve disk space for the Raft log", "error", err)
		}
		failed = err != nil
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// Fill refills the reserve if four times its size is free.
func (r *Reserve) Fill() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.left == Bytes {
		r.short = r.waiting > 0
		return nil
	}
	whole, err := r.spare.Fill()
	if whole {
		r.left, r.short = Bytes, r.waiting > 0
	}
	return err
}

// release frees part of the reserve for a failed write, or waits if none is left.
func (r *Reserve) release() {
	r.mu.Lock()
	if !r.short {
		r.short = true
		r.log.Error("the disk of the Raft log is full: free some space; existing data is still readable",
			"kept_bytes", r.left)
	}
	if r.left > 0 {
		defer r.mu.Unlock()
		r.left = max(0, r.left-releaseBytes)
		if err := r.spare.Shrink(r.left); err != nil {
			r.log.Warn("cannot shrink the reserve file", "error", err)
		}
		return
	}
	r.mu.Unlock()
	r.pause(retryInterval)
}

// pause waits before a blocked write is retried.
func (r *Reserve) pause(d time.Duration) {
	r.mu.Lock()
	r.waiting++
	r.signalIfStuck()
	r.mu.Unlock()
	<-time.After(d)
	r.mu.Lock()
	r.waiting--
	r.mu.Unlock()
}

// BeginShutdown signals that dragonboat is closing.
func (r *Reserve) BeginShutdown() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ending = true
	r.signalIfStuck()
}

func (r *Reserve) signalIfStuck() {
	if r.ending && r.waiting > 0 {
		select {
		case <-r.stuck:
		default:
			close(r.stuck)
		}
	}
}

// Stuck returns a channel that is closed if a write blocks after BeginShutdown.
func (r *Reserve) Stuck() <-chan struct{} { return r.stuck }

// retryWrite retries a call while disk space or file descriptors are exhausted. The call must be
// safe to repeat.
func (r *Reserve) retryWrite(call func() error) error {
	for {
		err := call()
		switch {
		case errors.Is(err, unix.ENOSPC), errors.Is(err, unix.EDQUOT):
			r.release()
		case errors.Is(err, unix.EMFILE), errors.Is(err, unix.ENFILE):
			r.pause(retryInterval / 10)
		default:
			return err
		}
	}
}
