package replica

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/condition"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/segments/replica/history"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// A producer's retry may reach a different primary. The first append to a segment therefore waits
// until the producer table at the end of the previous segment has been loaded. The table is then
// written before the new data, where the next primary finds it.

const (
	// The first and the longest delay between attempts to load the table.
	firstPause, tablePause = 20 * time.Millisecond, 250 * time.Millisecond
	// maxComparisons limits how many duplicates a broker compares with their originals at a time,
	// in open and in sealed segments each. A comparison holds up to three batches in memory.
	maxComparisons = 3
)

// pendingAppend is a batch that has no offsets yet.
type pendingAppend struct {
	h     batch.Header
	data  []byte
	check *condition.Check // nil unless it is conditional
	since time.Time        // when it began to wait for the table
	done  func(wire.Appended, error)
	more  bool // the caller calls Flush
}

// dedupState is a primary's deduplication state: the producer table of its range, and the appends
// that wait for the table to load. The primary's mu guards it.
type dedupState struct {
	table      *producers.Table // nil until loaded
	sinceTable int64            // bytes appended since the table was last written to the segment
	written    []storage.Offset // of the control batches in the segment; append-only

	holding    bool // new appends queue after the held ones, to preserve order
	held       []pendingAppend
	heldBytes  int64
	loadErr    error  // why the table has not loaded yet
	cancelLoad func() // set while holding

	brokerInflight *atomic.Int64 // held bytes count toward this broker-wide total
}

// addHeld queues an append until the table has loaded.
func (d *dedupState) addHeld(a pendingAppend) {
	d.held = append(d.held, a)
	d.heldBytes += int64(len(a.data))
	d.brokerInflight.Add(int64(len(a.data)))
}

// takeHeld removes and returns the first n held appends.
func (d *dedupState) takeHeld(n int) (taken []pendingAppend) {
	taken, d.held = d.held[:n:n], d.held[n:]
	for i := range taken {
		d.heldBytes -= int64(len(taken[i].data))
		d.brokerInflight.Add(-int64(len(taken[i].data)))
	}
	return taken
}

// takeExpired removes the appends that were held past the deadline, and returns them with their
// error.
func (d *dedupState) takeExpired(now time.Time, deadline time.Duration) ([]pendingAppend, error) {
	n := 0
	for n < len(d.held) && now.Sub(d.held[n].since) > deadline {
		n++
	}
	why := fmt.Errorf("the deduplication state of the range is not loaded yet: %w", storage.ErrUnavailable)
	if d.loadErr != nil {
		why = fmt.Errorf("%w: %w", why, d.loadErr)
	}
	return d.takeHeld(n), why
}

// explainHold returns why appends are waiting for the table, or "".
func (d *dedupState) explainHold() string {
	if d.table != nil || d.loadErr == nil {
		return ""
	}
	return "its last sealed segment is needed to detect duplicates: " + storage.Text(d.loadErr)
}

// holdAppend queues an append and starts loading the table if necessary. The caller must hold mu.
func (p *primary) holdAppend(now time.Time, a pendingAppend) error {
	if !p.dedup.holding {
		ctx, cancel := context.WithCancel(p.s.work.Context())
		if !p.s.work.Start(func(context.Context) { defer cancel(); p.loadTableAndResume(ctx) }) {
			cancel()
			return storage.ErrClosed
		}
		p.dedup.holding, p.dedup.cancelLoad = true, cancel
	}
	a.since = now
	p.dedup.addHeld(a)
	return nil
}

// adoptTable sets the table with which the segment begins, which is nil if it could not be loaded.
func (p *primary) adoptTable(table *producers.Table) {
	isFirst := p.s.deps.IsFirstOfPartition
	p.dedup.table = table
	if table != nil && p.base == 0 && isFirst != nil && isFirst(p.id.Range) {
		table.MarkComplete()
	}
}

// loadTableAndResume loads the producer table, with retries, and then appends the held batches in
// order.
func (p *primary) loadTableAndResume(ctx context.Context) {
	warnAt := p.s.deps.Now().Add(p.s.cfg.ProduceDeadline)
	table, err := p.s.history.LoadInitialTable(ctx, p.id, p.slice, p.opened)
	backoff := pause.Backoff{First: firstPause, Max: tablePause}
	for wait := backoff.First; err != nil && ctx.Err() == nil; wait = backoff.After(wait) {
		p.mu.Lock()
		p.dedup.loadErr = err
		p.mu.Unlock()
		if now := p.s.deps.Now(); now.After(warnAt) {
			warnAt = now.Add(time.Minute)
			p.s.deps.Logger.WarnContext(ctx, "range is blocked: its last sealed segment cannot be read",
				"segment", p.id.String(), "error", err)
		}
		_ = pause.For(ctx, wait)
		table, err = p.s.history.LoadInitialTable(ctx, p.id, p.slice, p.opened)
	}
	p.mu.Lock()
	p.adoptTable(table)
	// This makes the table due, so that it is written before the first batch of this segment.
	p.dedup.sinceTable = p.s.cfg.TableIntervalBytes
	p.mu.Unlock()
	// holding stays set until the queue is empty, so new appends line up after the held ones
	// although mu is released for each append.
	for mustSplit := false; ; {
		p.mu.Lock()
		next := p.dedup.takeHeld(min(1, len(p.dedup.held)))
		if len(next) == 0 {
			p.dedup.holding = false
			p.mu.Unlock()
			return
		}
		p.mu.Unlock()
		// The table is nil if a fence or a shutdown has canceled the load.
		err := fmt.Errorf("segment %s: %w", p.id, storage.ErrFenced)
		switch {
		case mustSplit:
			// An earlier batch will be resent in parts. This batch may have the same keys, and
			// would overtake those parts.
			err = fmt.Errorf("an earlier batch must be split first: %w", storage.ErrStaleRoute)
		case table != nil:
			err = p.append(next[0], true)
		}
		mustSplit = mustSplit || errors.Is(err, storage.ErrResplit)
		if err != nil {
			next[0].done(wire.Appended{}, err)
		}
	}
}

