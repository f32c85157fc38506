package rangelog

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
)

// Recorded holds the end, size and digest of a sealed segment, as stored in the metadata.
type Recorded struct {
	End    storage.End
	Bytes  int64 // header and batches
	Digest storage.Digest
}

// VerifyReplica reads the whole local replica of a sealed segment and compares it with want. pace,
// if not nil, is called for each batch and can abort with an error. Errors:
// storage.ErrUnknownSegment (no local replica), *layout.FileDamage (corrupt, truncated or different
// from want), or pace's error.
func (s *Store) VerifyReplica(id storage.SegmentID, want Recorded, pace func(n int) error) error {
	name := layout.FileName(id)
	f, err := s.fs.Open(name)
	if vfs.IsNotExist(err) {
		return fmt.Errorf("verify replica of %s: %w", id, storage.ErrUnknownSegment)
	}
	if err != nil {
		return fmt.Errorf("verify replica of %s: %w", id, err)
	}
	defer func() { _ = f.Close() }() // opened for reading only
	size, err := f.Size()
	if err != nil {
		return fmt.Errorf("verify replica of %s: %w", id, err)
	}
	var stopped error
	h, t, err := segment.Verify(f, size, func(_ *batch.Header, raw []byte) error {
		if pace != nil {
			stopped = pace(len(raw))
		}
		return stopped
	})
	switch {
	case stopped != nil:
		return stopped
	case err != nil:
		return layout.AsFileDamage(name, err)
	case h.ID != id || t.End != want.End || t.Pos != want.Bytes || t.Digest != want.Digest:
		return &layout.FileDamage{
			Path: name,
			Pos:  0,
			Reason: fmt.Errorf("file holds %s with end %d and digest %016x, but the metadata has %s, %d and %016x",
				h.ID, t.End,
				uint64(t.Digest), id, want.End, uint64(want.Digest)),
		}
	}
	return nil
}

// VerifyOpen compares the file of an open replica with what was written to it. It changes nothing,
// and ignores a replica that is empty, not open, not verified since a restart, or known to be
// damaged. pace is as in VerifyReplica. Errors: *layout.FileDamage (corrupt, truncated or missing),
// pace's error, or a failed read.
func (s *Store) VerifyOpen(id storage.SegmentID, pace func(n int) error) error {
	r := s.lookup(id)
	if r == nil {
		return nil
	}
	want, isOpen := r.readOpenSummary()
	if !isOpen || !want.End.Holds(want.Base) {
		return nil
	}
	err := s.verifyWritten(r, want, pace)
	// The written part of an open replica never changes, but a seal can have truncated it by now.
	if _, isOpen = r.readOpenSummary(); !isOpen {
		return nil
	}
	return err
}

func (r *replica) readOpenSummary() (_ segment.Summary, isOpen bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.summary, r.m.State() == replication.StateOpen && !r.m.Unverified() && r.m.Damaged() == nil
}

func (s *Store) verifyWritten(r *replica, want segment.Summary, pace func(n int) error) error {
	f, err := s.fs.Open(r.name) // by its name, because the replica's own handle survives a removal
	if vfs.IsNotExist(err) {
		return &layout.FileDamage{Path: r.name, Reason: errors.New("the file is missing")}
	}
	if err != nil {
		return fmt.Errorf("verify replica of %s: %w", r.id, err)
	}
	defer func() { _ = f.Close() }() // opened for reading only
	h, raw, err := segment.ReadHeader(f)
	if err != nil {
		return layout.AsFileDamage(r.name, err)
	}
	got := segment.NewSummary(h, len(raw))
	err = segment.Scan(f, &got, want.Pos, func(_ *batch.Header, raw []byte) error { return pace(len(raw)) })
	if err != nil {
		return layout.AsFileDamage(r.name, err)
	}
	if h.ID != r.id || got.Digest != want.Digest {
		return &layout.FileDamage{Path: r.name, Reason: errors.New("the file has other batches than were written")}
	}
	return nil
}

// ReadRaw returns up to n bytes of a sealed segment's file starting at pos, and the file's size. It
// verifies nothing, so that local corruption does not block the rest. The receiver must verify the
// bytes.
func (s *Store) ReadRaw(id storage.SegmentID, pos int64, n int) (data []byte, total int64, err error) {
	f, err := s.fs.Open(layout.FileName(id))
	if vfs.IsNotExist(err) {
		return nil, 0, fmt.Errorf("read raw %s: %w", id, storage.ErrUnknownSegment)
	}
	if err != nil {
		return nil, 0, fmt.Errorf("read raw %s: %w", id, err)
	}
	defer func() { _ = f.Close() }() // opened for reading only
	if total, err = f.Size(); err != nil {
		return nil, 0, fmt.Errorf("read raw %s: %w", id, err)
	}
	if pos < 0 || pos > total {
		return nil, total, fmt.Errorf("read raw %s at %d of %d bytes: %w", id, pos, total, storage.ErrBeyondEnd)
	}
	data = make([]byte, min(int64(n), total-pos))
	if _, err := f.ReadAt(data, pos); err != nil && !errors.Is(err, io.EOF) {
		return nil, total, fmt.Errorf("read raw %s: %w", id, err)
	}
	return data, total, nil
}

