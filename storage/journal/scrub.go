package journal

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// checkpointPause is how long Scrub waits before it asks for another checkpoint.
const checkpointPause = 100 * time.Millisecond

// Scrub durably overwrites with zeros all records that were written before the call. It does no I/O
// if there are none. checkpoint must try to take a checkpoint and wait for it; Scrub calls it until
// the files with such records are free. After an error, the next call finishes the work.
func (j *Journal) Scrub(ctx context.Context, checkpoint func() error) error {
	select {
	case j.scrubbing <- struct{}{}:
		defer func() { <-j.scrubbing }()
	case <-ctx.Done():
		return ctx.Err()
	}
	j.mu.Lock()
	// Mark the records that exist now as stale. Later appends do not prolong the scrub.
	for _, f := range slices.Concat(j.inUse, j.free) {
		f.stale, f.used = max(f.stale, f.used), 0
	}
	j.mu.Unlock()
	for pause := time.Duration(0); ; pause = checkpointPause {
		// Free files come first, so that the writer continues in one that needs no further round.
		if done, err := j.zeroFreeFiles(ctx); done || err != nil {
			return err
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return ctx.Err()
		}
		// Recovery may need the files that are in use, so they cannot be zeroed yet. Move the
		// writer off a stale file, and let a checkpoint free the files for the next round.
		if err := cmp.Or(j.leaveStaleFile(), checkpoint()); err != nil {
			return err
		}
	}
}

func (f *file) isStale() bool { return f.stale > blockSize }

// zeroFreeFiles zeroes the stale parts of free files, and reports whether no file remains stale.
// The files stay available to the writer, so a scrub takes no room from appends.
func (j *Journal) zeroFreeFiles(ctx context.Context) (done bool, _ error) {
	zeros := vfs.AlignedBuffer(int(min(directFillStep, j.cfg.FileBytes)))
	for {
		j.mu.Lock()
		err := cmp.Or(j.failed, ctx.Err())
		if err == nil && j.closed {
			err = fmt.Errorf("journal: %w", storage.ErrClosed)
		}
		// A file is free only after a durable checkpoint has made all of its groups unnecessary, so
		// recovery succeeds whichever of the zeros survive a crash.
		i := slices.IndexFunc(j.free, (*file).isStale)
		if err != nil || i < 0 {
			done = !slices.ContainsFunc(j.inUse, (*file).isStale)
			j.mu.Unlock()
			return done, err
		}
		f := j.free[i]
		// Zero one chunk, from the end of the stale part. The writer may take the file as soon as
		// the lock is released, and then waits on f.zeroed before it writes.
		from, to := max(blockSize, f.stale-int64(len(zeros))), f.stale
		f.stale, f.zeroed = from, make(chan struct{})
		j.mu.Unlock()
		if err := j.writeZeros(f, zeros[:to-from], from); err != nil {
			j.mu.Lock()
			f.stale = to
			j.mu.Unlock()
			return false, err
		}
	}
}

// writeZeros durably overwrites part of a free file. A copy-on-write file system can refuse the
// write for lack of space, which is harmless because nothing needs these blocks. Any other error
// fails the journal, as does every failed sync, after which the state of the file is unknown.
func (j *Journal) writeZeros(f *file, zeros []byte, pos int64) error {
	_, err := f.f.WriteAt(zeros, pos)
	full := errors.Is(err, vfs.ErrNoSpace)
	if err == nil && !f.direct {
		err = f.f.Sync()
	}
	close(f.zeroed) // the writer must not wait forever after a failure
	if err == nil {
		return nil
	}
	err = fmt.Errorf("overwrite %s: %w", f.name, err)
	if !full {
		j.Fail(err)
	}
	return err
}

// awaitZeroing waits for a write of Scrub that began before the writer took the file.
func (f *file) awaitZeroing() {
	if f.zeroed != nil {
		<-f.zeroed
	}
}

// leaveStaleFile makes the writer continue in another file if its own is stale, provided that the
// queued groups and further appends still have room.
func (j *Journal) leaveStaleFile() error {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.current == nil || !j.current.isStale() || j.rotating {
		return nil
	}
	// Set first, so that hasRoom does not count the rest of the current file.
	j.rotating = true
	if !j.hasRoom(nil, 2*blockSize, KindAppend) {
		j.rotating = false
		j.signal(j.prep)
		return j.prepErr
	}
	// The checkpoint joins the second group. If it were the only group left and became corrupt, the
	// journal would look new instead of damaged.
	j.queueGroup()
	j.queueGroup()
	j.signal(j.wake)
	return nil
}

func isZero(b []byte) bool { return bytes.Count(b, []byte{0}) == len(b) }

func (g *group) hasRecords() bool {
	return slices.ContainsFunc(g.entries, func(e Entry) bool { return e.Kind.hasRecords() })
}

// hasRecords reports whether the group may hold bytes of records.
func (g parsedGroup) hasRecords() (found bool) {
	err := g.forEachEntry(func(k Kind, _ storage.SegmentID, _ []byte) error {
		found = found || k.hasRecords()
		return nil
	})
	return found || err != nil
}
