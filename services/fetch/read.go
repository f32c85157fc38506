package fetch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"connectrpc.com/connect/v2"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/tiering/coldread"
)

func resolveEncoding(ctx context.Context, e v1.Encoding) v1.Encoding {
	if e != v1.Encoding_ENCODING_UNSPECIFIED {
		return e
	}
	if codecOf(ctx) == connect.CodecNameJSON {
		return v1.Encoding_TEXT
	}
	return v1.Encoding_DATA
}

func codecOf(ctx context.Context) string {
	if info, ok := connect.CallInfoForServerContext(ctx); ok {
		return info.Codec
	}
	return ""
}

// frontierAtStart resolves a start position. For the latest position, t must come from a
// linearizable read.
func (s *Service) frontierAtStart(
	ctx context.Context, t *metadata.Topic, start *v1.StartPosition, scope keyScope,
) (frontier.Frontier, error) {
	var f frontier.Frontier
	var err error
	switch at := start.GetTime(); {
	case at != nil && at.CheckValid() != nil:
		return f, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "start time is not a valid timestamp")
	case s.meansLatest(start):
		f, err = s.latestFrontier(ctx, t, scope.needs)
	case at != nil && at.GetSeconds() >= 0: // earlier times mean the oldest record, and may overflow storage.Time
		f = metadata.Lineage{Topic: t}.Beginning()
		scope.convert(t, &f) // before the search, which then asks only the key's ranges
		for moved := true; moved && err == nil; moved = skipExpired(t, &f) {
			// Continue in the children of ranges that ended earlier.
			err = s.seekTime(ctx, t, &f, storage.Time(at.AsTime().UnixNano()))
		}
	default:
		f = metadata.Lineage{Topic: t}.Beginning()
	}
	if err != nil {
		return f, err
	}
	if err := f.Check(); err != nil {
		return f, fmt.Errorf("start of topic %s: %w", t.Name, err)
	}
	scope.convert(t, &f)
	skipExpired(t, &f)
	f.Since = t.Compaction.Finished
	return f, nil
}

func (s *Service) meansLatest(start *v1.StartPosition) bool {
	return start.GetLatest() || start.GetTime().AsTime().After(s.deps.Now())
}

// skipExpired moves a new start position past data that retention deleted, which is not a gap for a
// new consumer. It reports whether that entered other ranges.
func skipExpired(t *metadata.Topic, f *frontier.Frontier) (moved bool) {
	for {
		for i := range f.Positions {
			if r := t.Range(f.Positions[i].Range); r != nil {
				f.Positions[i].Offset = max(f.Positions[i].Offset, r.FirstVisible())
			}
		}
		if !f.Resolve(metadata.Lineage{Topic: t}) {
			return moved
		}
		moved = true
	}
}

// latestFrontier is the end of everything acknowledged before the call. It fails unless every
// wanted range responds. The others are not asked, and end at their sealed segments.
func (s *Service) latestFrontier(
	ctx context.Context, t *metadata.Topic, wanted func(storage.Slice) bool,
) (frontier.Frontier, error) {
	f := frontier.Frontier{Topic: t.UID, Positions: make([]frontier.Position, 0, len(t.Owners()))}
	var open []int
	for i, r := range t.Owners() {
		f.Positions = append(f.Positions, frontier.Position{Range: r.ID, Slice: r.Slice, Offset: r.SealedEnd.Next()})
		if r.Open != nil && wanted(r.KeySlice()) {
			open = append(open, i)
		}
	}
	return f, askRanges(len(open), func(i int) error {
		p := &f.Positions[open[i]]
		end, err := s.readEnd(ctx, s.acrossRolls(s.deps.Replicas), t.Range(p.Range))
		p.Offset = end.Next()
		return err
	})
}

// maxConcurrentRanges limits the ranges whose replicas one call asks at a time.
const maxConcurrentRanges = 32

// askRanges calls ask for 0 to n-1 concurrently, because each call can take a round trip. After an
// error it starts no more, and returns that of the lowest index. It interrupts no call, because an
// interrupted contact with the followers would seal a healthy segment.
func askRanges(n int, ask func(i int) error) error {
	var failed atomic.Bool
	errs := make([]error, n)
	each.Run(n, maxConcurrentRanges, func(i int) {
		if failed.Load() {
			return
		}
		if errs[i] = ask(i); errs[i] != nil {
			failed.Store(true)
		}
	})
	return cmp.Or(errs...)
}

