package rangelog

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/segment"
)

const (
	// joinBytes is the maximum size of a coalesced write.
	joinBytes = 256 << 10
	// largeBytes is the size from which copying a batch costs more than a write of its own.
	largeBytes = 32 << 10
	// gatherDelay is how long small appends stay only in the journal, unless a reader needs them.
	gatherDelay = 500 * time.Millisecond
)

// Run applies durable commit groups to the segment files and takes checkpoints until ctx is done.
// It then flushes the queue and waits for its goroutines. It returns the storage failure, if any;
// reads remain possible afterwards.
func (s *Store) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	applyCtx, stopApply := context.WithCancel(context.WithoutCancel(ctx))
	defer stopApply()
	due := make(chan struct{}, 1)
	wg.Go(func() { s.checkpointLoop(applyCtx, due) })
	wg.Go(func() { s.scrubLoop(applyCtx) })
	applied := make(chan struct{})
	wg.Go(func() {
		defer close(applied)
		s.applyLoop(applyCtx, due)
	})
	err := s.j.Run(ctx) // returns when all that was queued is durable, or has failed
	stopApply()
	<-applied
	wg.Wait()
	if err == nil {
		err = s.applyAll()
	}
	if err != nil {
		s.fail(err)
	}
	return err
}

// applyLoop applies durable commit groups until ctx is done or the journal fails.
func (s *Store) applyLoop(ctx context.Context, due chan<- struct{}) {
	s.applying.Store(true)
	defer s.applying.Store(false)
	for s.j.Await(ctx, gatherDelay) == nil { // Run returns a failure
		if _, err := s.applyGroups(journal.GatherBytes); err != nil {
			return
		}
		if s.j.CheckpointDue() {
			tasks.Notify(due)
		}
	}
}

// applyAll applies what is durable by now, without waiting.
func (s *Store) applyAll() error {
	for {
		ok, err := s.applyGroups(journal.GatherBytes)
		if err != nil || !ok {
			return err
		}
	}
}

// ApplyGroup applies the next durable commit group and reports whether there was one. Only Run, or
// a test in its place, may call it.
func (s *Store) ApplyGroup() (bool, error) { return s.applyGroups(0) }

// applyGroups applies durable commit groups together, until they exceed limit bytes. It reports
// whether there was one.
func (s *Store) applyGroups(limit int64) (bool, error) {
	var groups []journal.Group
	for size := int64(-1); size < limit; {
		g, ok, err := s.j.TryNext()
		if !ok && groups == nil {
			return false, err
		}
		if !ok {
			break
		}
		groups, size = append(groups, g), max(size, 0)+g.Bytes
	}
	if err := s.applyEntries(groups); err != nil {
		s.fail(err)
		return false, err
	}
	return true, nil
}

// applyEntries applies commit groups to the segment files, with one write for the consecutive small
// appends of each segment.
func (s *Store) applyEntries(groups []journal.Group) error {
	s.applyMu.Lock()
	defer s.applyMu.Unlock()
	var touched []*replica
	for _, g := range groups {
		for i := range g.Entries {
			if err := s.applyEntry(&g.Entries[i], &touched); err != nil {
				return err
			}
		}
	}
	for _, r := range touched {
		if err := s.applyBatches(r); err != nil {
			return err
		}
	}
	// Release the groups only now, because the gathered entries pointed into their buffers.
	for _, g := range groups {
		s.applied = g.Number
		s.j.Applied(g)
	}
	return nil
}

// applyEntry gathers an append and adds its replica to touched, or applies any other entry.
func (s *Store) applyEntry(e *journal.Entry, touched *[]*replica) error {
	if e.Kind == journal.KindCheckpoint {
		return nil
	}
	s.changedSinceCheckpoint = true
	r := s.lookup(e.Segment)
	if r == nil && e.Kind == journal.KindDropped {
		return nil // a sealed segment or an orphaned file
	}
	if r == nil {
		return fmt.Errorf("journal refers to unknown segment %s: %w", e.Segment, storage.ErrCorrupt)
	}
	if e.Kind != journal.KindAppend && e.Kind != journal.KindRecovered {
		// A segment's entries must take effect in journal order, so its gathered appends come
		// first.
		if err := s.applyBatches(r); err != nil {
			return err
		}
		if e.Kind == journal.KindPlaced {
			return s.applyPlaced(r, e)
		}
		return s.applyControlEntry(r, *e)
	}
	if len(r.gathered) == 0 {
		*touched = append(*touched, r)
	}
	r.gathered = append(r.gathered, e)
	return nil
}

// applyBatches writes a replica's gathered batches, and makes them readable.
func (s *Store) applyBatches(r *replica) error {
	entries := r.gathered
	r.gathered = nil
	for data := range s.joinEntries(entries) {
		if err := s.applyBytes(r, data); err != nil {
			return err
		}
	}
	return nil
}

// joinEntries yields the entries' data. Small entries are coalesced; large ones are not copied.
func (s *Store) joinEntries(entries []*journal.Entry) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		buf := s.joinBuffers.Get().(*[]byte)
		defer s.joinBuffers.Put(buf)
		for len(entries) > 0 {
			n, size := 1, len(entries[0].Data)
			for n < len(entries) && len(entries[n].Data) < largeBytes && size+len(entries[n].Data) <= joinBytes {
				size += len(entries[n].Data)
				n++
			}
			data := entries[0].Data
			if n > 1 {
				data = (*buf)[:0]
				for _, e := range entries[:n] {
					data = append(data, e.Data...)
				}
				*buf = data
			}
			if !yield(data) {
				return
			}
			entries = entries[n:]
		}
	}
}

