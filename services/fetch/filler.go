package fetch

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/window"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

const (
	// windowOwner is the account that holds the memory of the fillers' reads.
	windowOwner = "(feed windows)"
	// A new window gives up on the recent records after backfillTime, or backfillBytes of memory.
	backfillTime  = time.Second
	backfillBytes = 16 << 20
	// expiryInterval is how often the window of an idle range drops its old batches.
	expiryInterval = 10 * time.Second

	// The memory of a batch, a record and a header in a window, besides their contents.
	batchOverhead, recordOverhead, headerOverhead = 1024, 224, 56
)

// backfillOffsets is how far before the end of its range a new window may start.
var backfillOffsets = sizes.Get("fetch.backfill-offsets", 16384)

// filler reads one range into its window. Only the filler watches the range's segments and
// metadata, so neither a roll nor a failover wakes a feed.
type filler struct {
	s      *Service
	topic  *metadata.Topic // as of the current read
	id     storage.RangeID
	window *rangeWindow
	ticket *admission.Ticket
}

// run returns when the window is of no further use.
func (f *filler) run(ctx context.Context) {
	if !f.start(ctx) {
		return
	}
	backoff := pause.Backoff{First: time.Millisecond, Max: blockedPause}
	for f.isUseful(ctx) {
		if !f.readOrWait(ctx, &backoff) {
			return
		}
	}
}

func (f *filler) isUseful(ctx context.Context) (isUseful bool) {
	now := time.Now()
	f.s.windows.withLock(func() {
		f.s.windows.shared.dropExpired(now)
		isUseful = f.window.Expire(now)
	})
	return isUseful && ctx.Err() == nil
}

func (f *filler) position() frontier.Position {
	p := frontier.Position{Range: f.id, Slice: f.topic.Range(f.id).Slice}
	f.s.windows.withLock(func() { p.Offset = f.window.End() })
	return p
}

func (f *filler) skip(to storage.Offset) { f.s.windows.withLock(func() { f.window.Skip(to) }) }

// fail records a failed read, and reports whether the failures have lasted for blockedGrace.
func (f *filler) fail(err error, began time.Time) (isLasting bool) {
	f.s.windows.withLock(func() {
		f.window.Fail(err, began)
		isLasting = f.window.FindFailure(time.Now().Add(-blockedGrace)) != nil
	})
	return isLasting
}

// start brings the window to the end of the range, and reports whether it has.
func (f *filler) start(ctx context.Context) bool {
	markTried := sync.OnceFunc(func() { close(f.window.tried) })
	defer markTried()
	backoff := pause.Backoff{First: time.Millisecond, Max: pollInterval}
	for f.isUseful(ctx) {
		t, err := f.s.deps.Topics.CachedActiveTopic(f.id.Topic)
		if err != nil || !mayGrow(t.Range(f.id)) {
			return false
		}
		f.topic = t
		r, began := t.Range(f.id), time.Now()
		end, err := f.s.readCommitted(ctx, r)
		if err == nil {
			f.backfill(ctx, r, end.Next())
			f.s.windows.withLock(func() { f.window.isLive = true })
			return true
		}
		f.fail(err, began)
		f.skip(r.SealedEnd.Next()) // feeds can read the sealed segments without the primary
		markTried()
		_ = pause.For(ctx, backoff.Next())
	}
	return false
}

// readCommitted returns the end of a range, as its primary knows it.
func (s *Service) readCommitted(ctx context.Context, r *metadata.Range) (storage.End, error) {
	if r.Open == nil {
		return r.SealedEnd, nil
	}
	ctx, cancel := context.WithTimeout(ctx, grace)
	defer cancel()
	end, err := s.deps.Replicas.Committed(ctx, r.Open)
	return end, s.asBlockedError(r, err)
}

// backfill reads the recent records before end, if that is cheap. After a restart or a split,
// thousands of feeds are slightly behind, and each would otherwise scan those records.
func (f *filler) backfill(ctx context.Context, r *metadata.Range, end storage.Offset) {
	defer f.skip(end) // whatever prevents the backfill must not delay new records
	ctx, cancel := context.WithTimeout(ctx, backfillTime)
	defer cancel()
	since := storage.Time(f.s.deps.Now().Add(-window.Retention).UnixNano())
	recent, err := f.s.SeekRange(ctx, f.topic, r, since)
	if err != nil {
		return
	}
	f.skip(max(recent, end-min(end, storage.Offset(backfillOffsets))))
	for total := 0; total < backfillBytes && f.position().Offset < end; {
		added, err := f.read(ctx)
		if err != nil || added == 0 {
			return
		}
		total += added
	}
}

// readOrWait reads the next records, or else waits for a change. It reports whether to continue.
func (f *filler) readOrWait(ctx context.Context, backoff *pause.Backoff) bool {
	from := f.position()
	// Watch before reading: what arrives in between wakes the wait.
	topicChanged, done := f.s.deps.Topics.Changed(f.id.Topic)
	defer done()
	t, err := f.s.findLatest(f.topic)
	if err != nil {
		return false
	}
	var watches Watchlist
	at := &frontier.Frontier{Positions: []frontier.Position{from}}
	f.s.watchPositions(&watches, t, at, func(frontier.Position) bool { return true })
	defer watches.Close()
	r := t.Range(f.id)
	if r == nil || r.Restored || (r.State == metadata.RangeSealed && !r.SealedEnd.Holds(from.Offset)) {
		return false
	}
	f.topic = t
	began := time.Now()
	_, err = f.read(ctx)
	if err != nil && f.position() == from {
		if isLasting := f.fail(err, began); isLasting || !rpc.Retryable(err) {
			f.skipUnreadable(ctx, r, from.Offset, err)
		}
	}
	if f.position() != from {
		backoff.Reset()
		return true
	}
	if err != nil {
		// A watch fires at once while its segment has records that cannot be read.
		_ = pause.For(ctx, backoff.Next())
	}
	recheckAfter := expiryInterval
	if err != nil || !f.s.willNotify(t, from) {
		recheckAfter = pollInterval
	}
	recheck := time.NewTimer(recheckAfter)
	defer recheck.Stop()
	select {
	case <-watches.woken:
	case <-topicChanged:
	case <-recheck.C:
	case <-ctx.Done():
	}
	return true
}

