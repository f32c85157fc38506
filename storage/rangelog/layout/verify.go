package layout

import (
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
)

// Report is what Verify has read and found intact.
type Report struct {
	Files          int // segment files
	Live, Sealed   int // of them
	Batches        uint64
	Records        uint64 // offsets, control batches included
	Bytes          int64  // of segment files, footers included, and of journaled batches
	JournalEntries uint64
	LastGroup      uint64 // of the journal
	Nothing        bool   // there is neither a journal nor a segment file
	Damage         []*FileDamage
	// Unfinished lists the files that an interrupted open has left. A sealed file that has lost all
	// its batches looks the same, which only the cluster's metadata can reveal.
	Unfinished []string
}

// FileDamage describes the first corruption in a file. It matches storage.ErrCorrupt.
type FileDamage struct {
	Path   string
	Pos    int64
	Reason error
}

func (d *FileDamage) Error() string {
	return fmt.Sprintf("%s is damaged at byte %d: %v", d.Path, d.Pos, d.Reason)
}

// Unwrap returns storage.ErrCorrupt and the reason.
func (d *FileDamage) Unwrap() []error { return []error{storage.ErrCorrupt, d.Reason} }

// AsFileDamage converts a corruption error to a *FileDamage. It wraps other errors, such as failed
// reads.
func AsFileDamage(name string, err error) error {
	var d *segment.Damage
	switch {
	case err == nil:
		return nil
	case errors.As(err, &d):
		return &FileDamage{name, d.Pos, d.Reason}
	case errors.Is(err, storage.ErrCorrupt):
		return &FileDamage{name, 0, err}
	}
	return fmt.Errorf("verify %s: %w", name, err)
}

// ErrKnownDamage marks a live segment that was found corrupt before a restart. It persists even if
// the file is now readable.
var ErrKnownDamage = fmt.Errorf("detected before the last restart: %w", storage.ErrCorrupt)

// expected is the state of a segment's file according to the journal.
type expected struct {
	checkpointed bool
	checkpoint   journal.SegmentCheckpoint
	keep         storage.End // end that the file must reach; below the checkpoint if a truncation follows
	journaled    storage.End // end of the batches since the checkpoint, or 0
	sealed       bool
	end          storage.End // sealed
	digest       storage.Digest
	dropped      bool // a leftover file is ignored
	seen         bool
	placed       []journal.PlacedAppend // since the checkpoint, without Head and Tail
}

// verifier is one run of Verify.
type verifier struct {
	fs   vfs.FS
	fn   func(name string, progress Report)
	want map[storage.SegmentID]*expected
	r    Report
}

// Verify checks every batch under segments/ and every commit group that recovery would replay. It
// is read-only (INV-R6) and does not trust file names. The directory must not be in use. A live
// segment must match the latest checkpoint and the placed entries; other bytes are ignored. fn, if
// not nil, is called after each file. The report is valid even on error and lists the damage of
// each file. Errors: the first *FileDamage, read errors, storage.ErrNewerFormat.
func Verify(fsys vfs.FS, fn func(name string, progress Report)) (Report, error) {
	return (&verifier{fs: fsys, fn: fn, want: map[storage.SegmentID]*expected{}}).run()
}

func (v *verifier) run() (Report, error) {
	hasJournal, err := v.readJournal()
	if err == nil {
		err = v.verifyDir(SegmentsDir)
	}
	if err == nil {
		v.reportMissingFiles()
	}
	if err == nil && len(v.r.Damage) > 0 {
		err = v.r.Damage[0]
	}
	v.r.Nothing = err == nil && !hasJournal && v.r.Files == 0
	return v.r, err
}

// readJournal verifies the journal, and records in v.want what each segment's file must hold.
func (v *verifier) readJournal() (hasJournal bool, err error) {
	inspection, err := journal.Inspect(v.fs, JournalDir)
	if vfs.IsNotExist(err) {
		return false, nil
	}
	if err != nil {
		return true, AsFileDamage(JournalDir, err)
	}
	defer func() { err = errors.Join(err, inspection.Close()) }()
	v.r.LastGroup = inspection.Last
	for _, n := range inspection.Checkpoint.Segments {
		v.want[n.ID] = &expected{checkpointed: true, checkpoint: n, keep: n.End}
	}
	err = inspection.Replay(func(group uint64, k journal.Kind, id storage.SegmentID, data []byte) error {
		v.r.JournalEntries++
		if err := v.verifyEntry(k, id, data); err != nil {
			return fmt.Errorf("group %d, %s of segment %s: %w", group, k, id, err)
		}
		return nil
	})
	return true, AsFileDamage(JournalDir, err)
}

