package rangelog

import (
	"errors"
	"fmt"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/vfs"
)

// SetLevel raises the feature level. The caller must first have recorded it where
// earlier versions look for it, because they cannot read what the store writes from then on.
func (s *Store) SetLevel(l storage.Level) {
	// Without direct I/O, as on macOS, a second barrier costs more than writing the bytes twice.
	if l >= journal.LevelPlaced && s.j.Stats().Direct {
		s.placing.Store(true)
	}
}

// placeBodies is the journal's Placer. The bytes pass through the page cache, where consumers and
// uploads find them.
func (s *Store) placeBodies(runs []*journal.Run) (placed []*journal.Run, err error) {
	var files []vfs.File
	defer func() {
		for _, f := range files {
			err = errors.Join(err, f.Close())
		}
	}()
	for _, run := range runs {
		f, err := s.openForPlacing(s.lookup(run.Segment))
		if isOutOfDescriptors(err) {
			break
		}
		if err == nil {
			files = append(files, f)
			err = s.writeBody(f, run)
		}
		if err != nil {
			return nil, fmt.Errorf("write segment %s: %w", run.Segment, err)
		}
	}
	for i, f := range files {
		if err := f.Sync(); err != nil {
			return nil, fmt.Errorf("sync segment %s: %w", runs[i].Segment, err)
		}
	}
	return runs[:len(files)], nil
}

// openForPlacing makes the file's name durable, and opens it. The kernel reports a write error once
// per descriptor, so on a shared one a checkpoint's fsync could consume the error (INV-D8).
func (s *Store) openForPlacing(r *replica) (vfs.File, error) {
	if !r.nameDurable {
		if err := s.syncParentDirs(r.name); err != nil {
			return nil, err
		}
		r.nameDurable = true
	}
	return s.fs.OpenWrite(r.name)
}

// writeBody writes into reserved space, and starts the writeback so that those of a group overlap.
func (s *Store) writeBody(f vfs.File, run *journal.Run) error {
	body, pos := run.Body(), run.From
	for data := range joinEntries(run.Entries, &s.placeBuf) {
		if err := writeWithin(f, body, data, pos); err != nil {
			return err
		}
		pos += int64(len(data))
	}
	f.StartWriteback(body.From, body.Len())
	return nil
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
	if p.From != r.tally.Pos {
		return fmt.Errorf("batches at byte %d, but the file ends at %d: %w", p.From, r.tally.Pos, storage.ErrCorrupt)
	}
	if _, err := r.file.WriteAt(p.Head, p.From); err != nil {
		return err
	}
	r.tally.End = p.End
	r.tally.Pos = p.To
	r.tally.Digest = p.Digest
	_, err = r.file.WriteAt(p.Tail, p.Body().To)
	return err
}