// seekTime moves each position to the first record appended at or after a time. Records from a
// clock that was ahead count as appended no later than their segment's seal.
func (s *Service) seekTime(ctx context.Context, t *metadata.Topic, f *frontier.Frontier, at storage.Time) error {
	return askRanges(len(f.Positions), func(i int) error {
		r := t.Range(f.Positions[i].Range)
		segs := r.Sealed
		if r.Open != nil {
			segs = append(segs[:len(segs):len(segs)], r.Open)
		}
		_, err := s.seekSegments(ctx, t, segs, &f.Positions[i], at)
		return s.asBlockedError(r, err)
	})
}

// seekSegments moves p through consecutive entries, and reports whether it stopped in one.
func (s *Service) seekSegments(
	ctx context.Context, t *metadata.Topic, segs []*metadata.Segment, p *frontier.Position, at storage.Time,
) (found bool, _ error) {
	for _, seg := range segs {
		limit := storage.MaxOffset
		expired := seg.DeleteTime() != 0 // its entry outlives its replicas
		// Skip a sealed segment that ends before the time, has expired or is empty.
		if seg.State != metadata.SegmentOpen && (seg.SealTime < at || expired || !seg.End.Holds(seg.Base)) {
			p.Offset = seg.End.Next()
			continue
		}
		if seg.State == metadata.SegmentFolded {
			folded, err := s.readFolded(ctx, t, seg)
			if err == nil {
				found, err = s.seekSegments(ctx, t, folded.Segments(), p, at)
			}
			if found || err != nil {
				return found, err
			}
			continue
		}
		if seg.State == metadata.SegmentOpen {
			end, err := s.deps.Replicas.Committed(ctx, seg)
			if sealed := s.awaitSeal(ctx, seg, err); sealed != nil {
				return s.seekSegments(ctx, t, []*metadata.Segment{sealed}, p, at)
			}
			if err != nil {
				return false, err
			}
			if end == storage.EndBefore(seg.Base) {
				p.Offset = seg.Base
				return true, nil
			}
			limit = end.Next()
		}
		o, err := s.offsetAt(ctx, seg, at)
		if err != nil {
			return false, s.confirmMissingObject(ctx, t, seg, err)
		}
		// The position must not pass the committed end. A failover can discard uncommitted records
		// and reuse their offsets, and the consumer would then skip the new records.
		p.Offset = min(o, limit)
		if seg.State == metadata.SegmentOpen || seg.End.Holds(o) {
			return true, nil
		}
	}
	return false, nil
}

// offsetAt returns the offset for a time in a segment. If lost records may be from that time, it
// returns their offset, so that the loss is reported.
func (s *Service) offsetAt(ctx context.Context, seg *metadata.Segment, at storage.Time) (storage.Offset, error) {
	l := seg.Loss()
	if l != nil && l.From == seg.Base { // the whole segment is lost
		return seg.Base, nil
	}
	o, err := s.deps.Replicas.OffsetAt(ctx, seg, at)
	if err == nil && l != nil {
		o = l.Begin(at, o)
	}
	return o, err
}

// confirmMissingObject rereads the metadata after a missing-object error. If the segment is
// unchanged, it returns a non-retryable DATA_CORRUPT; otherwise it returns err.
func (s *Service) confirmMissingObject(ctx context.Context, t *metadata.Topic, seg *metadata.Segment, err error) error {
	var missing *coldread.Missing
	if !errors.As(err, &missing) || errors.Is(err, storage.ErrUnavailable) {
		return err
	}
	now, readErr := s.rereadTopic(ctx, t)
	if readErr != nil {
		return readErr
	}
	r := now.Range(seg.ID.Range)
	if r == nil {
		return err
	}
	same, readErr := s.segmentAt(ctx, now, r, seg.Base)
	if readErr != nil {
		return readErr
	}
	// The object may have been deleted because it was replaced, moved or expired, or a replica may
	// have appeared. Data is missing only if the current metadata names the same sources (INV-C15).
	hasObject := same != nil && same.ID == seg.ID && same.Object != nil
	hasSameObject := hasObject && same.Object.Attempt == seg.Object.Attempt && same.Object.Bucket == seg.Object.Bucket
	if !hasSameObject || !slices.Equal(same.Replicas, seg.Replicas) {
		return err
	}
	return rpc.Fail(v1.Reason_DATA_CORRUPT, map[string]string{"segment": seg.ID.String(), "object": missing.Key},
		"segment %s cannot be read: object %q is missing from its bucket %s, and no broker has a readable replica",
		seg.ID, missing.Key, seg.Object.Bucket)
}

