package journal

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

const (
	fileSuffix = ".wal"
	tempSuffix = ".tmp"
	// aheadFiles is the number of free files to keep, within the cap: the spare and two for
	// upcoming writes.
	aheadFiles = 3
)

// DamageError reports an invalid commit group that is followed by a valid one, which means that
// acknowledged data is corrupt. Nothing was changed. It matches storage.ErrCorrupt.
type DamageError struct {
	Missing uint64 // the first group that does not verify
	Newest  uint64 // the newest group that does
}

func (e *DamageError) Error() string {
	return fmt.Sprintf("journal group %d does not verify, but group %d does: acknowledged data is damaged",
		e.Missing, e.Newest)
}

// Unwrap makes it a storage.ErrCorrupt.
func (e *DamageError) Unwrap() error { return storage.ErrCorrupt }

// Recovered is what Open found. Replay may be called any number of times until the first
// WriteGroup.
type Recovered struct {
	Checkpoint Checkpoint // the latest; in a new journal it is empty and From is 1
	First      uint64     // first group to replay
	Last       uint64     // last one; Last < First: nothing to replay

	id        ID
	fileBytes int64
	locations map[uint64]groupLocation
}

type groupLocation struct {
	file *file
	pos  int64
	size int
}

// Open reads the journal in dir, or makes a new one if dir has no journal file; mustExist refuses
// the latter. It starts nothing. newID is used for a new journal. Errors: storage.ErrNewerFormat
// (nothing changed), *DamageError, storage.ErrCorrupt.
func Open(fsys vfs.FS, dir string, cfg Config, newID ID, mustExist bool) (*Journal, *Recovered, error) {
	cfg.setDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, nil, err
	}
	j := &Journal{
		cfg: cfg, fs: fsys, dir: dir, id: newID,
		wake: make(chan struct{}, 1), prep: make(chan struct{}, 1), ready: make(chan struct{}, 1),
		build: make(chan struct{}, 1), scrubbing: make(chan struct{}, 1),
	}
	j.built.L = &j.mu
	r, err := j.open(mustExist)
	if err != nil {
		return nil, nil, errors.Join(err, j.Close())
	}
	return j, r, nil
}

func (j *Journal) open(mustExist bool) (*Recovered, error) {
	names, temps, err := j.listFiles()
	if err != nil && !vfs.IsNotExist(err) {
		return nil, err
	}
	if len(names) == 0 && mustExist {
		return nil, fmt.Errorf("journal %s is missing from an initialized data directory: %w",
			j.dir, storage.ErrCorrupt)
	}
	// Read and verify everything before the first change, so that a corrupt journal or a newer
	// format leaves the directory as it was (INV-R11).
	r, err := j.readFiles(names, func(name string) (vfs.File, bool, error) { return j.fs.OpenDirect(name) })
	if err != nil {
		return nil, err
	}
	// All files of a journal have the same size, so the configured size applies only to a new
	// journal.
	j.cfg.FileBytes = r.fileBytes
	j.cfg.MaxBytes = max(j.cfg.MaxBytes, 4*r.fileBytes)
	j.cfg.GroupBytes = int(min(int64(j.cfg.GroupBytes), r.fileBytes-blockSize))
	j.queue.groupBytes = j.cfg.GroupBytes
	if err := j.fs.MkdirAll(j.dir); err != nil {
		return nil, fmt.Errorf("create %s: %w", j.dir, err)
	}
	if err := j.fs.SyncDir(path.Dir(j.dir)); err != nil {
		return nil, fmt.Errorf("sync parent of %s: %w", j.dir, err)
	}
	// A file gets its final name before the first group is written to it, so these hold no entries.
	for _, name := range temps {
		if err := j.fs.Remove(path.Join(j.dir, name)); err != nil {
			return nil, fmt.Errorf("remove %s: %w", name, err)
		}
	}
	// The writer needs one free file, and the spare file is the second.
	for len(j.free) < 2 {
		err := j.addFile()
		if errors.Is(err, vfs.ErrNoSpace) && len(names) > 0 {
			// A full disk must not prevent a restart. hasRoom has kept enough space in the existing
			// files for the recovery checkpoint.
			j.prepErr = fmt.Errorf("no room for another journal file: %w", storage.ErrDiskFull)
			break
		}
		if err != nil {
			return nil, err
		}
	}
	return r, nil
}

