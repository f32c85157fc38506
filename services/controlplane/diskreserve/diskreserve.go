// Package diskreserve keeps the Raft log writable on a full disk, and where descriptors run out. The Raft library ends the process when its storage fails, and a disk
// that others have filled to the last byte would take the reads with it.
//
// A spare file holds space in the library's folder. Where a write finds none, the file gives up a piece and the write goes on. Once all of it is gone the
// write waits until there is space again: its groups stand still, which is what a broker that cannot write has to offer them, and nothing is lost. A write that has
// failed otherwise, and a sync, are never tried again.
//
// A Room is safe for concurrent use. It starts no goroutine but in Run. After a crash the spare file is there, whole or in part, or not, and holds nothing.
package diskreserve

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/vfs"
)

const (
	// Bytes is the size of the spare file: hours of what a cluster notes of itself while nobody makes anything new.
	Bytes = 16 << 20
	// piece is what a write that finds no space is given.
	piece = 1 << 20
	// lookEvery is how often the spare file is filled up, if there is space, and how often a write that waits for some is tried again.
	lookEvery = time.Second
)

// Room is the space of one folder.
type Room struct {
	path  string
	spare datadir.Spare
	log   *slog.Logger

	mu      sync.Mutex
	left    int64 // in the spare file
	short   bool  // space was given up, or is waited for, since the file was whole
	waiting int   // writes that found none at all
	ending  bool
	stuck   chan struct{} // closed when the end has to wait for one of them
}

// Open takes up what an earlier process has left in the folder at path. On a full disk it gives up a piece: what comes next, before the library does, does not
// wait. From now on until Close the library's writes below path find room.
func Open(path string, folder vfs.FS, log *slog.Logger) (*Room, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return nil, fmt.Errorf("look at the spare file: %w", err)
	}
	r := &Room{path: path, spare: datadir.Spare{FS: folder, Name: "SPARE", Bytes: Bytes}, log: log, stuck: make(chan struct{})}
	if r.left, err = r.spare.Remaining(); err != nil {
		return nil, err
	}
	r.short = r.left > 0 && r.left < Bytes
	if free, _, err := folder.Space("."); err == nil && free < piece && r.left > 0 {
		r.give()
	}
	install()
	rooms.Store(path, r)
	return r, nil
}

// Close ends the room. The library must have been closed.
func (r *Room) Close() { rooms.CompareAndDelete(r.path, r) }

// Short reports whether the disk has no space beyond what is kept for the log: nothing new should be begun.
func (r *Room) Short() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.short
}

// Run fills the spare file up whenever there is ample space, until ctx ends.
func (r *Room) Run(ctx context.Context) {
	tick := time.NewTicker(lookEvery)
	defer tick.Stop()
	for failed := false; ; {
		err := r.Fill()
		if err != nil && !failed {
			r.log.WarnContext(ctx, "no room is kept for the Raft log on a full disk", "error", err)
		}
		failed = err != nil
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// Fill fills the spare file up, if four times of it are free.
func (r *Room) Fill() error {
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

// give makes room for a write that found none, or waits.
func (r *Room) give() {
	r.mu.Lock()
	if !r.short {
		r.short = true
		r.log.Error("the disk of the Raft log is full: free some space; what is there can be read", "kept_bytes", r.left)
	}
	if r.left > 0 {
		defer r.mu.Unlock()
		r.left = max(0, r.left-piece)
		if err := r.spare.Shrink(r.left); err != nil {
			r.log.Warn("the spare file gives nothing up", "error", err)
		}
		return
	}
	r.mu.Unlock()
	r.pause(lookEvery)
}

// pause waits for something that others have taken.
func (r *Room) pause(d time.Duration) {
	r.mu.Lock()
	r.waiting++
	r.endStuck()
	r.mu.Unlock()
	<-time.After(d)
	r.mu.Lock()
	r.waiting--
	r.mu.Unlock()
}

// End says that the library is being closed.
func (r *Room) End() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ending = true
	r.endStuck()
}

func (r *Room) endStuck() {
	if r.ending && r.waiting > 0 {
		select {
		case <-r.stuck:
		default:
			close(r.stuck)
		}
	}
}

// Stuck is closed when, after End, a write waits for space: the library cannot be closed before there is some.
func (r *Room) Stuck() <-chan struct{} { return r.stuck }

// write repeats a call until the disk has room for it, and the process a descriptor. The call must have changed nothing where it finds none.
func (r *Room) write(call func() error) error {
	for {
		err := call()
		switch {
		case errors.Is(err, unix.ENOSPC), errors.Is(err, unix.EDQUOT):
			r.give()
		case errors.Is(err, unix.EMFILE), errors.Is(err, unix.ENFILE):
			r.pause(lookEvery / 10)
		default:
			return err
		}
	}
}