// checkSequence reports whether to append a batch. An error rejects it. For a duplicate, done
// receives the outcome of the original. The caller must hold mu.
func (p *primary) checkSequence(
	now time.Time, h *batch.Header, b []byte, done func(wire.Appended, error),
) (appendIt bool, err error) {
	verdict, at := p.dedup.table.Classify(h)
	switch verdict {
	case producers.OutOfOrder:
		refusal := fmt.Errorf("sequence %d: %w, or skipped one", uint32(h.Sequence), storage.ErrStaleSequence)
		if !p.s.work.Start(func(ctx context.Context) {
			// If this primary has been replaced without knowing it, its successor may have the
			// missing batches. The refusal is final, so a quorum must first confirm this primary.
			if err := p.s.ConfirmQuorum(ctx, p.id); err != nil {
				refusal = fmt.Errorf("%s: %w", storage.Text(err), storage.ErrUnavailable)
			}
			done(wire.Appended{}, refusal)
		}) {
			return false, storage.ErrClosed
		}
		return false, nil
	case producers.Stale:
		return false, p.refuseSuperseded(now, h, at, done)
	case producers.Fenced:
		return false, fmt.Errorf("producer epoch %d: %w", h.Epoch, storage.ErrFencedProducer)
	case producers.PartialDuplicate:
		return false, fmt.Errorf("producer sequence %d: %w", h.Sequence, storage.ErrResplit)
	case producers.Duplicate:
		return false, p.ackDuplicate(now, h, b, at, done)
	}
	return true, nil
}

// ackDuplicate gives a duplicate the outcome of its original, if their records are the same. Called
// with mu held.
func (p *primary) ackDuplicate(
	now time.Time, h *batch.Header, b []byte, at producers.Location, done func(wire.Appended, error),
) error {
	end, isKafka, isLane := storage.EndAfter(at.Last, 1), h.Kafka, producers.IsLane(h.Producer)
	a := wire.Appended{
		Base: end.Next() - storage.Offset(h.Records), End: end, AppendTime: at.AppendTime, Duplicate: true,
		OriginalRange: at.Range,
	}
	inThisSegment, quorum := p.holds(at), p.open.Quorum
	// verify runs on another goroutine, because it reads records, and because done may take mu.
	verify := func(ctx context.Context) {
		var err error
		// An original in this segment is committed by now. An earlier segment can have been sealed
		// with fewer replicas than a quorum, so its durability must be checked (INV-P8). The
		// location is zero for an older batch of a transaction lane, which is known to be durable.
		if !inThisSegment && at != (producers.Location{}) {
			err = p.s.history.CheckDurable(ctx, at, quorum)
		}
		// A producer that has reused a sequence for other records must get an error, or those
		// records would be dropped silently (INV-P13). A transaction lane never reuses a sequence.
		// It is exempt, so that a trim of the original cannot block its publication.
		if err == nil && !isLane {
			err = p.compareWithOriginal(ctx, b, at, inThisSegment)
		}
		// A publication retries until it succeeds, so an original that was declared lost would
		// block it permanently.
		if isLane && errors.Is(err, history.ErrDeclaredLost) {
			err = nil
		}
		// A Kafka batch needs no comparison with a removed original, because its sequence includes
		// the checksum of its records.
		if isKafka && errors.Is(err, history.ErrOriginalRemoved) {
			err = nil
		}
		if err != nil {
			a = wire.Appended{}
		}
		done(a, err)
	}
	return p.verifyAfterCommit(now, at, verify, done)
}

// holds reports whether a location is in the primary's segment.
func (p *primary) holds(at producers.Location) bool {
	return at.Range == p.id.Range && at.Last >= p.base
}