// readFiles opens and scans the named journal files, and finds the latest checkpoint and the groups
// to replay after it (recovery steps 1 to 4 in FORMAT.md). It writes nothing.
func (j *Journal) readFiles(names []string, open func(name string) (vfs.File, bool, error)) (*Recovered, error) {
	r := &Recovered{
		Checkpoint: Checkpoint{From: 1}, locations: map[uint64]groupLocation{}, id: j.id, fileBytes: j.cfg.FileBytes,
	}
	files, err := j.openFiles(r, names, open)
	if err != nil {
		return nil, err
	}
	if err := r.scanGroups(files); err != nil {
		return nil, err
	}
	j.id = r.id
	j.classifyFiles(r, files)
	return r, nil
}

// listFiles returns the journal files and the unfinished ones, by name.
func (j *Journal) listFiles() (names, temps []string, err error) {
	entries, err := j.fs.List(j.dir)
	if err != nil {
		return nil, nil, fmt.Errorf("list %s: %w", j.dir, err)
	}
	for _, e := range entries {
		switch {
		case strings.HasSuffix(e.Name, fileSuffix):
			n, err := strconv.ParseUint(strings.TrimSuffix(e.Name, fileSuffix), 10, 32)
			if err != nil {
				return nil, nil, fmt.Errorf("journal file name %q: %w", e.Name, storage.ErrCorrupt)
			}
			// Files are numbered consecutively and never removed, so a gap means external deletion.
			if n != uint64(j.fileSeq)+1 {
				return nil, nil, fmt.Errorf("journal file %08d%s is missing: %w",
					j.fileSeq+1, fileSuffix, storage.ErrCorrupt)
			}
			names = append(names, e.Name)
			j.fileSeq = int(n)
		case strings.HasSuffix(e.Name, fileSuffix+tempSuffix):
			temps = append(temps, e.Name)
		}
	}
	return names, temps, nil
}

func (j *Journal) openFiles(
	r *Recovered, names []string, open func(name string) (vfs.File, bool, error),
) ([]*file, error) {
	var files []*file
	for i, name := range names {
		f, direct, err := open(path.Join(j.dir, name))
		if err != nil {
			return nil, fmt.Errorf("open %s: %w", name, err)
		}
		j.stats.Direct = direct
		jf := &file{name: name, f: f, direct: direct, pos: blockSize}
		files = append(files, jf)
		j.inUse = append(j.inUse, jf) // so that Close finds it; classifyFiles reassigns it
		head := vfs.AlignedBuffer(blockSize)
		if _, err := f.ReadAt(head, 0); err != nil && !errors.Is(err, io.EOF) {
			return nil, fmt.Errorf("read %s: %w", name, err)
		}
		id, size, err := parseFileHeader(head)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		if i == 0 {
			r.id, r.fileBytes = id, size
		}
		if id != r.id || size != r.fileBytes {
			return nil, fmt.Errorf("%s and %s belong to different journals: %w", name, names[0], storage.ErrCorrupt)
		}
		if got, err := f.Size(); err != nil || got != size {
			return nil, fmt.Errorf("%s has %d bytes, its header says %d: %w",
				name, got, size, errors.Join(err, storage.ErrCorrupt))
		}
	}
	return files, nil
}