// asBlockedError converts a transient read error to RANGE_BLOCKED with an explanation.
func (s *Service) asBlockedError(r *metadata.Range, err error) error {
	for _, e := range []error{
		storage.ErrStaleRoute, storage.ErrStaleBoot, storage.ErrUnknownSegment, storage.ErrFenced,
		storage.ErrUnavailable,
	} {
		if errors.Is(err, e) {
			why := s.deps.Blocked(r.ID)
			if unreachable := (*coldread.UnreachableError)(nil); errors.As(err, &unreachable) {
				why = fmt.Sprintf("bucket %s, which holds its records, is unreachable; if it has moved, "+
					"run `malachi tiering move`", unreachable.Bucket)
			} else if why == "" {
				why = "its open segment is being sealed, or its replicas are unreachable"
			}
			return &rpc.Error{
				Reason: v1.Reason_RANGE_BLOCKED,
				Text:   fmt.Sprintf("range %s cannot be read now: %s", r.ID, why),
				Retry:  pollInterval / 10,
				Cause:  err,
			}
		}
	}
	return err
}

// pageBuilder fills the page of one Read.
type pageBuilder struct {
	opts   Options
	ticket *admission.Ticket
	memory *admission.Page
	sink   Sink
	// buffers holds the batches that are read. A scan releases them before each further read.
	buffers *admission.Ticket
	watches *Watchlist // nil for a feed

	// These are used only with a filter.
	scanner        *filter.Scanner
	budget         scanBudget
	hasScanned     bool              // the cursor has passed a batch
	scanEnded      bool              // the budget is exhausted
	decodeReserved int               // bytes for the scanner's buffer
	indexed        bool              // the filter has a key, and the topic a key index
	skippedTo      frontier.Position // by the key index, most recently
	sparseSince    int               // scanned, when the index last skipped sparseOffsets
	feed           feed
	endTurn        func() // not nil while the pass has a turn: see needsTurn

	began        time.Time
	memoryLimit  int // see admission.Page.Limit
	allowance    int // bytes after which no further batch is scanned
	shares       shares
	result       Result
	trace        pageTrace
	records      int
	bytes        int
	scanned      int
	moved        bool
	onlyGrown    bool                       // skip open segments without new data
	unresponsive map[storage.BrokerID]error // primaries that timed out for this page
	tails        map[storage.SegmentID]tail // of the current pass
	foundEnd     frontier.Position          // the last position that was at the end of its range
	lastGapEnd   frontier.Position          // position after the last reported lost span
}

// reset begins an attempt with an empty page.
func (b *pageBuilder) reset(ctx context.Context) {
	*b = pageBuilder{
		opts: b.opts, ticket: b.ticket, sink: b.sink, buffers: b.buffers, scanner: b.scanner, began: time.Now(),
		memory: b.memory, memoryLimit: b.memory.Limit(), hasScanned: b.hasScanned, feed: b.feed, trace: b.trace,
		watches: b.watches,
		scanned: b.scanned, // the attempts of a long poll share one budget
	}
	b.allowance, _ = b.ticket.Allowance()
	b.budget.left = min(b.allowance, maxScanBytes) - b.scanned
	deadline, _ := ctx.Deadline()
	b.sink.Reset(deadline)
	if page, ok := b.sink.(shrinker); ok && b.memoryLimit < b.opts.MaxBytes {
		page.shrink(b.memoryLimit)
	}
}

func (b *pageBuilder) empty() bool {
	return b.records == 0 && len(b.result.Gaps) == 0 && !b.moved && !b.scanEnded
}

// awaitMemory waits if an attempt has failed for lack of memory, and reports whether to repeat it.
// The wait frees the page's buffers, which is safe because an empty page refers to none.
func (b *pageBuilder) awaitMemory(ctx context.Context, failure error) bool {
	return failure != nil && b.empty() && b.memory.LacksMemory() && b.memory.AwaitMemory(ctx)
}

// full is checked between batches. The allowance never cuts one, or each page would scan it again.
func (b *pageBuilder) full() bool { return b.sink.Full() || b.scanEnded || b.room() <= 0 }

