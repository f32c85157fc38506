package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"connectrpc.com/connect/v2"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

// ConsumeConfig configures a Consumer. The zero value starts at the earliest record and follows the
// topic.
type ConsumeConfig struct {
	// From is the start position.
	From Start
	// MaxRecords limits the records in a page: up to 100,000, default 10,000. A page consists of
	// whole batches, and its first batch may exceed the limit.
	MaxRecords int
	// MaxBytes limits the size of a page: up to 8 MiB, default 4 MiB. The first batch may exceed
	// the limit. A consumer buffers two pages, and up to five while it waits for a backlog. If
	// neither limit is set, it reads a distant backlog in the largest pages.
	MaxBytes int
	// Wait is the long-poll duration: up to 60 s, default 4 s. It adds no latency, because the
	// broker responds as soon as records arrive.
	Wait time.Duration
	// ExitAtEnd ends the iteration after the records that were acknowledged before it began.
	ExitAtEnd bool
	// Until ends the iteration at a position, which is resolved when the iteration begins. The zero
	// value means no end.
	Until Start
	// IDs fills in Record.ID for deduplication, at a small cost per record.
	IDs bool
	// FailOnGap ends the iteration with an error instead of skipping expired or lost records.
	FailOnGap bool
	// OnGap is called on the loop's goroutine for each gap, before the next record. If it is nil,
	// a Compacted gap ends the iteration with an error, and other gaps are logged.
	OnGap func(Gap)
	// Filter selects the records. Resume a cursor with the same filter.
	Filter Filter
	// Decode, if not nil, makes the broker look for Filter.Contains in the JSON of each value that
	// has a schema. Records are still yielded as they are stored. The broker sends whole batches,
	// so the client repeats the search in the result of Decode, which must be the same JSON, or
	// else the value. It is called on the loop's goroutine.
	Decode func(*Record) []byte
	// OnUndecoded is as in SearchConfig.
	OnUndecoded func(count int, reason string)
	// OnPage is called on the loop's goroutine after each page, when Cursor has passed it. Use it
	// to save the position while a filter matches nothing. Its error ends the iteration.
	OnPage func() error
}

// Gap describes records that the consumer skipped because they no longer exist.
type Gap struct {
	// Lost is true for data loss, and false if retention or an administrator deleted the records.
	Lost bool
	// Offsets is the number of skipped offsets, or -1 if unknown. Not every offset held a record.
	Offsets int64
	// Range identifies the range, for display.
	Range string
	// Compacted means that compaction removed tombstones before the consumer read them. State that
	// it has built may hold deleted keys, and must be rebuilt from the start of the topic.
	Compacted bool
}

// BatchError reports a stored batch that fails verification or decoding. Continuing the loop skips
// the batch.
type BatchError struct {
	Topic string
	// Base is the batch's first offset in its range, and Records is its record count. Both are 0 if
	// the header is corrupt.
	Base    storage.Offset
	Records uint32
	// Err wraps ErrCorrupt, ErrInvalid, ErrTooLarge or ErrNewerFormat.
	Err error
}

func (e *BatchError) Error() string {
	return fmt.Sprintf("topic %s: batch of %d records at offset %d: %v", e.Topic, e.Records, e.Base, e.Err)
}

// Unwrap returns Err.
func (e *BatchError) Unwrap() error { return e.Err }

// Consumer reads a topic from a position. It is not safe for concurrent use.
type Consumer struct {
	client   *Client
	topic    string
	cfg      ConsumeConfig
	filter   *filter.Filter // may be nil
	encoding malachiv1.Encoding

	start  *malachiv1.StartPosition // nil once resolved to a cursor
	began  time.Time                // when Records was first called
	cursor string                   // where the current page begins
	end    string                   // where the iteration ends; empty: not known
	// done is the progress past cursor, without the current batch, which is in slice and upTo.
	done  progress
	slice storage.Slice
	upTo  storage.Offset
	open  bool // slice and upTo are valid

	hasDefaultSize bool   // the application has not limited the pages
	hintSeed       uint32 // random, so that consumers get different brokers

	// Concurrent fetches share these.
	preferred atomic.Pointer[server]    // tried first, may be nil
	failedAt  atomic.Pointer[time.Time] // of the last failed fetch, or nil
}