// scanGroups finds every valid group, the newest checkpoint among them, and the groups to replay
// (recovery steps 2 to 4 in FORMAT.md).
func (r *Recovered) scanGroups(files []*file) error {
	var checkpointGroup, newest uint64
	win := window{buf: vfs.AlignedBuffer(int(min(r.fileBytes, maxGroupBytes)))}
	// Files are recycled in any order and keep their old groups, so only the group numbers give the
	// order. Every file is therefore scanned to its end.
	for _, f := range files {
		win.f, win.n = f.f, 0
		for pos := int64(blockSize); pos < r.fileBytes; {
			b, err := win.readGroup(pos)
			if err != nil {
				return fmt.Errorf("read %s: %w", f.name, err)
			}
			g, ok := parseGroup(b, r.id)
			if !ok {
				pos += blockSize
				// The remains of a torn or partly overwritten group can hold records, which Scrub
				// must erase.
				if !isZero(b[:min(len(b), blockSize)]) {
					f.used = pos
				}
				continue
			}
			if g.hasRecords() {
				f.used = pos + int64(g.size)
			}
			r.locations[g.number] = groupLocation{f, pos, g.size}
			newest = max(newest, g.number)
			if g.number > checkpointGroup {
				if err := r.loadCheckpoint(g, &checkpointGroup); err != nil {
					return err
				}
			}
			pos += int64(g.size)
		}
	}
	// Replay covers the consecutive groups from the checkpoint's starting point.
	r.First = r.Checkpoint.From
	r.Last = r.First - 1
	for r.locations[r.Last+1].file != nil {
		r.Last++
	}
	// A group is written only after its predecessor is durable, so only the last group can be torn.
	// If a valid group follows the missing one, the missing group was acknowledged and has been
	// corrupted since. Discarding it as a torn write would lose data (INV-R2).
	if newest > r.Last {
		return &DamageError{Missing: r.Last + 1, Newest: newest}
	}
	// The checkpoint covers the groups before First.
	for n := range r.locations {
		if n < r.First {
			delete(r.locations, n)
		}
	}
	return nil
}

// window reads a file front to back so that a whole group is in memory at each position.
type window struct {
	f   vfs.File
	buf []byte
	pos int64 // of buf[0]
	n   int
}

// readGroup returns the bytes at pos, including the whole group that starts there if the file is
// long enough.
func (w *window) readGroup(pos int64) ([]byte, error) {
	b, err := w.readAt(pos, blockSize)
	if err != nil {
		return nil, err
	}
	if n := claimedSize(b); n > len(b) {
		return w.readAt(pos, n)
	}
	return b, nil
}

// readAt returns the bytes at pos, at least n of them unless the file or the buffer ends before.
func (w *window) readAt(pos int64, n int) ([]byte, error) {
	if off := pos - w.pos; w.n > 0 && off >= 0 && off+int64(n) <= int64(w.n) {
		return w.buf[off:w.n], nil
	}
	got, err := w.f.ReadAt(w.buf, pos)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	w.pos, w.n = pos, got
	return w.buf[:got], nil
}

// loadCheckpoint adopts the checkpoint in g, if there is one, and stores g's number in
// checkpointGroup.
func (r *Recovered) loadCheckpoint(g parsedGroup, checkpointGroup *uint64) error {
	return g.forEachEntry(func(k Kind, _ storage.SegmentID, data []byte) error {
		if k != KindCheckpoint {
			return nil
		}
		checkpoint, err := parseCheckpoint(data)
		if err == nil && checkpoint.From > g.number {
			err = fmt.Errorf("checkpoint in group %d says that replay begins at %d: %w",
				g.number, checkpoint.From, storage.ErrCorrupt)
		}
		if err != nil {
			return err
		}
		r.Checkpoint, *checkpointGroup = checkpoint, g.number
		return nil
	})
}

// classifyFiles separates files with groups to replay from free files, and positions the writer
// after the last group.
func (j *Journal) classifyFiles(r *Recovered, files []*file) {
	j.inUse = nil
	j.free = nil
	j.current = nil
	for n := r.First; n <= r.Last; n++ {
		p := r.locations[n]
		f := p.file
		if f.first == 0 {
			f.first = n
			j.inUse = append(j.inUse, f)
		}
		f.last, f.pos = n, p.pos+int64(p.size)
		j.current = f
	}
	for _, f := range files {
		if f.first == 0 {
			j.free = append(j.free, f)
		}
	}
	j.seq = r.Last
}