// isOverdue reports whether the page should be returned without reading further ranges.
func (b *pageBuilder) isOverdue() bool { return !b.empty() && time.Since(b.began) > maxPassTime }

// room returns how many more bytes to read. One read must fit in a response between brokers.
func (b *pageBuilder) room() int {
	if b.indexed {
		return max(1, min(scanReadBytes, b.memoryLimit, b.budget.left, b.scanned-b.sparseSince))
	}
	if b.scanner != nil {
		return min(scanReadBytes, b.memoryLimit, max(b.budget.left, 1))
	}
	return min(b.opts.MaxBytes-b.bytes, b.memoryLimit-b.bytes, b.allowance-b.scanned, maxBytes)
}

// progress grows whenever a range has had its turn.
func (b *pageBuilder) progress() int {
	if b.scanner != nil {
		return b.scanned
	}
	return b.records
}

// enterChildren is Frontier.Resolve, with less work for each range in the usual case that none of
// them has ended.
func enterChildren(t *metadata.Topic, f *frontier.Frontier) (moved bool) {
	hasEnded := func(p frontier.Position) bool {
		r := t.Range(p.Range)
		return r == nil || r.State == metadata.RangeSealed
	}
	return (f.Key != nil || slices.ContainsFunc(f.Positions, hasEnded)) && f.Resolve(metadata.Lineage{Topic: t})
}

// skips reports whether a pass leaves out the position with index i.
func (b *pageBuilder) skips(t *metadata.Topic, f *frontier.Frontier, i int) bool {
	return (b.onlyGrown && b.watches.isQuiet(i, &f.Positions[i])) || !b.wants(t, f.Positions[i])
}

// readRanges fills the page in one round-robin pass over the positions. The next page starts after
// the last range that had data, so none starves. blocked explains a range that could not be read;
// the page is still valid.
func (s *Service) readRanges(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, b *pageBuilder,
) (blocked, err error) {
	gapsBefore := len(b.result.Gaps)
	if err := b.reportRestoreGaps(t, f); err != nil {
		return nil, err
	}
	// A page may have records only of the ranges that the preceding cursor names: see
	// advanceByDelivered. A cursor that has entered other ranges is therefore returned first,
	// without records.
	if moved := enterChildren(t, f) || len(b.result.Gaps) > gapsBefore; moved {
		b.moved = true
		return nil, nil
	}
	if b.skipOtherKeys(t, f) {
		b.moved = true
		return nil, nil
	}
	n := len(f.Positions)
	first := int(f.Rotation)
	gathered := 0 // b.tails covers the turns before this one
	// The next pass must ask again, and a waiting fetch should hold little memory.
	defer func() { b.tails = nil }()
	defer b.finishTurn()
	b.beginRound(n)
	for k := range n {
		i := (first + k) % n
		if b.skips(t, f, i) {
			continue
		}
		// At the first remote range, ask for the ends of the later ranges too, with one call to
		// each primary. That is not done earlier, because local ranges may fill the page.
		mayGather := k >= gathered && s.deps.Tails != nil && !b.feed.stopsAtWindow
		if mayGather && s.findRemote(t, f.Positions[i], b) != nil {
			gathered = min(k+tailsPerRound, n)
			s.gatherTails(ctx, t, f, i, gathered-k, b)
		}
		before := b.progress()
		// The next shared page starts after the first range with a backlog, so that each range is
		// first in turn.
		mayRotate := len(b.shares.unfinished) == 0
		err := s.readShare(ctx, t, f, i, b)
		if b.progress() > before && mayRotate {
			f.Rotation = uint32((i + 1) % n)
		}
		var gap *rpc.Error
		switch {
		case err == nil && b.foundEnd == f.Positions[i]:
			s.markQuiet(b.watches, i, &f.Positions[i])
		case err == nil:
		case errors.As(err, &gap) && gap.Reason == v1.Reason_RANGE_BLOCKED:
			// The other ranges continue. The caller must still learn of this one, or an empty page
			// would claim that it has no records (INV-C1).
			blocked = err
		case b.hasScanned && b.memory.LacksMemory():
			b.scanEnded = true // an error would discard the progress of the scan
			return nil, nil
		case b.empty():
			return nil, err
		default:
			// The cursor has passed only what is on the page, so the page is valid. The next fetch
			// meets the failure again.
			return nil, nil
		}
		if b.full() {
			break
		}
		// A slow pass ends early, unless the end of the next range is already known.
		if b.isOverdue() && !s.isGathered(t, f.Positions[(i+1)%n], b) {
			f.Rotation = uint32((i + 1) % n)
			break
		}
	}
	s.shareRest(ctx, t, f, b)
	if b.scanner != nil && b.empty() {
		b.moved = enterChildren(t, f) // a range has ended without a match
		b.releaseScan()
	}
	return blocked, nil
}