// Consume creates a consumer without any I/O. Its error lists every problem, and wraps ErrInvalid
// or ErrTooLarge.
func (c *Client) Consume(topicName string, cfg ConsumeConfig) (*Consumer, error) {
	var errs []error
	within := func(name string, v, high int64) {
		if v < 0 || v > high {
			errs = append(errs, fmt.Errorf("consume %s: %s is %d, want 0 to %d: %w",
				topicName, name, v, high, storage.ErrInvalid))
		}
	}
	within("MaxRecords", int64(cfg.MaxRecords), maxPageRecords)
	within("MaxBytes", int64(cfg.MaxBytes), storage.MaxRequestBytes)
	within("Wait in ms", cfg.Wait.Milliseconds(), 60_000)
	start, cursor, done, err := cfg.From.decode()
	if err != nil {
		errs = append(errs, fmt.Errorf("consume %s: %w", topicName, err))
	}
	if _, _, _, err := cfg.Until.decode(); err != nil {
		errs = append(errs, fmt.Errorf("consume %s: Until: %w", topicName, err))
	}
	if until, ok := partition.ParseCursor(cfg.Until.token); ok {
		if from, ok := partition.ParseCursor(cfg.From.token); !ok || from.Number != until.Number {
			errs = append(
				errs,
				fmt.Errorf("consume %s: the end is %s, so the start must be an offset of partition %d: %w",
					topicName, until, until.Number, storage.ErrInvalid),
			)
		}
	}
	compiled, err := cfg.Filter.compile()
	if err != nil {
		errs = append(errs, fmt.Errorf("topic %s: %w", topicName, err))
	}
	if len(errs) > 0 {
		return nil, errors.Join(errs...)
	}
	hasDefaultSize := cfg.MaxRecords == 0 && cfg.MaxBytes == 0
	if cfg.MaxRecords == 0 {
		cfg.MaxRecords = 10_000
	}
	if cfg.MaxBytes == 0 {
		cfg.MaxBytes = 4 << 20
	}
	if cfg.Wait == 0 {
		cfg.Wait = maxPollWait
	}
	cfg.ExitAtEnd = cfg.ExitAtEnd || cfg.Until != Start{}
	reader := &Consumer{
		client: c, topic: topicName, cfg: cfg, filter: compiled, encoding: malachiv1.Encoding_RAW,
		start: start, cursor: cursor, done: done, hasDefaultSize: hasDefaultSize, hintSeed: rand.Uint32(),
	}
	reader.applyDecode()
	return reader, nil
}

// Cursor returns the exact position after the last record yielded. A consumer that starts there
// neither skips nor repeats a record.
//
// Before the first response, it is empty for Earliest, and for Latest it encodes the local time of
// the first call of Records. Only this SDK accepts it; CursorAtPage returns a cursor for any
// client.
func (c *Consumer) Cursor() string {
	if c.start != nil {
		return formatStart(c.start, c.began)
	}
	done := maps.Clone(c.done)
	if c.open {
		done[c.slice] = max(done[c.slice], c.upTo)
	}
	return formatToken(c.cursor, done)
}

// CursorAtPage returns the broker's cursor for the start of the current page. Resuming there
// redelivers the records already yielded from that page.
func (c *Consumer) CursorAtPage() string { return c.cursor }

// PortableCursor asks a broker for the position of Cursor in a form that the API and all SDKs
// accept.
func (c *Consumer) PortableCursor(ctx context.Context) (string, error) {
	other, err := c.client.Consume(c.topic, ConsumeConfig{From: Cursor(c.Cursor())})
	if err != nil {
		return "", err
	}
	if err := other.resolveStart(ctx, c.client.cfg.RequestTimeout); err != nil {
		return "", err
	}
	return other.cursor, nil
}