// Inspection is a journal that was opened for reading only.
type Inspection struct {
	*Recovered
	Files int // journal files
	j     *Journal
}

// Inspect reads the journal in dir as Open does, steps 1 to 4 of recovery, but opens nothing for
// writing and changes nothing. The journal should not be in use meanwhile: what is being written
// looks torn. Errors: as Open; fs.ErrNotExist if there is no journal.
func Inspect(fsys vfs.FS, dir string) (*Inspection, error) {
	j := &Journal{fs: fsys, dir: dir}
	j.cfg.setDefaults()
	names, _, err := j.listFiles()
	if err != nil {
		return nil, err
	}
	if len(names) == 0 {
		return nil, fmt.Errorf("journal %s has no file: %w", dir, fs.ErrNotExist)
	}
	r, err := j.readFiles(names, func(name string) (vfs.File, bool, error) {
		f, err := fsys.Open(name)
		return f, false, err
	})
	if err != nil {
		return nil, errors.Join(err, j.Close())
	}
	return &Inspection{Recovered: r, Files: len(names), j: j}, nil
}

// Close closes the files.
func (i *Inspection) Close() error { return i.j.Close() }

// Replay calls fn for every entry of the groups First..Last, in order. data is fn's only until it
// returns. A group that verified at Open and does not now is damage.
func (r *Recovered) Replay(fn func(group uint64, k Kind, id storage.SegmentID, data []byte) error) error {
	largest := 0
	for _, p := range r.locations {
		largest = max(largest, p.size)
	}
	buf := vfs.AlignedBuffer(largest)
	for n := r.First; n <= r.Last; n++ {
		p := r.locations[n]
		if _, err := p.file.f.ReadAt(buf[:p.size], p.pos); err != nil && !errors.Is(err, io.EOF) {
			return fmt.Errorf("read %s: %w", p.file.name, err)
		}
		g, ok := parseGroup(buf[:p.size], r.id)
		if !ok || g.number != n {
			return &DamageError{Missing: n, Newest: r.Last}
		}
		err := g.forEachEntry(func(k Kind, id storage.SegmentID, data []byte) error { return fn(n, k, id, data) })
		if err != nil {
			return err
		}
	}
	return nil
}

// ID is the journal's random id.
func (j *Journal) ID() ID { return j.id }

// prepareLoop preallocates files until ctx is done.
func (j *Journal) prepareLoop(ctx context.Context) {
	for {
		for ctx.Err() == nil && j.Prepare() {
		}
		select {
		case <-j.prep:
		case <-ctx.Done():
			return
		}
	}
}