// errNotApplied means that committed records have not been applied to the segment file yet.
var errNotApplied = errors.New("committed records are not readable yet")

// readPosition adds the committed records of one range to the page, from p on. It moves p past what
// the page has taken, and past deleted or lost records only together with a gap (INV-C4).
func (s *Service) readPosition(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, p *frontier.Position, b *pageBuilder,
) error {
	r := t.Range(p.Range)
	if r == nil {
		return badCursor(fmt.Errorf("range %s: %w", p.Range, frontier.ErrUnknownRange))
	}
	if b.opts.EnterRange != nil {
		b.opts.EnterRange(t, r)
	}
	end := b.opts.Part.endOffset(t, *p)
	if err := b.skipDeleted(t, f, r, p, end); err != nil {
		return err
	}
	for !b.full() && p.Offset < end {
		reached, err := s.readWindow(t, r, p, b)
		switch {
		case err != nil:
			return err
		case reached == withinWindow:
			continue
		case reached == atWindowEnd:
			return s.readBeyondWindow(ctx, t, f, p, end, b)
		}
		if err := s.awaitTurn(ctx, t, r, *p, b); err != nil {
			return err
		}
		// A feed that is behind scans the log only until it reaches the window.
		until := min(end, s.findWindowStart(*p, b))
		if err := s.readLog(ctx, t, f, p, until, b); err != nil || p.Offset < until {
			return err
		}
	}
	return nil
}

// readLog is readPosition for the stored records before end, segment by segment.
func (s *Service) readLog(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, p *frontier.Position, end storage.Offset,
	b *pageBuilder,
) error {
	r := t.Range(p.Range)
	for !b.full() && p.Offset < end {
		if s.skipByIndex(ctx, b, r, p, end) {
			continue
		}
		seg, err := s.segmentAt(ctx, t, r, p.Offset)
		if err != nil {
			return s.asBlockedError(r, err)
		}
		if seg == nil {
			// No segment has the offset. Either p is at the end of the range, or the cache is
			// stale, or the cursor is past the end. checkEnd tells these apart.
			b.foundEnd = *p
			return s.checkEnd(ctx, t, f, p, r.SealedEnd)
		}
		skipped, err := b.skipDeclaredLoss(r, seg, p)
		if err != nil {
			return err
		}
		if skipped {
			continue
		}
		// A long poll skips an open segment whose watch has reported no new records, which saves a
		// call to its primary. That watch wakes the poll if records arrive.
		_, isKnown := b.tails[seg.ID]
		if !isKnown && b.onlyGrown && seg.State == metadata.SegmentOpen && !s.deps.Replicas.Grown(seg, p.Offset) {
			b.foundEnd = *p
			return nil
		}
		got, limit, err := s.readSegment(ctx, b, seg, p.Offset)
		if err != nil {
			return s.asBlockedError(r,
				fmt.Errorf("fetch from topic %s: %w", t.Name, s.confirmMissingObject(ctx, t, seg, err)))
		}
		if !limit.Holds(p.Offset) {
			b.foundEnd = *p
			return s.checkEnd(ctx, t, f, p, limit)
		}
		if len(got) == 0 {
			// The offset is committed, but has not reached the segment file yet. This must not look
			// like the end of the range. The watch wakes the fetch once the records are readable.
			return &rpc.Error{
				Reason: v1.Reason_RANGE_BLOCKED,
				Text:   fmt.Sprintf("range %s", r.ID),
				Retry:  pollInterval / 10,
				Cause:  errNotApplied,
			}
		}
		// More records can commit during each read. Stop at the first end that was seen, or a busy
		// range would keep its turn.
		if seg.State == metadata.SegmentOpen {
			end = min(end, limit.Next())
		}
		for _, e := range got {
			if b.full() || e.Header.Base >= end {
				return nil
			}
			if err := b.addBatch(&e, p, end); err != nil {
				return fmt.Errorf("fetch from topic %s, range %s, offset %d: %w", t.Name, r.ID, e.Header.Base, err)
			}
		}
	}
	return nil
}