// Records yields records, and waits for new ones until ctx ends. Keys, values and header values are
// read-only. They remain valid, and keep their page in memory.
//
// Temporary failures are retried for DeliveryTimeout. Any yielded error, including that of ctx,
// ends the iteration, except a *BatchError. Calling Records again resumes at Cursor.
func (c *Consumer) Records(ctx context.Context) iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		c.saveBatchProgress()
		if c.began.IsZero() {
			c.began = time.Now()
		}
		ctx, cancel := context.WithCancelCause(ctx)
		defer c.client.onClose(func() { cancel(ErrClosed) })()
		pages := readAhead[page]{quick: c.client.quickResponse()}
		defer pages.drop()
		defer cancel(nil)
		if err := c.resolveBounds(ctx); err != nil {
			yield(Record{}, err)
			return
		}
		next := pages.request(ctx, c.cursor, c.fetchPage)
		for {
			p := pages.take(isClosed(next))
			if err := cmp.Or(p.err, c.checkCompacted(p.GetGaps())); err != nil {
				yield(Record{}, err)
				return
			}
			items := c.openPage(p.FetchResponse)
			if c.cfg.ExitAtEnd && len(p.GetBatches()) == 0 && p.GetAtTail() {
				c.advancePage(p.GetCursor())
				c.end = "" // the next iteration has an end of its own
				return
			}
			next = pages.request(ctx, p.GetCursor(), c.fetchPage) // while this page is read
			if !c.deliverPage(ctx, items, p.GetCursor(), yield) {
				return
			}
			c.advancePage(p.GetCursor())
			if c.cfg.OnPage == nil {
				continue
			}
			if err := c.cfg.OnPage(); err != nil {
				yield(Record{}, err)
				return
			}
		}
	}
}

// resolveBounds resolves the end and then the start of an iteration.
func (c *Consumer) resolveBounds(ctx context.Context) error {
	if err := c.findEnd(ctx); err != nil {
		return err
	}
	return c.resolveStart(ctx, c.client.cfg.RequestTimeout)
}

// resolveStart converts the start position into a broker cursor. Every later position then has a
// token, and the broker knows what was delivered when it computes gaps.
func (c *Consumer) resolveStart(ctx context.Context, attempt time.Duration) error {
	if err := c.client.discoverBrokers(ctx, c.topic); err != nil {
		return err
	}
	if c.start == nil && c.cursor != "" && len(c.done) == 0 {
		return nil
	}
	req := &malachiv1.GetCursorRequest{
		Topic: c.topic, Start: c.start, Cursor: c.cursor, Delivered: encodeProgress(c.done),
	}
	var cursor string
	attempts := 0
	err := c.client.retry(ctx, "get cursor", attempt, func(ctx context.Context, s *server) error {
		attempts++
		req.AllowStale = attempts > freshAttempts
		r, err := s.fetch.GetCursor(ctx, req)
		cursor = r.GetCursor()
		c.client.brokers.addDiscovered(r.GetServers())
		return err
	})
	if err != nil {
		return err
	}
	if cursor == "" {
		return &Error{
			Op: "get cursor", Code: connect.CodeInternal, Message: "the broker returned an empty cursor", local: true,
		}
	}
	c.start, c.cursor = nil, cursor
	clear(c.done)
	return nil
}

// freshAttempts is how many brokers are asked for a start position before one
// may use its cache. That gets past an isolated minority.
const freshAttempts = 3

// discoverBrokers learns the other brokers' addresses, and the topic's uid, for failover. It fails
// only if no broker is available, or the cluster is too old: the next call reports every other
// problem.
func (c *Client) discoverBrokers(ctx context.Context, topic string) error {
	if _, known := c.brokers.pin.topics.Load(topic); known {
		return nil
	}
	_, err := c.fetchRoutes(ctx, topic)
	if e, ok := errors.AsType[*Error](err); ok && (e.local || e.Temporary()) {
		return err
	}
	return nil
}

// failoverHold is how long a consumer stays with its broker after a failover.
// Brokers keep recommending a range's primary even if it cannot serve reads.
const failoverHold = 10 * time.Second

