// Package placer writes large appends directly to their segment files, so that their bytes reach
// the device only once. The journal then records where they are, after they are durable. Its
// FORMAT.md has the rules.
//
// A Placer runs on the journal's writer, and is not safe for concurrent use.
package placer

import (
	"errors"
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/vfs"
)

// maxOpenFiles bounds the descriptors that stay open between commit groups.
const maxOpenFiles = 32

// Placer places the appends of one store. All exported fields are required.
type Placer struct {
	FS vfs.FS
	// MinBytes is how much a placement must save the journal.
	MinBytes int
	// Writers bounds the concurrent writes.
	Writers int
	// Admit returns the lock that guards writes to a segment's file, or nil if the file may not be
	// written up to size before the journal.
	Admit func(id storage.SegmentID, size int64) sync.Locker
	// SyncName makes the name of a file durable.
	SyncName func(name string) error

	targets map[storage.SegmentID]*target
	open    int // targets with a file
	buffer  []byte
}

// target is an open segment that has had large appends.
type target struct {
	file        vfs.File // nil while closed
	nameDurable bool
	unsupported bool // its file system has no direct writes
	// last holds the bytes of the partial block before end, where the previous placement ended.
	last []byte
	end  int64
}

// run is the appends of one segment in one commit group.
type run struct {
	*target
	id      storage.SegmentID
	lock    sync.Locker
	batches [][]byte
	placed  journal.Placed
	blocks  []byte // aligned
}

// Place is a journal.Placer.
func (p *Placer) Place(entries []journal.Entry) ([]journal.Entry, error) {
	var runs []*run
	for _, r := range p.findLargeRuns(entries) {
		if r.lock = p.Admit(r.id, RoundUp(r.placed.End())); r.lock == nil {
			continue
		}
		if err := p.openTarget(r); err != nil {
			return nil, err
		}
		if r.file != nil {
			runs = append(runs, r)
		}
	}
	if err := errors.Join(p.writeAll(runs), p.closeUnused(entries)); err != nil || len(runs) == 0 {
		return entries, err
	}
	out := make([]journal.Entry, 0, len(entries))
	for _, e := range entries {
		switch i := slices.IndexFunc(runs, func(r *run) bool { return r.id == e.Segment }); {
		case i < 0 || e.Kind != journal.KindAppend:
			out = append(out, e)
		case e.Pos == runs[i].placed.Pos:
			out = append(
				out,
				journal.Entry{Kind: journal.KindPlaced, Segment: e.Segment, Data: runs[i].placed.Encode()},
			)
		}
	}
	return out, nil
}

// findLargeRuns returns the runs whose placement saves the journal at least MinBytes.
func (p *Placer) findLargeRuns(entries []journal.Entry) (runs []*run) {
	total := 0
	for i := range entries {
		total += len(entries[i].Data)
	}
	if total < p.MinBytes {
		return nil
	}
	bySegment := map[storage.SegmentID]*run{}
	for _, e := range entries {
		if e.Kind != journal.KindAppend {
			continue
		}
		r := bySegment[e.Segment]
		if r == nil {
			r = &run{id: e.Segment, placed: journal.Placed{Pos: e.Pos}}
			bySegment[e.Segment], runs = r, append(runs, r)
		}
		r.batches = append(r.batches, e.Data)
		r.placed.Size += len(e.Data)
	}
	return slices.DeleteFunc(runs, func(r *run) bool {
		return r.placed.Size-r.placed.EncodedSize(len(r.batches)) < p.MinBytes
	})
}