// applyBytes writes whole batches at the end of what was applied.
func (s *Store) applyBytes(r *replica, data []byte) error {
	pos, ok := r.findApplyPosition()
	if !ok {
		return nil
	}
	if err := s.writeApplied(r, data, pos); err != nil {
		return err
	}
	r.startWriteback(pos, pos+int64(len(data)))
	s.trackCached(r, pos, pos+int64(len(data)))
	return r.publishBatches(data, false)
}

// applyPlaced writes the bytes around a placed body.
func (s *Store) applyPlaced(r *replica, e *journal.Entry) error {
	pos, ok := r.findApplyPosition()
	if !ok {
		return nil
	}
	p, err := journal.ParsePlaced(e.Data)
	if err != nil {
		return err
	}
	if err := s.writeApplied(r, p.Head, pos); err != nil {
		return err
	}
	if err := s.writeApplied(r, p.Tail, p.Body().To); err != nil {
		return err
	}
	s.trackCached(r, pos, p.To) // without writeback, because the next body's fsync includes the edges
	return r.publishBatches(e.Headers, true)
}

// findApplyPosition returns the end of what was applied, which only the applier moves. ok is false
// if an earlier truncation failed, so that the file must be preserved.
func (r *replica) findApplyPosition() (pos int64, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.summary.Pos, r.m.Damaged() == nil
}

func (s *Store) writeApplied(r *replica, data []byte, pos int64) error {
	if len(data) == 0 {
		return nil
	}
	return s.retryWhileOutOfDescriptors(func() error {
		if _, err := r.file.WriteAt(data, pos); err != nil {
			return fmt.Errorf("write %s: %w", r.name, err)
		}
		return nil
	})
}

// publishBatches adds batches that are in the file to the summary and wakes readers.
func (r *replica) publishBatches(data []byte, onlyHeaders bool) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for len(data) > 0 {
		h, err := batch.ParseHeader(data)
		if err != nil {
			return fmt.Errorf("journaled batch of %s: %w", r.id, err)
		}
		if err := r.summary.Add(&h, data); err != nil {
			return fmt.Errorf("journaled batch of %s: %w", r.id, err)
		}
		if onlyHeaders {
			data = data[batch.HeaderSize:]
		} else {
			data = data[h.Size():]
		}
	}
	r.dirty = true
	r.notifyWatchers()
	return nil
}

// applyControlEntry applies an open, fence, cut, sealed or dropped entry.
func (s *Store) applyControlEntry(r *replica, e journal.Entry) error {
	if e.Kind == journal.KindCut {
		end, err := journal.ParseCut(e.Data)
		if err != nil {
			return err
		}
		return s.applyCut(r, end)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch e.Kind {
	case journal.KindOpen:
		r.live, r.dirty = true, true
	case journal.KindFence:
		r.fenceApplied = true
	case journal.KindSealed, journal.KindDropped:
		r.live, r.endApplied = false, true
	}
	r.notifyWatchers()
	return nil
}

// applyCut truncates the file at end. Corruption below end marks only this replica as damaged and
// leaves the file unchanged.
func (s *Store) applyCut(r *replica, end storage.End) error {
	r.mu.Lock()
	summary := r.cutTo
	r.mu.Unlock()
	var err error
	// truncateForSeal has normally computed the summary at end. During replay, it must be read from
	// the file.
	if summary == nil || summary.End != end {
		var found segment.Summary
		err = s.retryWhileOutOfDescriptors(func() (err error) {
			found, err = r.summaryAt(end)
			return err
		})
		summary = &found
	}
	if err == nil {
		err = s.retryWhileOutOfDescriptors(func() error { return r.truncateFile(summary) })
	} else if errors.Is(err, storage.ErrCorrupt) {
		s.markDamaged(r, fmt.Errorf("truncate to %d: %w", end, err))
		err = nil
	}
	if err != nil {
		return err
	}
	r.mu.Lock()
	r.cutTo = nil
	r.m.CutDone()
	r.notifyWatchers()
	r.mu.Unlock()
	return nil
}

// markDamaged records known damage of a replica.
func (s *Store) markDamaged(r *replica, err error) {
	s.log.Error("replica is damaged; excluding it from reads and seal quorums", "segment", r.id.String(), "error", err)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.m.Damage(err)
	r.notifyWatchers()
}

// summaryAt reads and verifies the batches below end, and returns their summary. It returns
// storage.ErrCorrupt if a batch is invalid, or if no batch of the file ends at end.
func (r *replica) summaryAt(end storage.End) (segment.Summary, error) {
	r.mu.Lock()
	limit := r.summary.Pos
	r.mu.Unlock()
	t := segment.NewSummary(r.header, len(r.raw))
	reached := errors.New("reached the end")
	var err error
	if t.End < end {
		err = segment.Scan(r.file, &t, limit, func(*batch.Header, []byte) error {
			if t.End >= end {
				return reached
			}
			return nil
		})
	}
	if err != nil && !errors.Is(err, reached) {
		return t, fmt.Errorf("read %s: %w", r.name, err)
	}
	if t.End != end {
		return t, fmt.Errorf("%s has no batch that ends at %d: %w", r.name, end, storage.ErrCorrupt)
	}
	return t, nil
}

// truncateFile truncates the file to t's length, blocking reads meanwhile.
func (r *replica) truncateFile(t *segment.Summary) error {
	r.ioMu.Lock()
	defer r.ioMu.Unlock()
	if err := r.file.Truncate(t.Pos); err != nil {
		return fmt.Errorf("truncate %s: %w", r.name, err)
	}
	r.hints.Reset()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.summary, r.dirty = *t, true
	r.reserved.Store(t.Pos) // truncation gave the reservation back
	return nil
}