func (v *verifier) verifyEntry(k journal.Kind, id storage.SegmentID, data []byte) (err error) {
	w := v.want[id]
	if w == nil && k != journal.KindCheckpoint {
		w = &expected{}
		v.want[id] = w
	}
	switch k {
	case journal.KindOpen:
		*w = expected{}
		_, _, err = segment.ParseHeader(data)
	case journal.KindAppend, journal.KindRecovered:
		var h batch.Header
		h, err = batch.Verify(data)
		v.countBatch(&h)
		w.journaled = h.End()
	case journal.KindPlaced:
		err = v.expectPlaced(w, data)
	case journal.KindCut:
		var end storage.End
		if end, err = journal.ParseCut(data); err == nil {
			w.keep = min(w.keep, end)
			w.journaled = min(w.journaled, end)
			w.placed = slices.DeleteFunc(w.placed, func(p journal.PlacedAppend) bool { return p.End > end })
		}
	case journal.KindSealed:
		w.sealed = true
		w.end, w.digest, err = journal.ParseSealed(data)
	case journal.KindDropped:
		w.dropped = true
	}
	return err
}

// expectPlaced counts placed batches, and notes their body for verifyFile.
func (v *verifier) expectPlaced(w *expected, data []byte) error {
	p, err := journal.ParsePlaced(data)
	if err != nil {
		return err
	}
	first, err := batch.ParseHeader(p.Head)
	if err != nil {
		return err
	}
	v.r.Batches += uint64(p.Batches)
	v.r.Records += uint64(p.End.Next() - first.Base)
	v.r.Bytes += p.Len()
	p.Head, p.Tail = nil, nil
	w.placed = append(w.placed, p)
	w.journaled = p.End
	return nil
}

// verifyPlaced checks the bytes of a live segment that the journal locates but does not hold.
func (w *expected) verifyPlaced(name string, f vfs.File) error {
	if w.dropped || w.sealed {
		return nil
	}
	for _, p := range w.placed {
		if err := p.VerifyBody(f); errors.Is(err, storage.ErrCorrupt) {
			return &FileDamage{name, p.Body().From, err}
		} else if err != nil {
			return AsFileDamage(name, err)
		}
	}
	return nil
}

func (v *verifier) countBatch(h *batch.Header) {
	v.r.Batches++
	v.r.Records += uint64(h.Records)
	v.r.Bytes += int64(h.Size())
}