type page struct {
	*malachiv1.FetchResponse
	err error
}

// The largest page that a broker allows.
const maxPageRecords, maxPageBytes = 100_000, 12 << 20

// choosePageSize returns the limits of a page. It never exceeds those of the application.
func (c *Consumer) choosePageSize(large bool) (records, bytes int32) {
	if large && c.hasDefaultSize {
		return maxPageRecords, maxPageBytes
	}
	return int32(c.cfg.MaxRecords), int32(c.cfg.MaxBytes)
}

// fetchPage fetches one page. With ExitAtEnd, it polls until there is progress or the end is
// confirmed. Every retry sends the same cursor, so a failed attempt neither skips nor repeats a
// record.
func (c *Consumer) fetchPage(ctx context.Context, cursor string, large bool) page {
	req := &malachiv1.FetchRequest{
		Topic:        c.topic,
		Cursor:       cursor,
		WaitMs:       int32(c.cfg.Wait.Milliseconds()),
		Encoding:     c.encoding,
		BatchVersion: batchVersion,
		Filter:       encodeFilter(c.filter),
		FailOnGap:    c.cfg.FailOnGap,
		WantAtTail:   c.cfg.ExitAtEnd,
		End:          c.end,
		Decode:       c.decodes(),
		HintSeed:     c.hintSeed,
	}
	req.MaxRecords, req.MaxBytes = c.choosePageSize(large)
	if c.cfg.ExitAtEnd {
		req.WaitMs = 0
	}
	pause := c.client.backoff()
	deadline := time.Now().Add(c.client.cfg.DeliveryTimeout)
	for {
		var resp *malachiv1.FetchResponse
		limit := c.client.cfg.RequestTimeout + time.Duration(req.WaitMs)*time.Millisecond
		first := c.preferred.Load()
		err := c.client.retryFrom(ctx, first, "fetch", limit, func(ctx context.Context, s *server) (err error) {
			c.preferred.Store(s)
			if resp, err = s.fetch.Fetch(ctx, req); err != nil {
				c.failedAt.Store(new(time.Now()))
				req.MaxRecords, req.MaxBytes = c.choosePageSize(false) // a large page may have timed out
			}
			return err
		})
		// Move to the broker that the response recommends, unless a fetch has failed recently: see
		// failoverHold.
		if at := c.failedAt.Load(); resp.GetServer() != "" && (at == nil || time.Since(*at) > failoverHold) {
			c.preferred.Store(c.client.brokers.findHealthy(resp.GetServer()))
		}
		hasProgress := len(resp.GetBatches()) > 0 || len(resp.GetGaps()) > 0 || resp.GetCursor() != cursor
		switch {
		case err != nil:
			return page{err: err}
		case resp.GetCursor() == "":
			return page{
				err: &Error{
					Op: "fetch", Code: connect.CodeInternal, Message: "the broker returned no cursor", local: true,
				},
			}
		case !c.cfg.ExitAtEnd || hasProgress || resp.GetAtTail():
			return page{FetchResponse: resp}
		}
		// The page is empty, but the broker could not confirm the end of the topic.
		if !pause.wait(ctx, nil, deadline) {
			if ctx.Err() != nil {
				return page{err: context.Cause(ctx)}
			}
			const text = "no broker could confirm the end of the topic"
			return page{err: &Error{Op: "fetch", Code: connect.CodeUnavailable, Message: text, local: true}}
		}
	}
}

// retry calls f until it succeeds, fails permanently, or DeliveryTimeout expires.
func (c *Client) retry(
	ctx context.Context, op string, limit time.Duration, f func(context.Context, *server) error,
) error {
	return c.retryFrom(ctx, nil, op, limit, f)
}