// skipDeleted moves p past the records that retention or a trim has deleted, and reports them as a
// gap. It also reports unread tombstones that compaction has removed. The read stops at end.
func (b *pageBuilder) skipDeleted(
	t *metadata.Topic, f *frontier.Frontier, r *metadata.Range, p *frontier.Position, end storage.Offset,
) error {
	if p.Offset < min(r.FirstVisible(), end) {
		if b.opts.FailOnGap {
			return rpc.Fail(v1.Reason_DATA_TRIMMED, map[string]string{"range": r.ID.String()},
				"%d offsets of range %s were removed by retention or a trim", r.FirstVisible()-p.Offset, r.ID)
		}
		skipped := uint64(r.FirstVisible() - p.Offset)
		b.result.Gaps = append(b.result.Gaps, &v1.Gap{Kind: v1.Gap_TRIMMED, Offsets: &skipped, Range: r.ID.String()})
		p.Offset = r.FirstVisible()
	}
	if p.Offset < end && r.Compaction.MayMissDelete(p.Offset, f.Since) {
		return b.reportMissedDeletes(t, f, r)
	}
	return nil
}

// skipDeclaredLoss reports a gap and moves p past it, if the metadata says that the record at p is
// lost. It goes by the metadata, because the replicas and the object may not have the placeholder
// batch yet.
func (b *pageBuilder) skipDeclaredLoss(
	r *metadata.Range, seg *metadata.Segment, p *frontier.Position,
) (skipped bool, _ error) {
	loss := seg.Loss()
	if loss == nil {
		return false, nil
	}
	if p.Offset >= loss.From {
		return true, b.skipLostTail(r, seg, p)
	}
	if place, ok := loss.At(p.Offset); ok {
		return true, b.skipLostSpan(storage.EndAfter(place.Base, uint64(place.Records)), p)
	}
	return false, nil
}

func (s *Service) chooseReplicas(ticket *admission.Ticket) Replicas {
	if ticket.Zone() != "" {
		return s.deps.InZone
	}
	return s.deps.Replicas
}

// readFunc is Replicas.Read.
type readFunc func(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, storage.End, error)

// readAt reads a segment, skipping primaries that already timed out so that they delay other ranges
// only once.
func (b *pageBuilder) readAt(
	ctx context.Context, read readFunc, seg *metadata.Segment, at storage.Offset,
) ([]reader.Batch, storage.End, error) {
	if seg.State != metadata.SegmentOpen { // any replica can serve it
		return b.readReserved(ctx, read, seg, at)
	}
	if err := b.unresponsive[seg.Primary()]; err != nil {
		return nil, 0, err
	}
	began := time.Now()
	got, limit, err := b.readReserved(ctx, read, seg, at)
	b.noteUnresponsive(seg.Primary(), began, err)
	return got, limit, err
}

func (b *pageBuilder) noteUnresponsive(primary storage.BrokerID, began time.Time, err error) {
	if errors.Is(err, storage.ErrUnavailable) && time.Since(began) >= unresponsiveAfter {
		if b.unresponsive == nil {
			b.unresponsive = map[storage.BrokerID]error{}
		}
		b.unresponsive[primary] = err
	}
}

// readReserved reads a segment, and reserves the batches until the response is sent. Those from
// another broker, a follower or a cache do not arrive in the ticket's buffers.
func (b *pageBuilder) readReserved(
	ctx context.Context, read readFunc, seg *metadata.Segment, at storage.Offset,
) ([]reader.Batch, storage.End, error) {
	if b.scanner != nil {
		b.buffers.ReleaseResponse()
	}
	unreserved := 0
	got, limit, err := read(ctx, seg, at, min(b.room(), cmp.Or(b.shares.turnBytes, maxBytes)), func(n int) []byte {
		buf := b.buffers.Scratch(n)
		unreserved -= len(buf)
		return buf
	})
	unreserved += sumBytes(got)
	if !b.buffers.ReserveResponse(b.ticket.CostOf(unreserved)) {
		b.scanned += unreserved // the transfer counts against the caller's rate
		b.ticket.Charge(b.scanned)
		return nil, 0, fmt.Errorf("no memory for a page: %w", storage.ErrOverloaded)
	}
	return got, limit, err
}