// Prepare adds a free file if the journal needs one. It reports whether it added a file, in which
// case the caller should call it again.
func (j *Journal) Prepare() bool {
	j.mu.Lock()
	total := int64(len(j.inUse) + len(j.free))
	isWritable := j.failed == nil && !j.closed
	isBelowCap := total*j.cfg.FileBytes < j.cfg.MaxBytes+j.cfg.FileBytes // MaxBytes excludes the spare file
	isNeeded := len(j.free) < aheadFiles && isWritable && isBelowCap
	isSpare := len(j.free) == 0
	if !isNeeded {
		j.prepErr = nil
	}
	j.mu.Unlock()
	if !isNeeded {
		return false
	}
	// Only the spare file may use the disk reserve, because fences and seals depend on that file.
	err := vfs.ErrNoSpace
	if isSpare || j.leavesReserve() {
		err = j.addFile()
	}
	// A lack of disk space or file descriptors is temporary, and the new file holds no entries yet,
	// so neither fails the journal (INV-R15).
	exhausted := errors.Is(err, vfs.ErrExhausted)
	if err != nil && !exhausted && !errors.Is(err, vfs.ErrNoSpace) {
		j.Fail(err)
		return false
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	switch {
	case err == nil:
		j.prepErr = nil
	case exhausted: // the next Append that finds no room triggers a retry
		j.prepErr = fmt.Errorf("cannot add a journal file: %w", err)
	default:
		j.prepErr = fmt.Errorf("no room for another journal file: %w", storage.ErrDiskFull)
	}
	return err == nil
}

// KeepFree sets the bytes that further files must leave free, in addition to Config.Reserve.
func (j *Journal) KeepFree(bytes uint64) { j.keepFree.Store(bytes) }

// leavesReserve reports whether one more file leaves the reserve free. It returns true if free
// space is unknown.
func (j *Journal) leavesReserve() bool {
	if j.cfg.Reserve == 0 {
		return true
	}
	free, _, err := j.fs.Space(".")
	return err != nil || free >= j.cfg.Reserve+j.keepFree.Load()+uint64(j.cfg.FileBytes)
}

// addFile writes a new file in full, makes it and its name durable, and adds it to the free files.
// The file has a temporary name until it is complete, so recovery never finds a partial journal
// file. The caller may retry after a full disk, because the file holds no entries.
func (j *Journal) addFile() (err error) {
	// Calls are sequential: first Open, then prepareLoop. The rename consumes the file number, so
	// an earlier failure leaves no gap. After a transient later failure, such as EMFILE, the next
	// call finishes the job.
	name := j.unopenedFile
	if name == "" {
		name = fmt.Sprintf("%08d%s", j.fileSeq+1, fileSuffix)
		temp := path.Join(j.dir, name+tempSuffix)
		if err := ignoreMissing(j.fs.Remove(temp)); err != nil { // left by a call whose cleanup failed
			return fmt.Errorf("prepare %s: %w", name, err)
		}
		if err := j.writeBlankFile(temp); err != nil {
			return fmt.Errorf("prepare %s: %w", name, errors.Join(err, ignoreMissing(j.fs.Remove(temp))))
		}
		if err := j.fs.Rename(temp, path.Join(j.dir, name)); err != nil {
			return fmt.Errorf("prepare %s: %w", name, err)
		}
		j.fileSeq++
		j.unopenedFile = name
	}
	full := path.Join(j.dir, name)
	if err := j.fs.SyncDir(j.dir); err != nil {
		return fmt.Errorf("prepare %s: %w", name, err)
	}
	f, direct, err := j.fs.OpenDirect(full)
	if err != nil {
		return fmt.Errorf("prepare %s: %w", name, err)
	}
	j.unopenedFile = ""
	j.mu.Lock()
	defer j.mu.Unlock()
	j.stats.Direct = direct
	j.stats.Barriers += 2
	j.free = append(j.free, &file{name: name, f: f, direct: direct, pos: blockSize})
	return nil
}

func ignoreMissing(err error) error {
	if vfs.IsNotExist(err) {
		return nil
	}
	return err
}

// writeBlankFile fills a new file in small durable steps, which delay concurrent commit groups only
// briefly. It bypasses the page cache, from which each group would have to evict its blocks.
func (j *Journal) writeBlankFile(name string) (err error) {
	created, err := j.fs.Create(name)
	if err != nil {
		return err
	}
	if err := errors.Join(created.Allocate(0, j.cfg.FileBytes), created.Close()); err != nil {
		return err
	}
	f, direct, err := j.fs.OpenDirect(name)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	step := int64(directFillStep)
	if !direct {
		step = cachedFillStep
	}
	blank, chunk := &file{name: name, f: f, direct: direct}, vfs.AlignedBuffer(int(min(step, j.cfg.FileBytes)))
	encodeFileHeader(chunk[:blockSize], j.id, j.cfg.FileBytes)
	for pos := int64(0); pos < j.cfg.FileBytes; pos += step {
		if err := j.writeDurably(blank, chunk[:min(step, j.cfg.FileBytes-pos)], pos); err != nil {
			return err
		}
		clear(chunk[:blockSize])
	}
	return nil
}

// Bytes per barrier while a new file is filled. Without direct I/O, as on macOS, barriers are slow.
const directFillStep, cachedFillStep = 1 << 20, 4 << 20
