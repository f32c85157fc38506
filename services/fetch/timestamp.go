package fetch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/timeindex"
)

// A search by timestamp moves through a range from its start, and passes an offset only with a
// proof that it has no match. From cheapest to dearest, a proof is the result of an earlier search,
// a mark of the range, a mark of a segment's footer, or the record itself. A missing index
// therefore makes a search slower, but never wrong. See skipLostSegment for the one exception.

// TimeQuery asks for the first record whose timestamp is at least Least.
type TimeQuery struct {
	Least storage.Time
	// Shadows includes the shadow tombstones, as Kafka consumers do.
	Shadows bool
}

// TimeResult is the result of a TimeQuery in one range.
type TimeResult struct {
	// Passed ends at the record, or else at the range's committed end. Its bound is below Least,
	// or timeindex.None.
	Passed timeindex.Mark
	Found  bool
	Time   storage.Time // of the record
	// Scanned is the number of bytes to charge, also after an error.
	Scanned int
}

// SearchRange answers a query exactly, or fails. A retry continues where the search has stopped.
// The caller checks the grant and charges the ticket.
func (s *Service) SearchRange(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, r *metadata.Range, q TimeQuery,
) (TimeResult, error) {
	search := &timeSearch{TimeQuery: q, s: s, topic: t, r: r, ticket: ticket.Temporary()}
	defer search.ticket.ReleaseResponse()
	key := searchKey{r.ID, q.Shadows}
	search.Passed = s.searched.findFurthest(key, q.Least)
	if !search.Passed.End.Holds(r.FirstVisible()) {
		search.Passed = timeindex.Mark{End: storage.EndBefore(r.FirstVisible()), Max: timeindex.None}
	}
	err := search.run(ctx)
	s.searched.add(key, *cmp.Or(search.proven, &search.Passed))
	if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return search.TimeResult, rpc.Fail(v1.Reason_UNAVAILABLE, nil,
			"the search by timestamp in topic %s has not finished: retry to continue it", t.Name)
	}
	return search.TimeResult, s.asBlockedError(r, err)
}

// timeSearch is the state of one SearchRange, and the Sink of its reads.
type timeSearch struct {
	TimeQuery
	TimeResult
	s      *Service
	topic  *metadata.Topic
	r      *metadata.Range
	ticket *admission.Ticket
	// proven, if not nil, is how far the search had come before skipLostSegment.
	proven *timeindex.Mark
}

func (ts *timeSearch) run(ctx context.Context) error {
	marks, readsAhead := ts.r.Times, needsTimeMark(ts.r)
	for !ts.Found {
		ts.Passed = marks.Skip(ts.Passed, ts.Least)
		if at := ts.Passed.End.Next(); readsAhead && !marks.End().Holds(at) && ts.r.SealedEnd.Holds(at) {
			// The index is behind, so read several footers at a time. A failure can concern a
			// segment after the match, so the search then continues with one at a time.
			ahead, err := ts.s.readTimeMarks(ctx, ts.topic, ts.r, at)
			if readsAhead = err == nil; readsAhead {
				marks = ahead
			}
			continue
		}
		seg, err := ts.s.segmentAt(ctx, ts.topic, ts.r, ts.Passed.End.Next())
		if err = cmp.Or(err, ctx.Err()); err != nil || seg == nil {
			return err
		}
		if seg.State == metadata.SegmentOpen {
			committed, err := ts.s.ReadCommittedEnd(ctx, seg)
			if err != nil {
				return err
			}
			return ts.searchSegment(ctx, seg, committed)
		}
		remaining, _, _ := seg.Remaining()
		if err := ts.searchSegment(ctx, seg, remaining); err != nil || ts.Found {
			return err
		}
		ts.Passed.End = seg.End // past any lost tail
	}
	return nil
}

