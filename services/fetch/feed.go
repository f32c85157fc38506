package fetch

import (
	"cmp"
	"context"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/window"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// feedPageBytes of each page are a part of a feed's own reservation. Its usual records thus arrive
// even while stalled clients hold the topic's whole share of the responses (INV-E3).
const feedPageBytes = 8 << 10

// valuesPerRecord is the memory of an empty record in a response, in units of rpc.ValueBytes.
const valuesPerRecord = 12

// feed is the state of a read by key or key prefix, which takes recent records from the windows.
// It lasts for all passes of one page.
type feed struct {
	selector window.Selector
	page     *protoPage // nil unless the read can use windows
	// follows means that the read is a long poll or a stream. Other reads open no window.
	follows bool
	// stopsAtWindow leaves the records beyond a window's end to a later pass. The first pass of a
	// call reads the log for them, because it must see every acknowledged write.
	stopsAtWindow bool
	// Of the scanned bytes, fromWindows are the feed's own records. beyondWindows are not charged,
	// because the feed has read them only since a window lagged.
	fromWindows, beyondWindows int
}

// newFeed returns the zero feed for a read that cannot use windows.
func (s *Service) newFeed(o *Options, sink Sink) feed {
	selector, isByKey := window.SelectorOf(o.Filter)
	page, isPublic := sink.(*protoPage)
	if !isByKey || !isPublic || o.Part.End != nil || o.Part.Cursor != nil || !s.hasWindows() {
		return feed{}
	}
	return feed{
		selector: selector, page: page, follows: o.isStream || o.Wait > 0, stopsAtWindow: o.isStream && o.Wait > 0,
	}
}

// readFeedPage is readPage for a feed. Instead of watching segments, it parks at their windows, so
// that the writes of other keys do not wake it (INV-E2).
func (s *Service) readFeedPage(ctx context.Context, t *metadata.Topic, f *frontier.Frontier, b *pageBuilder) error {
	if err := b.ticket.ReserveFeed(len(f.Positions)); err != nil {
		return err
	}
	wait := max(b.opts.Wait-b.opts.waited.took, 0)
	ctx, cancel := context.WithTimeout(ctx, wait+grace)
	defer cancel()
	waiting, deadline := time.NewTimer(wait), time.Now().Add(wait)
	defer waiting.Stop()
	if !b.feed.stopsAtWindow {
		s.awaitWindows(ctx, t, f, b)
	}
	inGrace := b.opts.waited.hasUsedGrace // a range was blocked, and the wait was extended to blockedGrace
	backoff := pause.Backoff{First: time.Millisecond, Max: pollInterval}
	failure := b.opts.waited.failure // of the last wait
	for {
		t, err := s.findLatest(t)
		if err != nil {
			return err
		}
		b.reset(ctx)
		b.feed.page.prepaid = b.ticket.CostOf(feedPageBytes)
		b.onlyGrown = b.opts.Wait >= pollInterval
		blocked, err := s.readRanges(ctx, t, f, b)
		if err != nil {
			return err
		}
		if !b.empty() {
			return s.completePage(ctx, t, f, b, blocked)
		}
		// Without contact to the metadata leader, a window would miss new segments (INV-C15).
		if err := s.deps.Topics.CheckContact(t.Name); err != nil {
			return err
		}
		if blocked == nil && time.Until(deadline) <= 0 {
			return s.endWait(ctx, t, f, b, failure)
		}
		if blocked == nil {
			b.feed.stopsAtWindow = true
		} else if !inGrace {
			inGrace = true
			waiting.Reset(max(time.Until(deadline), blockedGrace))
		}
		var more bool
		more, failure, err = s.waitAtWindows(ctx, t, f, b, blocked != nil, waiting, &backoff)
		if err != nil {
			return err
		}
		if !more {
			return s.endWait(ctx, t, f, b, cmp.Or(blocked, failure))
		}
	}
}

// awaitWindows opens the windows of a new feed, and gives them the time to read the recent records.
func (s *Service) awaitWindows(ctx context.Context, t *metadata.Topic, f *frontier.Frontier, b *pageBuilder) {
	ctx, cancel := context.WithTimeout(ctx, backfillTime)
	defer cancel()
	var opened []*rangeWindow
	for _, p := range b.selectPositions(t, f).Positions {
		if w := s.openWindow(t, p.Range, b.ticket.Zone()); w != nil {
			opened = append(opened, w)
		}
	}
	for _, w := range opened {
		select {
		case <-w.tried:
		case <-ctx.Done():
		}
	}
}

// parking is a position that waits at a window.
type parking struct {
	position *frontier.Position
	window   *rangeWindow
	waiter   *window.Waiter
}

// waitAtWindows is waitForChange for a feed. It moves f over the records of other keys. failure is
// set if a window cannot read its range, so that an empty page would mislead the caller (INV-C1).
func (s *Service) waitAtWindows(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, b *pageBuilder,
	isBlocked bool, waiting *time.Timer, backoff *pause.Backoff,
) (more bool, failure, err error) {
	wake := make(chan struct{}, 1)
	isWanted := func(p frontier.Position) bool { return b.wants(t, p) }
	parked, hasAll := s.park(nil, t, f, isWanted, b.feed.selector, b.ticket.Zone(), tasks.Signal(wake))
	defer func() { failure = s.leave(parked) }()
	recheckAfter := maxWait + grace
	// No window wakes a position that is behind it, or that waits for the other parent of a merge.
	if isBlocked || !hasAll {
		recheckAfter = backoff.Next()
	}
	if isBlocked && len(wake) > 0 { // the window may have a record that the feed cannot reach yet
		_ = pause.For(ctx, min(recheckAfter, blockedPause))
	}
	more, err = s.waitForChange(ctx, &b.opts.Part, wake, nil, waiting, recheckAfter)
	return more, nil, err
}

// park parks the wanted positions, as far as windows reach them. It appends them to parked, which
// must be empty.
func (s *Service) park(
	parked []parking, t *metadata.Topic, f *frontier.Frontier, isWanted func(frontier.Position) bool,
	selector window.Selector, zone string, waker window.Waker,
) (_ []parking, hasAll bool) {
	wanted := 0
	for i := range f.Positions {
		p := &f.Positions[i]
		if !isWanted(*p) {
			continue
		}
		wanted++
		w := s.openWindow(t, p.Range, zone)
		if w == nil {
			continue
		}
		s.windows.withLock(func() {
			if waiter := w.Park(selector, p.Offset, waker); waiter != nil {
				parked = append(parked, parking{p, w, waiter})
			}
		})
	}
	return parked, len(parked) == wanted
}

// hasWoken reports whether the window has ended the wait. The caller holds the windows' lock.
func (p parking) hasWoken() bool { return p.window.HasWoken(p.waiter) }

// advanceParked moves the parked positions over the records of other keys, and returns the lasting
// failure of any of their windows. The caller holds the windows' lock.
func advanceParked(parked []parking) (failure error) {
	since := time.Now().Add(-blockedGrace)
	for _, p := range parked {
		p.position.Offset = p.window.FindPosition(p.waiter)
		failure = cmp.Or(failure, p.window.FindFailure(since))
	}
	return failure
}

// leave is advanceParked that also ends the wait.
func (s *Service) leave(parked []parking) (failure error) {
	now := time.Now()
	s.windows.withLock(func() {
		failure = advanceParked(parked)
		for _, p := range parked {
			p.window.Leave(p.waiter, now)
		}
	})
	return failure
}

// reach is where a position is, relative to the window of its range.
type reach int

const (
	outsideWindow reach = iota // only the log has the next records
	withinWindow               // the position has advanced, or the page is full
	atWindowEnd                // or beyond it
)

// readWindow adds the feed's next records from the window of a range, and moves p past those that
// the page has taken or that are not for it. The caller has moved p past all deleted records.
func (s *Service) readWindow(
	t *metadata.Topic, r *metadata.Range, p *frontier.Position, b *pageBuilder,
) (reach, error) {
	if b.feed.page == nil || r.Restored || hasRemovalsFrom(t, r, p.Offset) {
		return outsideWindow, nil
	}
	var batches []*window.Batch
	to, isCovered := p.Offset, false
	// A feed that will park can leave the log to a window that it has yet to open.
	mayPark := b.feed.stopsAtWindow && mayGrow(r)
	s.windows.withLock(func() {
		if w := s.windows.byRange[r.ID]; w == nil {
			isCovered = mayPark
		} else if w.isLive || mayPark {
			batches, to, isCovered = w.Read(p.Offset, t.Compaction.Finished, b.began)
		}
	})
	if !isCovered {
		return outsideWindow, nil
	}
	if to == p.Offset {
		return atWindowEnd, nil
	}
	before := b.scanned
	defer func() { b.feed.fromWindows += b.scanned - before }()
	for _, next := range batches {
		if err := b.addFromWindow(next, p); err != nil || b.full() {
			return withinWindow, err
		}
	}
	p.Offset = to
	return withinWindow, nil
}

// readBeyondWindow reads the records that a window does not have yet, unless it will wake the feed.
func (s *Service) readBeyondWindow(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, p *frontier.Position, end storage.Offset,
	b *pageBuilder,
) error {
	if b.feed.stopsAtWindow && mayGrow(t.Range(p.Range)) {
		return nil
	}
	scanned, delivered := b.scanned, b.bytes
	err := s.readLog(ctx, t, f, p, end, b)
	b.feed.beyondWindows += max(0, (b.scanned-scanned)-(b.bytes-delivered))
	return err
}

// findWindowStart returns the first offset of a window that is ahead of a feed. Otherwise it
// returns an offset beyond all records.
func (s *Service) findWindowStart(p frontier.Position, b *pageBuilder) storage.Offset {
	start := storage.MaxOffset + 1
	if b.feed.page == nil {
		return start
	}
	s.windows.withLock(func() {
		if w := s.windows.byRange[p.Range]; w != nil && w.Start() > p.Offset {
			start = w.Start()
		}
	})
	return start
}

// hasRemovalsFrom reports whether the segments from an offset on have a declared loss, or were
// rewritten by a compaction pass that has not finished. A window may still have the removed
// records, but all readers must get the same records and gaps (INV-E1).
func hasRemovalsFrom(t *metadata.Topic, r *metadata.Range, at storage.Offset) bool {
	for _, seg := range slices.Backward(r.Sealed) {
		if !seg.End.Holds(at) {
			break
		}
		if seg.Loss() != nil {
			return true
		}
		if c := seg.Compacted(); c != nil && c.Pass > t.Compaction.Finished {
			return true
		}
	}
	return false
}

// addFromWindow adds the feed's records of one batch, until the page is full. It counts only the
// records with the feed's key or prefix as scanned.
func (b *pageBuilder) addFromWindow(from *window.Batch, p *frontier.Position) error {
	for i, e := range from.Entries {
		if !b.feed.selector.Selects(e, p.Offset) {
			continue
		}
		p.Offset = e.Offset
		if b.feed.page.req.encoding == v1.Encoding_RAW { // the client gets the whole batch
			whole := reader.Batch{Header: from.Header, Data: from.Data}
			return b.scanBatch(&whole, uint32(e.Offset-from.Header.Base), p)
		}
		if ok, err := b.addIfMatch(from, from.Records()[i]); !ok {
			return err
		}
		p.Offset++
		if b.full() {
			return nil
		}
	}
	return nil
}

// addIfMatch applies the filter's other conditions to a record, and reports whether the position
// may pass it. Otherwise the page is full, or there is an error.
func (b *pageBuilder) addIfMatch(from *window.Batch, m filter.Match) (bool, error) {
	cost := max(m.Bytes(), 1)
	if b.opts.Filter.Match(&m.Record, m.AppendTime) {
		// A read of the log reserves whole batches, which limits how many pages are built at once.
		// Here, thousands of feeds can wake together, and a small record is mostly its message.
		if ok, err := b.feed.page.reserveValues(valuesPerRecord + valuesPerHeader*len(m.Headers)); !ok {
			return false, err
		}
		// The page gets a copy, so that a stalled client keeps no evicted batch in memory (INV-E3).
		var taken Taken
		if ok, err := b.feed.page.addCopy(&from.Header, &m, &taken); !ok {
			return false, err
		}
		b.records++
		b.bytes += taken.Bytes
		b.traceRecord(m.Record)
	}
	b.scanned += cost
	b.spendScan(cost)
	return true, nil
}
