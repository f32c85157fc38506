package layout

import (
	"errors"
	"fmt"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
)

// Piece is one element of a segment file. Exactly one of Header, Batch and Footer is set.
type Piece struct {
	Pos    int64
	Header *segment.Header
	Batch  *batch.Header
	Footer *segment.Summary
	// Data is the encoding of Batch. It is valid only during the call.
	Data []byte
}

// Dump calls fn with a segment file's header, each valid batch, and the footer if present. It
// writes nothing, and omits batches that a replay of the journal has yet to complete. Errors:
// storage.ErrUnknownSegment, or *FileDamage after the last valid piece.
func Dump(fsys vfs.FS, id storage.SegmentID, fn func(Piece) error) (err error) {
	name := FileName(id)
	f, err := fsys.Open(name)
	if vfs.IsNotExist(err) {
		return fmt.Errorf("dump %s: %w", id, storage.ErrUnknownSegment)
	}
	if err != nil {
		return fmt.Errorf("dump %s: %w", id, err)
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	size, err := f.Size()
	if err != nil {
		return fmt.Errorf("dump %s: %w", id, err)
	}
	h, raw, err := segment.ReadHeader(f)
	if err != nil {
		return AsFileDamage(name, err)
	}
	if err := fn(Piece{Header: &h}); err != nil {
		return err
	}
	limit := size
	footer, footerErr := segment.ReadFooter(f, size, int64(len(raw)))
	if footerErr == nil {
		limit = footer.Pos
	}
	t := segment.NewSummary(h, len(raw))
	err = segment.Scan(f, &t, limit, func(b *batch.Header, data []byte) error {
		return fn(Piece{Pos: t.Pos - int64(b.Size()), Batch: b, Data: data})
	})
	if errors.Is(err, storage.ErrCorrupt) && awaitsReplay(fsys, id, f, t.Pos) {
		return nil
	}
	if err != nil || footerErr != nil {
		return AsFileDamage(name, err)
	}
	return fn(Piece{Pos: footer.Pos, Footer: &footer})
}

// NeedsReplay reports whether the journal has batches that the segment files lack. Errors:
// *FileDamage, read errors.
func NeedsReplay(fsys vfs.FS) (bool, error) {
	v := &verifier{fs: fsys, want: map[storage.SegmentID]*expected{}}
	if _, err := v.readJournal(); err != nil {
		return false, err
	}
	for id, w := range v.want {
		if !w.sealed && !w.dropped && w.journaled > 0 && findReadableEnd(fsys, id) < w.journaled {
			return true, nil
		}
	}
	return false, nil
}

// findReadableEnd returns the end of the batches that Dump yields, or 0.
func findReadableEnd(fsys vfs.FS, id storage.SegmentID) (end storage.End) {
	_ = Dump(fsys, id, func(p Piece) error { // any error ends the readable part
		if p.Batch != nil {
			end = p.Batch.End()
		}
		return nil
	})
	return end
}

// awaitsReplay reports whether recovery will complete or truncate the file from pos on.
func awaitsReplay(fsys vfs.FS, id storage.SegmentID, f vfs.File, pos int64) bool {
	v := &verifier{fs: fsys, want: map[storage.SegmentID]*expected{}}
	if _, err := v.readJournal(); err != nil {
		return false
	}
	w := v.want[id]
	isLive := w != nil && !w.sealed && !w.dropped
	// Replay cannot restore checkpointed data or placed bodies, so corruption in either is real.
	return isLive && pos >= w.checkpoint.Pos && w.verifyPlaced(FileName(id), f) == nil
}