// searchSegment reads the parts of a segment that its index does not rule out.
func (ts *timeSearch) searchSegment(ctx context.Context, seg *metadata.Segment, end storage.End) error {
	if ts.Passed.End >= end {
		return nil
	}
	marks, err := ts.s.deps.Replicas.ReadTimes(ctx, seg)
	if err != nil {
		return ts.skipLostSegment(ctx, seg, err)
	}
	for err == nil && !ts.Found {
		if ts.Passed = marks.Skip(ts.Passed, ts.Least); ts.Passed.End >= end {
			ts.Passed.End = end // a seal can discard the later batches, and their offsets are reused
			return nil
		}
		to := end
		if rest := marks.From(ts.Passed.End.Next()); len(rest) > 0 {
			to = min(to, rest[0].End)
		}
		err = ts.readPage(ctx, to)
	}
	return err
}

// skipLostSegment returns nil if a segment went missing or became corrupt before it was indexed,
// and it was sealed before the wanted time. Nobody can read its records, and only timestamps from
// its future could match, so it must not fail every search of its range.
func (ts *timeSearch) skipLostSegment(ctx context.Context, seg *metadata.Segment, failure error) error {
	err := ts.s.confirmMissingObject(ctx, ts.topic, seg, failure)
	marks := ts.r.Times.From(ts.Passed.End.Next())
	isIndexed := len(marks) > 0 && marks[0].Max != timeindex.Unknown
	if !isLost(failure, err) || isIndexed || seg.State == metadata.SegmentOpen || seg.SealTime >= ts.Least {
		return err
	}
	ts.proven = cmp.Or(ts.proven, new(ts.Passed)) // the object can return
	ts.Passed.Max = max(ts.Passed.Max, seg.SealTime)
	return nil
}

// readPage examines the next batches before an end.
func (ts *timeSearch) readPage(ctx context.Context, end storage.End) error {
	ts.ticket.ReleaseResponse()
	from := frontier.Position{Range: ts.r.ID, Slice: ts.r.Slice, Offset: ts.Passed.End.Next()}
	to := from
	to.Offset = end.Next()
	part := Part{End: &frontier.Frontier{Positions: []frontier.Position{to}}, Uncounted: true}
	next, _, err := ts.s.ReadRange(ctx, ts.ticket, ts.topic, from, Options{MaxBytes: scanReadBytes, Part: part}, ts)
	ts.Passed.End = storage.EndBefore(next)
	switch {
	case ts.Found:
		return nil
	case errors.Is(err, errNotApplied), err == nil && next == from.Offset:
		return pause.For(ctx, applyPollInterval)
	case err != nil && ts.passRoll(ctx, next, err):
		return nil
	}
	return cmp.Or(err, ctx.Err())
}

// passRoll reports whether the read of an offset has failed because of a roll, and then updates the
// topic so that the next read finds the sealed segment.
func (ts *timeSearch) passRoll(ctx context.Context, at storage.Offset, failure error) bool {
	open := findOpen(ts.topic, frontier.Position{Range: ts.r.ID, Offset: at})
	if open == nil || ts.s.awaitSeal(ctx, open, failure) == nil {
		return false
	}
	t, err := ts.s.findLatest(ts.topic)
	if err == nil {
		ts.topic = t
	}
	return err == nil
}

// Add implements Sink. It takes the offsets before the first match.
func (ts *timeSearch) Add(b *reader.Batch, skip uint32) (Taken, error) {
	h := &b.Header
	all := Taken{Offsets: h.Records - skip, Bytes: len(b.Data)}
	ts.Scanned += len(b.Data)
	if h.IsShadow() && !ts.Shadows {
		return all, nil
	}
	if h.MaxTime < ts.Least {
		ts.Passed.Max = max(ts.Passed.Max, h.MaxTime)
		return all, nil
	}
	if h.Codec != batch.CodecNone {
		if !ts.ticket.ReserveResponse(int(h.PlainBytes)) {
			return Taken{}, fmt.Errorf("no memory to decode the next batch: %w", storage.ErrOverloaded)
		}
		ts.Scanned += int(h.PlainBytes)
	}
	var d batch.Decoder
	_, _ = d.Open(b.Data) // Err reports a failure
	from := h.Base + storage.Offset(skip)
	for r := new(batch.Record); d.Next(r); {
		if d.Offset() < from {
			continue
		}
		if r.Time >= ts.Least {
			ts.Found, ts.Time = true, r.Time
			return Taken{Offsets: uint32(d.Offset() - from)}, nil
		}
		ts.Passed.Max = max(ts.Passed.Max, r.Time)
	}
	if d.Err() != nil {
		return Taken{}, d.Err()
	}
	return all, nil
}