// reportMissedDeletes reports, once per cursor, that compaction has removed unread tombstones.
func (b *pageBuilder) reportMissedDeletes(t *metadata.Topic, f *frontier.Frontier, r *metadata.Range) error {
	if b.opts.Part.Cursor != nil || b.opts.Part.Uncounted {
		return nil // tombstones stay until every consumer group has committed them
	}
	if b.opts.FailOnGap {
		return rpc.Fail(v1.Reason_DATA_TRIMMED, map[string]string{"range": r.ID.String()},
			"compaction removed tombstones of range %s that this cursor had not reached: rebuild the consumer's "+
				"state from the start of the topic", r.ID)
	}
	b.result.Gaps = append(b.result.Gaps, &v1.Gap{Kind: v1.Gap_COMPACTED, Range: r.ID.String()})
	f.Since = t.Compaction.Finished
	return nil
}

// skipLostTail reports the lost remainder of a segment as a gap and moves p past it.
func (b *pageBuilder) skipLostTail(r *metadata.Range, seg *metadata.Segment, p *frontier.Position) error {
	gap := &v1.Gap{Kind: v1.Gap_LOST, Range: r.ID.String()}
	count := "an unknown number of"
	if seg.LossKnown() {
		n := uint64(seg.End.Next() - p.Offset)
		gap.Offsets, count = &n, fmt.Sprint(n)
	}
	if b.opts.FailOnGap {
		return rpc.Fail(v1.Reason_DATA_LOST, map[string]string{"range": r.ID.String()},
			"%s offsets of range %s were lost", count, r.ID)
	}
	b.result.Gaps = append(b.result.Gaps, gap)
	p.Offset = seg.End.Next()
	return nil
}

// skipLostSpan reports the offsets from p to end as lost and moves p there. Adjacent spans merge
// into one gap.
func (b *pageBuilder) skipLostSpan(end storage.End, p *frontier.Position) error {
	n := uint64(end.Next() - p.Offset)
	if b.opts.FailOnGap {
		return rpc.Fail(v1.Reason_DATA_LOST, map[string]string{"range": p.Range.String()},
			"%d offsets of range %s were lost", n, p.Range)
	}
	if b.lastGapEnd == *p {
		n += b.result.Gaps[len(b.result.Gaps)-1].GetOffsets()
		b.result.Gaps = b.result.Gaps[:len(b.result.Gaps)-1]
	}
	b.result.Gaps = append(b.result.Gaps, &v1.Gap{Kind: v1.Gap_LOST, Offsets: &n, Range: p.Range.String()})
	p.Offset = end.Next()
	b.lastGapEnd = *p
	return nil
}

// addBatch puts one batch on the page, from p.Offset on, and moves p past what the sink took.
func (b *pageBuilder) addBatch(e *reader.Batch, p *frontier.Position, end storage.Offset) (err error) {
	h := &e.Header
	// end can fall inside a sparse batch, as when compaction has merged two batches. The records
	// from end on must not be delivered, so cut the batch there.
	if h.Kind == batch.KindSparse && h.End().Holds(end) {
		if !b.buffers.ReserveResponse(h.MaxRebuiltSize()) {
			return fmt.Errorf("no memory to decode the next batch: %w", storage.ErrOverloaded)
		}
		if e.Header, e.Data, err = batch.Truncate(e.Data, storage.EndBefore(end)); err != nil {
			return err
		}
	}
	skip := uint32(countOffsets(h.Base, p.Offset))
	if h.Kind == batch.KindLost {
		return b.skipLostSpan(h.End(), p)
	}
	// A batch without records for consumers only moves the cursor. A shadow tombstone is delivered
	// only to a reader that asks for its epoch: a native consumer could read it after the next
	// value of its key.
	if !h.HasData() && (!h.IsShadow() || h.Epoch != b.opts.Part.ShadowEpoch) {
		p.Offset, b.moved = h.End().Next(), true
		return nil
	}
	if b.scanner != nil {
		return b.scanBatch(e, skip, p)
	}
	taken, err := b.sink.Add(e, skip)
	b.traceTaken(e, skip, taken)
	b.records, b.bytes, b.scanned = b.records+int(taken.Records), b.bytes+taken.Bytes, b.scanned+taken.Scanned
	if taken.Offsets > 0 {
		p.Offset, b.moved = h.Base+storage.Offset(skip+taken.Offsets), true
	}
	return err
}