// openTarget opens the run's file for direct writes, after making its name durable. It leaves
// r.file nil if the run must be journaled instead.
func (p *Placer) openTarget(r *run) error {
	if r.target = p.targets[r.id]; r.target == nil {
		if p.targets == nil {
			p.targets = map[storage.SegmentID]*target{}
		}
		r.target = &target{}
		p.targets[r.id] = r.target
	}
	if r.file != nil || r.unsupported {
		return nil
	}
	name := layout.FileName(r.id)
	f, direct, err := p.FS.OpenDirect(name)
	if err != nil {
		return nil // nothing was written, and the applier reports a lasting problem
	}
	if r.unsupported = !direct; direct && !r.nameDurable {
		err = p.SyncName(name)
		r.nameDurable = err == nil
	}
	if direct && err == nil {
		r.file = f
		p.open++
		return nil
	}
	if errors.Is(err, vfs.ErrExhausted) {
		err = nil
	}
	return errors.Join(err, f.Close())
}

// writeAll gives each run a buffer for the blocks that it touches, and writes them concurrently.
func (p *Placer) writeAll(runs []*run) error {
	size := func(r *run) int { return int(RoundUp(r.placed.End()) - RoundDown(r.placed.Pos)) }
	need := 0
	for _, r := range runs {
		need += size(r)
	}
	if need > len(p.buffer) {
		p.buffer = vfs.AlignedBuffer(need + need/2)
	}
	free := p.buffer
	for _, r := range runs {
		r.blocks, free = free[:size(r)], free[size(r):]
	}
	switch len(runs) {
	case 0:
		return nil
	case 1:
		return runs[0].write()
	}
	var writers errgroup.Group
	writers.SetLimit(p.Writers)
	for _, r := range runs {
		writers.Go(r.write)
	}
	return writers.Wait()
}

// write makes the run durable in its file, padded with zeros, and completes r.placed.
func (r *run) write() error {
	p, at := &r.placed, RoundDown(r.placed.Pos)
	data := r.blocks[p.Pos-at:][:0]
	for _, b := range r.batches {
		data = append(data, b...)
		p.Headers = append(p.Headers, b[:batch.HeaderSize]...)
	}
	clear(r.blocks[p.End()-at:])
	first, last := p.EdgeSizes()
	p.First, p.Last, p.FirstWritten = data[:first], data[len(data)-last:], r.end == p.Pos
	blocks := r.blocks
	if p.FirstWritten {
		copy(blocks, r.last)
	} else { // the first block belongs to the applier, which may not have written its earlier bytes yet
		blocks, at = blocks[vfs.BlockSize:], at+vfs.BlockSize
	}
	r.lock.Lock()
	defer r.lock.Unlock()
	if _, err := r.file.WriteAt(blocks, at); err != nil {
		return fmt.Errorf("write %s: %w", layout.FileName(r.id), err)
	}
	r.last, r.end = append(r.last[:0], p.Last...), p.End()
	return nil
}

// closeUnused forgets the segments that the entries fence or drop, and closes other files while too
// many are open.
func (p *Placer) closeUnused(entries []journal.Entry) (err error) {
	for i := range entries {
		if e := &entries[i]; e.Kind != journal.KindAppend && p.targets[e.Segment] != nil {
			err = errors.Join(err, p.closeFile(p.targets[e.Segment]))
			delete(p.targets, e.Segment)
		}
	}
	return errors.Join(err, p.closeDownTo(maxOpenFiles))
}

func (p *Placer) closeDownTo(most int) (err error) {
	for _, t := range p.targets {
		if p.open <= most {
			break
		}
		err = errors.Join(err, p.closeFile(t))
	}
	return err
}

func (p *Placer) closeFile(t *target) error {
	f := t.file
	if f == nil {
		return nil
	}
	t.file = nil
	p.open--
	return f.Close()
}

// Close closes the files.
func (p *Placer) Close() error { return p.closeDownTo(0) }

// RoundDown returns the last block boundary at or before pos.
func RoundDown(pos int64) int64 { return pos - pos%vfs.BlockSize }

// RoundUp returns the first block boundary at or after pos.
func RoundUp(pos int64) int64 { return RoundDown(pos + vfs.BlockSize - 1) }