// retryFrom is like retry, but tries first before any other broker if it is not nil.
func (c *Client) retryFrom(
	ctx context.Context, first *server, op string, limit time.Duration, f func(context.Context, *server) error,
) error {
	deadline := time.Now().Add(c.cfg.DeliveryTimeout)
	pause := c.backoff()
	s := c.brokers.preferLocal(first)
	if s == nil {
		s = c.brokers.pick(0)
	}
	guard := watchdog{brokers: c.brokers}
	for {
		err := guard.callWithin(ctx, s, max(0, limit-c.cfg.RequestTimeout), limit, f)
		if err == nil {
			c.brokers.markReachable(s)
			return nil
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		e := AsError(op, err)
		e.OutcomeUnknown = false // reading changes nothing
		if !pause.allowsRetry(e) {
			return e
		}
		if e.blamesBroker() {
			c.brokers.recordFailure(s, e)
			s = c.brokers.pickAfter(ctx, s) // before the backoff, which may outlast the failed broker's penalty
		}
		if !pause.wait(ctx, e, deadline) {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			return e
		}
	}
}

func toGap(g *malachiv1.Gap) Gap {
	out := Gap{Lost: g.GetKind() == malachiv1.Gap_LOST, Offsets: -1, Range: g.GetRange()}
	out.Compacted = g.GetKind() == malachiv1.Gap_COMPACTED
	if g.Offsets != nil {
		out.Offsets = int64(g.GetOffsets())
	}
	return out
}

// checkCompacted refuses a page after missed tombstones, unless the application handles gaps. It
// would otherwise keep the values of deleted and erased keys.
func (c *Consumer) checkCompacted(gaps []*malachiv1.Gap) error {
	if c.cfg.OnGap != nil || !slices.ContainsFunc(gaps, func(g *malachiv1.Gap) bool { return toGap(g).Compacted }) {
		return nil
	}
	return &Error{
		Op: "fetch", Code: connect.CodeDataLoss, Reason: malachiv1.Reason_DATA_TRIMMED,
		Message: "compaction removed tombstones that this cursor had not reached: rebuild the consumer's state " +
			"from the start of the topic, or set OnGap to continue",
	}
}

func (c *Consumer) reportGap(g *malachiv1.Gap) {
	switch out := toGap(g); {
	case c.cfg.OnGap != nil:
		c.cfg.OnGap(out)
	case out.Lost:
		c.client.warn("skipping lost records", "topic", c.topic, "range", out.Range, "offsets", out.Offsets)
	case g.Offsets == nil: // only a search in Kafka partitions reports a trim without a count
		c.client.warn("a newer record of the key may have been trimmed", "topic", c.topic, "range", out.Range)
	default:
		c.client.warnings.expired.add(int(out.Offsets), "topic", c.topic, "range", out.Range)
	}
}

// advancePage moves to the next page, whose cursor includes all progress so far.
func (c *Consumer) advancePage(cursor string) {
	c.saveBatchProgress()
	c.cursor = cursor
	clear(c.done)
}

// saveBatchProgress adds the position in the current batch to done.
func (c *Consumer) saveBatchProgress() {
	if !c.open {
		return
	}
	c.done[c.slice] = max(c.done[c.slice], c.upTo)
	c.open = false
}

// deliverPage yields the items of a page, which ends at next, and reports whether the loop
// continues.
func (c *Consumer) deliverPage(ctx context.Context, p *pageReader, next string, yield func(Record, error) bool) bool {
	end, inPartition := partition.ParseCursor(next)
	for p.readItem() {
		if ctx.Err() != nil {
			yield(Record{}, context.Cause(ctx))
			return false
		}
		switch {
		case p.end == 0: // only the end of the page moves the cursor past the item
		case inPartition && p.err == nil && p.record.Offset >= end.Offset: // the batch crosses Until
			return true
		case inPartition && p.base != nil:
			c.cursor = partition.Cursor{Number: end.Number, Offset: min(*p.base+int64(p.end), end.Offset)}.String()
		default:
			if p.header.Slice != c.slice {
				c.saveBatchProgress()
			}
			c.slice = p.header.Slice
			c.upTo = p.end
			c.open = true
		}
		if !yield(p.record, p.err) {
			return false
		}
	}
	return true
}
