package layout

import (
	"errors"
	"fmt"
	"io"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
)

// RebuildIndex rebuilds a sealed segment's footer from its verified batches, byte-identical to the
// original or not at all (INV-R3). It returns false if the file was intact. The new file is
// fsynced, verified and renamed into place, so a crash leaves the old or the new file. The data
// directory must not be in use. Errors: storage.ErrUnknownSegment, ErrConflict (the segment is
// live), *FileDamage (corrupt records; nothing was written).
func RebuildIndex(fsys vfs.FS, id storage.SegmentID) (bool, error) {
	v := &verifier{fs: fsys, want: map[storage.SegmentID]*expected{}}
	if _, err := v.readJournal(); err != nil {
		return false, fmt.Errorf("rebuild index of %s: %w", id, err)
	}
	if w := v.want[id]; w != nil && !w.sealed && !w.dropped {
		return false, fmt.Errorf("rebuild index of %s: it is not sealed: %w", id, storage.ErrConflict)
	}
	return RebuildSealedIndex(fsys, id)
}

// RebuildIndexes verifies a data directory as Verify does, and applies RebuildIndex to each damaged
// sealed segment. It returns the segments that it repaired, also on error. The report's Damage
// lists the files that are still damaged, which is not an error. If the journal is damaged, nothing
// is written, because only the journal shows which segments are open.
func RebuildIndexes(
	fsys vfs.FS, fn func(name string, progress Report),
) (rebuilt []storage.SegmentID, r Report, err error) {
	v := &verifier{fs: fsys, fn: fn, want: map[storage.SegmentID]*expected{}}
	// Continue only if verification ran to its end and found damaged segment files. Any other
	// error, such as a damaged journal, is not in r.Damage.
	if r, err = v.run(); len(r.Damage) == 0 || !errors.Is(err, r.Damage[0]) {
		return nil, r, err
	}
	v.r.Damage = nil
	for _, d := range r.Damage {
		isRebuilt := false
		id, isSegmentFile := parseSegmentPath(d.Path)
		// A segment that the journal does not mention is not live. A live segment must not get a
		// footer.
		if w := v.want[id]; isSegmentFile && (w == nil || w.sealed) {
			isRebuilt, err = RebuildSealedIndex(fsys, id)
			if err != nil && !errors.Is(err, storage.ErrCorrupt) && !errors.Is(err, storage.ErrUnknownSegment) {
				return rebuilt, r, err
			}
		}
		if !isRebuilt {
			v.r.Damage = append(v.r.Damage, d)
			continue
		}
		rebuilt = append(rebuilt, id)
		if err := v.collectDamage(v.verifyFile(d.Path)); err != nil { // now it can be compared with the journal
			return rebuilt, r, err
		}
	}
	r.Damage = v.r.Damage
	return rebuilt, r, nil
}

// RebuildSealedIndex is RebuildIndex without the journal check. The caller guarantees that the
// segment is sealed and that it has exclusive access to the file name.
func RebuildSealedIndex(fsys vfs.FS, id storage.SegmentID) (rebuilt bool, err error) {
	name := FileName(id)
	f, err := fsys.Open(name)
	if vfs.IsNotExist(err) {
		return false, fmt.Errorf("rebuild index of %s: %w", id, storage.ErrUnknownSegment)
	}
	if err != nil {
		return false, fmt.Errorf("rebuild index of %s: %w", id, err)
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	size, err := f.Size()
	if err != nil {
		return false, fmt.Errorf("rebuild index of %s: %w", id, err)
	}
	h, _, err := segment.Verify(f, size, nil)
	if err == nil && h.ID == id {
		return false, nil
	}
	pos, footer, err := segment.RebuildFooter(f, size, nil)
	if err != nil {
		return false, AsFileDamage(name, err)
	}
	if h, _, err = segment.ReadHeader(f); err != nil || h.ID != id {
		return false, &FileDamage{name, 0, fmt.Errorf("it holds segment %s", h.ID)}
	}
	if err := replaceFooter(fsys, name, f, pos, footer); err != nil {
		return false, fmt.Errorf("rebuild index of %s: %w", id, err)
	}
	return true, nil
}

// replaceFooter makes a file of the first pos bytes of f and footer, and puts it in the place of
// name once it verifies.
func replaceFooter(fsys vfs.FS, name string, f vfs.File, pos int64, footer []byte) error {
	return vfs.Replace(fsys, name, func(out vfs.File) error {
		_, err := io.Copy(io.NewOffsetWriter(out, 0), io.NewSectionReader(f, 0, pos))
		if err == nil {
			_, err = out.WriteAt(footer, pos)
		}
		if err == nil {
			_, _, err = segment.Verify(out, pos+int64(len(footer)), nil)
		}
		return err
	})
}