// OpenSealed opens the local file of a sealed segment until done is called. size includes the
// footer. The file stays readable if the replica is dropped. Only the header and footer are
// verified. Errors: storage.ErrUnknownSegment, ErrUnavailable (not yet sealed locally), ErrCorrupt.
func (s *Store) OpenSealed(id storage.SegmentID) (file io.ReaderAt, size int64, done func(), err error) {
	if s.lookup(id) != nil {
		return nil, 0, nil, fmt.Errorf("open replica of %s: its footer is not written yet: %w",
			id, storage.ErrUnavailable)
	}
	f, err := s.sealed.Get(s.fs, id)
	if err != nil {
		return nil, 0, nil, fmt.Errorf("open replica: %w", err)
	}
	if size, err = f.File.Size(); err != nil {
		f.Release()
		return nil, 0, nil, fmt.Errorf("open replica of %s: %w", id, err)
	}
	return f.File, size, f.Release, nil
}

// Install stores a replica of a sealed segment. fill writes the header and batches to a temporary
// file, which is read back, compared with want, given a footer, fsynced, and only then durably
// renamed (INV-R12). An intact local replica is kept (INV-R13); any other is replaced, even a live
// one. On error nothing has changed. Errors: storage.ErrDiskFull, ErrStorageFailed, ErrUnavailable
// (concurrent operation on the segment), *layout.FileDamage (the data does not match want), or
// fill's error.
func (s *Store) Install(ctx context.Context, id storage.SegmentID, want Recorded, fill func(io.WriterAt) error) error {
	if err := s.Failed(); err != nil {
		return err
	}
	if s.diskFull.Load() {
		return fmt.Errorf("install %s: %w", id, storage.ErrDiskFull)
	}
	if err := s.tryLockName(id); err != nil {
		return fmt.Errorf("install %s: %w", id, err)
	}
	defer s.unlockName(id)
	if s.VerifyReplica(id, want, nil) == nil {
		// An earlier call may have renamed the file, and then failed to make its name durable.
		return s.handleIOError(s.syncParentDirs(layout.FileName(id)))
	}
	if err := s.install(ctx, id, want, fill); err != nil {
		return fmt.Errorf("install %s: %w", id, err)
	}
	return nil
}

func (s *Store) install(
	ctx context.Context, id storage.SegmentID, want Recorded, fill func(io.WriterAt) error,
) (err error) {
	name := layout.FileName(id)
	temp := name + layout.HealSuffix
	if err := s.writeVerifiedFile(temp, id, want, fill); err != nil {
		return errors.Join(err, ignoreMissing(s.fs.Remove(temp)))
	}
	// The new replica is verified, so a live old one can now be dropped (INV-R1).
	if r := s.lookup(id); r != nil {
		if err := r.lockAdmin(ctx); err != nil {
			return err
		}
		defer r.unlockAdmin()
		if err := s.dropLive(ctx, r); err != nil {
			return err
		}
	}
	if err := s.fs.Rename(temp, name); err != nil {
		return s.handleIOError(err)
	}
	s.sealed.Drop(id)
	return s.handleIOError(s.syncParentDirs(name))
}

// createTemp creates an empty file and its directories. It holds dirMu until the file exists,
// because the drop of another segment removes empty directories.
func (s *Store) createTemp(temp string) (vfs.File, error) {
	s.dirMu.Lock()
	defer s.dirMu.Unlock()
	if err := errors.Join(s.fs.MkdirAll(path.Dir(temp)), ignoreMissing(s.fs.Remove(temp))); err != nil {
		return nil, err
	}
	return s.fs.Create(temp)
}

// tempFile is the file that the caller of Install fills, and may fsync meanwhile.
type tempFile struct {
	vfs.File
	s *Store
}

// Sync fails the store like any other fsync, because the next one would hide the error (INV-D8).
func (f tempFile) Sync() error { return f.s.handleIOError(f.File.Sync()) }