// refuseSuperseded refuses a batch once the newer batch is durable, because a pipelining producer
// takes that as proof that its batch is stored: see producers.Chain. Called with mu held.
func (p *primary) refuseSuperseded(
	now time.Time, h *batch.Header, newer producers.Location, done func(wire.Appended, error),
) error {
	appended := cmp.Or(producers.FindAppendTime(p.dedup.table.ListRecent(h.Producer), h), newer.AppendTime)
	refusal := fmt.Errorf("sequence %d: %w", h.Sequence, &storage.SupersededError{AppendTime: appended})
	inThisSegment, quorum := p.holds(newer), p.open.Quorum
	return p.verifyAfterCommit(now, newer, func(ctx context.Context) {
		if !inThisSegment {
			refusal = cmp.Or(p.s.history.CheckDurable(ctx, newer, quorum), refusal)
		}
		done(wire.Appended{}, refusal)
	}, done)
}

// verifyAfterCommit starts verify once the batch at a location is committed, or immediately if it
// is in another segment. If the commit fails, done gets the error instead. Called with mu held.
func (p *primary) verifyAfterCommit(
	now time.Time, at producers.Location, verify func(context.Context), done func(wire.Appended, error),
) error {
	end := storage.EndAfter(at.Last, 1)
	a, inThisSegment := wire.Appended{End: end}, p.holds(at)
	if !inThisSegment || end <= p.machine.Committed() {
		if !p.s.work.Start(verify) {
			return storage.ErrClosed
		}
		return nil
	}
	// The batch is still in flight, and a failover can discard it, so the response must wait for
	// its commit (INV-P4). The waiters are ordered by end, because a commit completes a prefix of
	// them.
	i := slices.IndexFunc(p.waiters, func(w waiter) bool { return w.a.End > end })
	if i < 0 {
		i = len(p.waiters)
	}
	p.waiters = slices.Insert(p.waiters, i, waiter{a: a, since: now, done: func(_ wire.Appended, err error) {
		if err == nil && !p.s.work.Start(verify) {
			err = fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, storage.ErrClosed)
		}
		if err != nil {
			done(wire.Appended{}, err)
		}
	}})
	return nil
}

// compareWithOriginal returns nil if all records of b are in the committed batch at a location.
// inThisSegment means that it is in this primary's segment.
func (p *primary) compareWithOriginal(ctx context.Context, b []byte, at producers.Location, inThisSegment bool) error {
	ctx, cancel := context.WithTimeout(ctx, p.s.cfg.ProduceDeadline)
	defer cancel()
	slots := p.s.sealedComparisons // a slow peer or bucket must not delay the others
	if inThisSegment {
		slots = p.s.localComparisons
	}
	select {
	case slots <- struct{}{}:
		defer func() { <-slots }()
	case <-ctx.Done():
		return fmt.Errorf("timed out waiting to compare a resent batch: %w", storage.ErrOutcomeUnknown)
	}
	alloc := func(n int) []byte { return make([]byte, n) }
	var got []reader.Batch
	if inThisSegment { // if the segment has been sealed since, the history has the batch
		got, _, _ = p.s.ReadCommitted(p.id, at.Last, storage.EndAfter(at.Last, 1), 1, alloc)
	}
	if len(got) == 0 {
		var err error
		if got, err = p.s.history.ReadOriginal(ctx, at, alloc); err != nil {
			return err
		}
	}
	switch same, err := producers.Contains(got[0].Data, b); {
	case !same && got[0].Header.Kind == batch.KindSparse: // compaction may have removed some
		return history.ErrOriginalRemoved
	case err != nil:
		return fmt.Errorf("compare a resent batch: %s: %w", storage.Text(err), storage.ErrOutcomeUnknown)
	case !same:
		return fmt.Errorf("%w, for other records: give every new request a higher sequence", storage.ErrStaleSequence)
	}
	return nil
}

// maybeWriteTable writes the table into the segment, if it is due. Called with mu held.
func (p *primary) maybeWriteTable(now time.Time) error {
	if p.dedup.sinceTable < p.s.cfg.TableIntervalBytes {
		return nil
	}
	if p.dedup.table.Len() > 0 {
		b, err := p.dedup.table.Encode(p.slice)
		if err != nil {
			return err
		}
		h, err := batch.ParseHeader(b)
		if err != nil {
			return err
		}
		if err := p.writeBatch(now, &h, b, func(wire.Appended, error) {}); err != nil {
			return err
		}
	}
	p.dedup.sinceTable = 0
	return nil
}

// ControlOffsets returns the offsets of a segment's control batches, including uncommitted ones, or
// nil if it is not served here. The result is read-only.
func (s *Service) ControlOffsets(id storage.SegmentID) []storage.Offset {
	p := s.findPrimary(id)
	if p == nil {
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.dedup.written
}

// History returns the reader of the producer tables in sealed segments.
func (s *Service) History() *history.History { return s.history }

// captureTable returns the final table of a fenced segment, for a successor on this broker. The
// caller must hold mu.
func (p *primary) captureTable() *history.Table {
	if p.dedup.table == nil || p.machine.Next() == p.base {
		return nil
	}
	return &history.Table{
		ID: p.id, End: storage.EndBefore(p.machine.Next()), Producers: p.dedup.table, At: p.s.deps.Now(),
	}
}