// verifyDir verifies every file below a directory, whatever it is called.
func (v *verifier) verifyDir(dir string) error {
	entries, err := v.fs.List(dir)
	if vfs.IsNotExist(err) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("list %s: %w", dir, err)
	}
	for _, e := range entries {
		name := path.Join(dir, e.Name)
		switch {
		case e.Dir:
			err = v.verifyDir(name)
		case path.Ext(name) == tempSuffix, path.Ext(name) == HealSuffix: // left by an interrupted rebuild or repair
		default:
			err = v.collectDamage(v.verifyFile(name))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// collectDamage adds a *FileDamage to the report, so that verification continues. It returns any
// other error.
func (v *verifier) collectDamage(err error) error {
	if d, damaged := errors.AsType[*FileDamage](err); damaged {
		v.r.Damage = append(v.r.Damage, d)
		return nil
	}
	return err
}

func (v *verifier) verifyFile(name string) (err error) {
	f, err := v.fs.Open(name)
	if err != nil {
		return fmt.Errorf("open %s: %w", name, err)
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	size, err := f.Size()
	if err != nil {
		return fmt.Errorf("verify %s: %w", name, err)
	}
	id, isSegmentFile := parseSegmentPath(name)
	// w is nil if the journal does not mention the segment, as for one that was sealed before the
	// latest checkpoint.
	w := v.want[id]
	if isSegmentFile && w != nil {
		w.seen = true
		if err := w.verifyPlaced(name, f); err != nil {
			return err
		}
		if w.dropped || (!w.sealed && !w.checkpointed) {
			// The file of a dropped segment does not matter. If the segment was opened after the
			// checkpoint, recovery rewrites all other bytes from the journal.
			return nil
		}
	}
	if isSegmentFile && w == nil {
		isUnfinished, err := segment.HoldsAtMostHeader(f, size)
		if err != nil {
			return AsFileDamage(name, err)
		}
		if isUnfinished { // the file is created before the open entry is journaled, without an fsync
			v.r.Unfinished = append(v.r.Unfinished, name)
			return nil
		}
	}
	h, raw, err := segment.ReadHeader(f)
	if err != nil {
		return AsFileDamage(name, err)
	}
	if !isSegmentFile || h.ID != id {
		return &FileDamage{name, 0, fmt.Errorf("file name does not match its segment %s", h.ID)}
	}
	v.r.Files++
	if w != nil && !w.sealed {
		v.r.Live++
		err = v.verifyLive(name, f, segment.NewSummary(h, len(raw)), w)
	} else {
		v.r.Sealed++
		err = v.verifySealed(name, f, size, w)
	}
	if err == nil && v.fn != nil {
		v.fn(name, v.r)
	}
	return err
}

// parseSegmentPath is the inverse of FileName.
func parseSegmentPath(name string) (storage.SegmentID, bool) {
	dir, base := path.Split(name)
	rest, inside := strings.CutPrefix(dir, SegmentsDir+"/")
	seq, ok := parseFileName(base)
	if !inside || !ok {
		return storage.SegmentID{}, false
	}
	r, err := storage.ParseRangeID(strings.TrimSuffix(rest, "/"))
	return storage.SegmentID{Range: r, Seq: seq}, err == nil
}

// verifyLive checks an open segment's file against the latest checkpoint.
func (v *verifier) verifyLive(name string, f vfs.File, t segment.Summary, w *expected) error {
	if w.checkpoint.Damaged {
		return &FileDamage{name, 0, ErrKnownDamage}
	}
	reached := errors.New("reached the end")
	var err error
	if t.End < w.keep {
		err = segment.Scan(f, &t, w.checkpoint.Pos, func(h *batch.Header, _ []byte) error {
			v.countBatch(h)
			if w.keep < w.checkpoint.End && h.End() >= w.keep {
				return reached
			}
			return nil
		})
	}
	if err != nil && !errors.Is(err, reached) {
		return AsFileDamage(name, err)
	}
	// The checkpoint's digest and length do not apply if the segment was truncated below its end.
	isTruncated := w.keep != w.checkpoint.End
	matchesCheckpoint := t.Digest == w.checkpoint.Digest && t.Pos == w.checkpoint.Pos
	if t.End != w.keep || (!isTruncated && !matchesCheckpoint) {
		return &FileDamage{
			name, t.Pos, fmt.Errorf("batches end at %d with digest %016x, but the checkpoint has %d and %016x",
				t.End, uint64(t.Digest), w.keep, uint64(w.checkpoint.Digest)),
		}
	}
	return nil
}

func (v *verifier) verifySealed(name string, f vfs.File, size int64, w *expected) error {
	_, t, err := segment.Verify(f, size, func(h *batch.Header, _ []byte) error { v.countBatch(h); return nil })
	if err != nil {
		return AsFileDamage(name, err)
	}
	v.r.Bytes += size - t.Pos
	if w != nil && (t.End != w.end || t.Digest != w.digest) {
		return &FileDamage{
			name, t.Pos, fmt.Errorf("file ends at %d with digest %016x, but was sealed with %d and %016x",
				t.End, uint64(t.Digest), w.end, uint64(w.digest)),
		}
	}
	return nil
}

// reportMissingFiles reports segments that the journal expects but that have no file.
func (v *verifier) reportMissingFiles() {
	var names []string
	for id, w := range v.want {
		// In these cases the file was fsynced. Otherwise a crash may lose it, and recovery
		// recreates it.
		isFileDurable := w.checkpointed || w.sealed || len(w.placed) > 0
		if !w.seen && !w.dropped && isFileDurable {
			names = append(names, FileName(id))
		}
	}
	slices.Sort(names)
	for _, name := range names {
		v.r.Damage = append(v.r.Damage, &FileDamage{name, 0, errors.New("the file is missing")})
	}
}