// writeVerifiedFile fills temp, verifies its content against want, and appends the footer.
func (s *Store) writeVerifiedFile(
	temp string, id storage.SegmentID, want Recorded, fill func(io.WriterAt) error,
) (err error) {
	f, err := s.createTemp(temp)
	if err != nil {
		return s.handleIOError(err)
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if err := f.Allocate(0, want.Bytes); err != nil {
		return s.handleIOError(err)
	}
	if err := fill(tempFile{f, s}); err != nil {
		return err
	}
	// Read the data back and compare it with the metadata. Valid CRCs are not enough, because a
	// truncated source has them too (INV-R4).
	h, raw, err := segment.ReadHeader(f)
	if err != nil {
		return layout.AsFileDamage(temp, err)
	}
	t := segment.NewSummary(h, len(raw))
	if err := segment.Scan(f, &t, want.Bytes, nil); err != nil {
		return layout.AsFileDamage(temp, err)
	}
	if h.ID != id || t.End != want.End || t.Pos != want.Bytes || t.Digest != want.Digest {
		return &layout.FileDamage{
			Path: temp,
			Pos:  0,
			Reason: fmt.Errorf("file has end %d and digest %016x, but the metadata has %d and %016x",
				t.End, uint64(t.Digest), want.End, uint64(want.Digest)),
		}
	}
	// The footer is computed from the verified batches, so it is identical on all replicas.
	footer := t.Footer()
	if _, err := f.WriteAt(footer, want.Bytes); err != nil {
		return s.handleIOError(err)
	}
	if err := f.Truncate(want.Bytes + int64(len(footer))); err != nil {
		return s.handleIOError(err)
	}
	return s.handleIOError(f.Sync())
}

// ValidPrefix returns the longest valid prefix of the local replica that ends at or before limit.
// fault explains a shorter prefix. It writes nothing and does not exclude concurrent changes.
// Errors: storage.ErrUnknownSegment if no file has a valid header for the segment; any other error
// is a failed read and implies nothing about the content.
func (s *Store) ValidPrefix(id storage.SegmentID, limit storage.End) (prefix Recorded, fault error, err error) {
	name := layout.FileName(id)
	f, err := s.fs.Open(name)
	if vfs.IsNotExist(err) {
		return prefix, nil, fmt.Errorf("prefix of %s: %w", id, storage.ErrUnknownSegment)
	}
	if err != nil {
		return prefix, nil, fmt.Errorf("prefix of %s: %w", id, err)
	}
	defer func() { _ = f.Close() }() // opened for reading only
	h, raw, err := segment.ReadHeader(f)
	if errors.Is(err, storage.ErrCorrupt) || (err == nil && h.ID != id) {
		return prefix, nil, fmt.Errorf("prefix of %s: its header does not verify: %w", id, storage.ErrUnknownSegment)
	}
	if err != nil {
		return prefix, nil, fmt.Errorf("prefix of %s: %w", id, err)
	}
	size, err := f.Size()
	if err != nil {
		return prefix, nil, fmt.Errorf("prefix of %s: %w", id, err)
	}
	t := segment.NewSummary(h, len(raw))
	prefix = Recorded{t.End, t.Pos, t.Digest}
	reached := errors.New("reached the limit")
	// Scan adds each batch to t before the callback. A batch that ends past limit must not count,
	// so prefix is updated separately.
	err = segment.Scan(f, &t, size, func(*batch.Header, []byte) error {
		if t.End > limit {
			return reached
		}
		prefix = Recorded{t.End, t.Pos, t.Digest}
		if t.End == limit {
			return reached
		}
		return nil
	})
	var d *segment.Damage
	switch {
	case prefix.End == limit, errors.Is(err, reached):
		return prefix, nil, nil
	case errors.As(err, &d):
		// Only invalid bytes end the prefix. A failed read says nothing about them, and is an
		// error.
		return prefix, layout.AsFileDamage(name, err), nil
	case err != nil:
		return prefix, nil, fmt.Errorf("prefix of %s: %w", id, err)
	}
	return prefix, &layout.FileDamage{Path: name, Pos: size, Reason: fmt.Errorf("the file ends at %d", prefix.End)}, nil
}

// InstallOwn replaces a sealed segment's file with its own prefix, if that matches want. It is used
// after the remainder was declared lost. Errors are those of Install.
func (s *Store) InstallOwn(ctx context.Context, id storage.SegmentID, want Recorded) error {
	return s.Install(ctx, id, want, func(w io.WriterAt) error {
		f, err := s.fs.Open(layout.FileName(id))
		if err != nil {
			return err
		}
		defer func() { _ = f.Close() }() // opened for reading only
		_, err = io.Copy(io.NewOffsetWriter(w, 0), io.NewSectionReader(f, 0, want.Bytes))
		return err
	})
}

// RebuildIndex is layout.RebuildIndex for a running store. On success the file's name is durable,
// even if an earlier Install was interrupted after its rename (INV-R12).
func (s *Store) RebuildIndex(id storage.SegmentID) (bool, error) {
	if err := s.tryLockName(id); err != nil {
		return false, fmt.Errorf("rebuild index of %s: %w", id, err)
	}
	defer s.unlockName(id)
	if s.lookup(id) != nil {
		return false, fmt.Errorf("rebuild index of %s: it is not sealed: %w", id, storage.ErrConflict)
	}
	if err := s.Failed(); err != nil {
		return false, err
	}
	defer s.sealed.Drop(id)
	rebuilt, err := layout.RebuildSealedIndex(s.fs, id)
	if err != nil {
		return false, err
	}
	return rebuilt, s.handleIOError(s.syncParentDirs(layout.FileName(id)))
}