// Full implements Sink.
func (ts *timeSearch) Full() bool { return ts.Found }

// Reset implements Sink.
func (*timeSearch) Reset(time.Time) {}

// AddMatches implements Sink. The reads have no filter.
func (*timeSearch) AddMatches(*reader.Batch, Matches) (Taken, error) {
	return Taken{}, errors.ErrUnsupported
}

// A searchCache takes about 2 MiB at most.
const maxSearchedRanges, maxSearchesPerRange = 8192, 8

// searchCache holds how far the latest searches have come. Each mark begins at its range's start.
// Without it, a search that outlasts one request would never finish.
type searchCache struct {
	mu     sync.Mutex
	ranges lru.Map[searchKey, []timeindex.Mark]
}

type searchKey struct {
	id      storage.RangeID
	shadows bool
}

func (c *searchCache) findFurthest(key searchKey, minTime storage.Time) (best timeindex.Mark) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, m := range c.ranges.Get(key) {
		if m.Max < minTime && m.End > best.End {
			best = m
		}
	}
	return best
}

func (c *searchCache) add(key searchKey, passed timeindex.Mark) {
	c.mu.Lock()
	defer c.mu.Unlock()
	marks := slices.DeleteFunc(c.ranges.Remove(key), func(m timeindex.Mark) bool { return m == passed })
	if len(marks) == maxSearchesPerRange {
		marks = slices.Delete(marks, 0, 1)
	}
	c.ranges.Put(key, append(marks, passed))
	if c.ranges.Len() > maxSearchedRanges {
		c.ranges.RemoveOldest()
	}
}

// maxSearchTime ends a search in time for a client with the default timeout to learn the cause.
const maxSearchTime = 8 * time.Second

func (s *Service) getCursorByTimestamp(ctx context.Context, req *v1.GetCursorRequest) (*v1.GetCursorResponse, error) {
	at := req.GetTimestamp()
	if !at.IsValid() || req.GetStart() != nil || req.GetCursor() != "" || len(req.GetDelivered()) > 0 {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"timestamp must be valid, and excludes start, cursor and delivered")
	}
	t, f, err := s.resolveStart(ctx, req.GetTopic(), "", nil, keyScope{})
	if err != nil {
		return nil, err
	}
	if err := s.seekTimestamp(ctx, t, &f, *filter.Bound(at.GetSeconds(), int(at.GetNanos()))); err != nil {
		return nil, err
	}
	token, err := f.Token()
	if err != nil {
		return nil, err
	}
	out := s.newCursorResponse(token)
	out.ByTimestamp = true
	return out, nil
}

// seekTimestamp moves f as far as it can without passing a timestamp of minTime or more.
func (s *Service) seekTimestamp(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, minTime storage.Time,
) (err error) {
	ctx, cancel := context.WithTimeout(ctx, maxSearchTime)
	defer cancel()
	ticket, searched := admission.From(ctx), map[storage.RangeID]bool{}
	var scanned atomic.Int64
	for moved := true; moved && err == nil; moved = skipExpired(t, f) { // into the children
		err = askRanges(len(f.Positions), func(i int) error {
			p := &f.Positions[i]
			if searched[p.Range] {
				return nil
			}
			result, err := s.SearchRange(ctx, ticket, t, t.Range(p.Range), TimeQuery{Least: minTime})
			scanned.Add(int64(result.Scanned))
			p.Offset = result.Passed.End.Next()
			return err
		})
		for _, p := range f.Positions {
			searched[p.Range] = true
		}
	}
	ticket.Charge(int(scanned.Load()))
	return err
}