// skipUnreadable moves the window past records that it cannot read, so that they do not hold up the
// feeds that are past them. Each other feed then gets the records, or the error, from the log.
func (f *filler) skipUnreadable(ctx context.Context, r *metadata.Range, at storage.Offset, failure error) {
	if r.SealedEnd.Holds(at) {
		f.skip(r.SealedEnd.Next())
		return
	}
	if e, ok := errors.AsType[*rpc.Error](failure); ok && e.Reason == v1.Reason_RANGE_BLOCKED {
		return // no feed can read the open segment either
	}
	if end, err := f.s.readCommitted(ctx, r); err == nil {
		f.skip(end.Next())
	}
}

// read adds one page of the log to the window, and returns the memory of its batches.
func (f *filler) read(ctx context.Context) (added int, err error) {
	t := f.topic
	// Whether removed tombstones are a gap depends on each feed's cursor.
	f.skip(t.Range(f.id).Compaction.Purged.Before)
	from, sink := f.position(), &windowSink{ticket: f.ticket}
	f.s.windows.withLock(func() { f.ticket.SetZone(f.window.zone) })
	defer f.ticket.ReleaseResponse()
	next, result := from.Offset, Result{}
	if open := findOpen(t, from); open == nil || f.s.deps.Replicas.Grown(open, from.Offset) {
		ctx, cancel := context.WithTimeout(ctx, grace)
		defer cancel()
		options := Options{MaxBytes: scanReadBytes, Part: Part{Uncounted: true}, isFiller: true}
		next, result, err = f.s.ReadRange(ctx, f.ticket, t, from, options, sink)
	}
	switch {
	case len(result.Gaps) > 0:
		f.skip(next) // each feed must report the gap
	case err == nil || next > from.Offset:
		f.s.windows.withLock(func() { f.window.Extend(sink.batches, next, t.Compaction.Finished) })
	}
	return sink.bytes, err
}

// windowSink is the Sink of a filler.
type windowSink struct {
	ticket  *admission.Ticket
	batches []*window.Batch
	bytes   int
}

func (k *windowSink) Reset(time.Time) { k.batches, k.bytes = nil, 0 }

func (*windowSink) Full() bool { return false } // Options.MaxBytes ends the page

func (*windowSink) AddMatches(*reader.Batch, Matches) (Taken, error) {
	return Taken{}, errors.ErrUnsupported // a filler has no filter
}

func (k *windowSink) Add(e *reader.Batch, skip uint32) (Taken, error) {
	h := &e.Header
	taken := Taken{Offsets: h.Records - skip, Bytes: len(e.Data)}
	if !h.HasData() { // shadow tombstones are only for Kafka consumers
		return taken, nil
	}
	if h.Codec != batch.CodecNone {
		taken.Bytes += int(h.PlainBytes)
	}
	if !k.ticket.ReserveResponse(len(e.Data) + taken.Bytes) { // the batch and its copy
		return Taken{}, fmt.Errorf("no memory to decode the next batch: %w", storage.ErrOverloaded)
	}
	b, err := decodeKeys(e)
	if err != nil {
		return Taken{}, err
	}
	b.Bytes += taken.Bytes
	k.batches = append(k.batches, b)
	k.bytes += b.Bytes
	return taken, nil
}

// decodeKeys copies a batch for a window, and sets Bytes to its overhead. Complete records take
// many times longer to build than their keys, so that is left to the batch's first recipient.
func decodeKeys(e *reader.Batch) (*window.Batch, error) {
	b := &window.Batch{Header: e.Header, Data: bytes.Clone(e.Data), Bytes: batchOverhead, ReadAt: time.Now()}
	var opened batch.Decoder
	if _, err := opened.Open(b.Data); err != nil {
		return nil, err
	}
	b.Entries = make([]window.Entry, 0, e.Header.Stored())
	pass := opened
	var r batch.Record
	for pass.Next(&r) {
		b.Entries = append(b.Entries, window.Entry{Key: r.Key, Offset: pass.Offset()})
		b.Bytes += recordOverhead + len(r.Headers)*headerOverhead
	}
	b.Records = sync.OnceValue(func() []filter.Match { return decodeRecords(&opened, len(b.Entries)) })
	return b, pass.Err()
}

// decodeRecords returns the n records of a batch that is known to be intact.
func decodeRecords(d *batch.Decoder, n int) []filter.Match {
	records := make([]filter.Match, n)
	for i := range records {
		m := &records[i]
		d.Next(&m.Record)
		m.Offset, m.AppendTime, m.ID = d.Offset(), d.AppendTime(), d.ID(&m.Record)
		m.Headers = slices.Clone(m.Headers)
	}
	return records
}
