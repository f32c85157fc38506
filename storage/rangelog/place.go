package rangelog

import (
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/vfs"
)

// SetLevel raises the feature level. The caller must first have recorded it where
// earlier versions look for it, because they cannot read what the store writes from then on.
func (s *Store) SetLevel(l storage.Level) {
	// Without direct I/O, as on macOS, a second barrier costs more than writing the bytes twice.
	if l >= storage.FloorLevel && s.j.Stats().Direct {
		s.placing.Store(true)
	}
}

// placeBodies is the journal's Placer. The runs are written concurrently, so that their fsyncs can
// share a commit of the file system and a flush of the device.
func (s *Store) placeBodies(runs []*journal.Run) ([]*journal.Run, error) {
	err := forEachWithin(s.placeWorkers, len(runs), func(i int) error {
		if err := s.placeBody(runs[i]); isOutOfDescriptors(err) {
			runs[i] = nil
		} else if err != nil {
			return fmt.Errorf("write segment %s: %w", runs[i].Segment, err)
		}
		return nil
	})
	return slices.DeleteFunc(runs, func(r *journal.Run) bool { return r == nil }), err
}

// placeBody makes a run's body durable in reserved space. The bytes pass through the page cache,
// where consumers and uploads find them.
func (s *Store) placeBody(run *journal.Run) (err error) {
	r := s.lookup(run.Segment)
	if err := s.syncName(r); err != nil {
		return err
	}
	// The kernel reports a write error once per descriptor, so on a shared one a checkpoint's fsync
	// or another group's could consume the error (INV-D8).
	f, err := s.fs.OpenWrite(r.name)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	pos := run.From
	for data := range s.joinEntries(run.Entries) {
		if err := writeWithin(f, run.Body(), data, pos); err != nil {
			return err
		}
		pos += int64(len(data))
	}
	return f.Sync()
}

// writeWithin writes the part of data, which belongs at pos, that is inside span.
func writeWithin(f vfs.File, span journal.Span, data []byte, pos int64) (err error) {
	if part := span.Clip(data, pos); len(part) > 0 {
		_, err = f.WriteAt(part, max(pos, span.From))
	}
	return err
}

// replayPlaced rewrites the bytes around a placed body. Like checkpointed data, the body is
// verified before the replica is first used.
func (r *replica) replayPlaced(data []byte) error {
	p, err := journal.ParsePlaced(data)
	if err != nil {
		return err
	}
	if p.From != r.summary.Pos {
		return fmt.Errorf("batches at byte %d, but the file ends at %d: %w", p.From, r.summary.Pos, storage.ErrCorrupt)
	}
	if _, err := r.file.WriteAt(p.Head, p.From); err != nil {
		return err
	}
	r.summary.End = p.End
	r.summary.Pos = p.To
	r.summary.Digest = p.Digest
	_, err = r.file.WriteAt(p.Tail, p.Body().To)
	return err
}
