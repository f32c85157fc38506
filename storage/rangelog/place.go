package rangelog

import (
	"fmt"
	"slices"
	"sync"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog/placer"
	"github.com/malachilog/malachi/storage/segment"
)

// SetLevel tells the store the feature level. The caller must first have recorded it where earlier
// versions look for it, because they cannot read what the store writes from then on.
func (s *Store) SetLevel(l storage.Level) {
	if l >= journal.LevelPlaced && !s.uncheckpointed {
		s.placing.Store(true)
	}
}

// admitPlaced is placer.Placer.Admit. Recovery must know the file, and the padding must not need
// new space.
func (s *Store) admitPlaced(id storage.SegmentID, size int64) sync.Locker {
	r := s.lookup(id)
	if r == nil || !s.placing.Load() || size > r.reserved.Load() {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.m.OpenDurable() {
		return nil
	}
	return &r.writeMu
}

// applyPlaced makes placed batches readable.
func (s *Store) applyPlaced(r *replica, data []byte) error {
	p, err := journal.ParsePlaced(data)
	if err == nil && !p.FirstWritten {
		err = s.writeAt(r, p.First, p.Pos)
	}
	if err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.dirty, r.lastPlaced = true, true
	r.notifyWatchers()
	return tallyPlaced(&r.tally, &p)
}

// tallyPlaced adds placed batches to t.
func tallyPlaced(t *segment.Tally, p *journal.Placed) error {
	began := t.Pos
	for raw := range slices.Chunk(p.Headers, batch.HeaderSize) {
		h, err := batch.ParseHeader(raw)
		if err == nil {
			err = t.Add(&h, raw)
		}
		if err != nil {
			return fmt.Errorf("placed batch: %w: %w", storage.ErrCorrupt, err)
		}
	}
	if began != p.Pos || t.Pos != p.End() {
		return fmt.Errorf("batches were placed at bytes %d to %d, but belong at %d to %d: %w",
			p.Pos, p.End(), began, t.Pos, storage.ErrCorrupt)
	}
	return nil
}

// replayPlaced restores the partial blocks of placed batches. Like checkpointed data, the rest is
// verified before the replica is first used.
func (r *replica) replayPlaced(data []byte) error {
	p, err := journal.ParsePlaced(data)
	if err != nil {
		return err
	}
	if r.fenceApplied {
		return fmt.Errorf("append after the fence: %w", storage.ErrCorrupt)
	}
	t := r.tally
	if err := tallyPlaced(&t, &p); err != nil {
		return err
	}
	r.tally.End, r.tally.Pos, r.tally.Digest, r.lastPlaced = t.End, t.Pos, t.Digest, true
	if r.size < p.End() {
		r.missing = fmt.Errorf("file %s has %d bytes, but the journal has %d: %w",
			r.name, r.size, p.End(), storage.ErrCorrupt)
	}
	if _, err := r.file.WriteAt(p.First, p.Pos); err != nil {
		return err
	}
	_, err = r.file.WriteAt(p.Last, placer.RoundDown(p.End()))
	return err
}
