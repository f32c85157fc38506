package client

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"sync"
	"time"

	"connectrpc.com/connect/v2"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// ConsumeConfig says what a consumer reads and how. The zero value reads everything from the earliest record on, for ever.
type ConsumeConfig struct {
	// From is where it begins.
	From Start
	// MaxRecords bounds a page, in records of whole batches, of which one comes in any case; up to 100,000; 0 means 10,000.
	MaxRecords int
	// MaxBytes bounds a page in bytes of batches, of which one comes in any case; up to 8 MiB; 0 means 4 MiB. A consumer holds
	// two pages.
	MaxBytes int
	// Wait is how long the server holds an answer when there is nothing new; up to 60 s; 0 means 4 s. It costs no delay: what
	// comes is sent at once.
	Wait time.Duration
	// ExitAtEnd ends the iteration when everything has been read that was acknowledged before it began.
	ExitAtEnd bool
	// Until ends the iteration at a place as it is when the iteration begins, such as At a time. The zero value is no end.
	Until Start
	// IDs sets Record.ID, by which a reader can drop what comes twice. It costs some time for each record.
	IDs bool
	// FailOnGap ends the iteration with an error instead of going on over data that retention has removed or that was lost.
	FailOnGap bool
	// OnGap is told of each gap, before the first record after it is yielded and on the loop's own goroutine. If it is nil, lost data is a warning in the
	// default logger of log/slog.
	OnGap func(Gap)
}

// Gap is a stretch that the consumer did not get.
type Gap struct {
	// Lost: it was lost and is recorded as lost. Else it was trimmed, by retention or an administrator.
	Lost bool
	// Offsets is the number skipped, some of which may never have been records; -1 if it is not known.
	Offsets int64
	// Range names where, for people.
	Range string
}

// BatchError is a stored batch that does not verify or does not decode. The loop may go on after it: the batch is left out.
type BatchError struct {
	Topic string
	// Base is the offset of the batch's first record in its range, and Records how many it says to have; both 0 if its header is
	// damaged.
	Base    storage.Offset
	Records uint32
	// Err wraps ErrCorrupt, ErrInvalid, ErrTooLarge or ErrNewerFormat.
	Err error
}

func (e *BatchError) Error() string {
	return fmt.Sprintf("topic %s: batch of %d records at offset %d: %v", e.Topic, e.Records, e.Base, e.Err)
}

// Unwrap gives Err.
func (e *BatchError) Unwrap() error { return e.Err }

// Consumer reads a topic from a place on. It belongs to one goroutine at a time.
type Consumer struct {
	client *Client
	topic  string
	cfg    ConsumeConfig

	start  *malachiv1.StartPosition // until a server has made a cursor of it
	began  time.Time                // when Records was first called
	cursor string                   // where the current page begins
	end    string                   // where the iteration ends; empty: not known
	// done is what was delivered beyond cursor, by this consumer or before its token was taken, and the batch in hand up to now.
	done      progress
	slice     storage.Slice
	upTo      storage.Offset
	open      bool      // slice and upTo hold
	preferred *server   // of the goroutine that fetches: whom it asks first; may be nil
	failedAt  time.Time // of that goroutine: when a broker last failed it
}

// Consume prepares a consumer; it does no I/O. Errors wrap ErrInvalid or ErrTooLarge and tell every fault.
func (c *Client) Consume(topicName string, cfg ConsumeConfig) (*Consumer, error) {
	var errs []error
	within := func(name string, v, high int64) {
		if v < 0 || v > high {
			errs = append(errs, fmt.Errorf("consume %s: %s is %d, want 0 to %d: %w", topicName, name, v, high, storage.ErrInvalid))
		}
	}
	within("MaxRecords", int64(cfg.MaxRecords), 100_000)
	within("MaxBytes", int64(cfg.MaxBytes), storage.MaxRequestBytes)
	within("Wait in ms", cfg.Wait.Milliseconds(), 60_000)
	start, cursor, done, err := cfg.From.decode()
	if err != nil {
		errs = append(errs, fmt.Errorf("consume %s: %w", topicName, err))
	}
	if _, _, _, err := cfg.Until.decode(); err != nil {
		errs = append(errs, fmt.Errorf("consume %s: Until: %w", topicName, err))
	}
	if len(errs) > 0 {
		return nil, errors.Join(errs...)
	}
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
	return &Consumer{client: c, topic: topicName, cfg: cfg, start: start, cursor: cursor, done: done}, nil
}

// Cursor is the place after the last record that was yielded, exact also within a page: Cursor as ConsumeConfig.From goes on
// there, without a record lost or read twice. It is empty before the first page of a consumer that begins at the earliest record. Before a server has answered one
// that begins at the latest record it is the time of the first call of Records, by this machine's clock.
// Only the SDK and programs on it read it; a plain server cursor is CursorAtPage.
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

// CursorAtPage is the server's cursor of the page in hand: what was yielded of this page comes again from there.
func (c *Consumer) CursorAtPage() string { return c.cursor }

// Records yields record after record, waiting for new ones until ctx ends. Keys, values and header values share memory with their
// page and are read-only; they stay valid, and keep the page in memory.
//
// An error ends the iteration, except a *BatchError, after which the loop may go on. What can be retried is, until no server has
// answered for DeliveryTimeout. When ctx ends its error is yielded. After the end, Records may be called again and goes on at
// Cursor.
func (c *Consumer) Records(ctx context.Context) iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		c.saveBatchProgress()
		if c.began.IsZero() {
			c.began = time.Now()
		}
		ctx, cancel := context.WithCancelCause(ctx)
		defer c.client.onClose(func() { cancel(ErrClosed) })()
		var fetching sync.WaitGroup
		defer fetching.Wait()
		defer cancel(nil)
		err := c.findEnd(ctx)
		if err == nil {
			err = c.resolveStart(ctx, c.client.cfg.RequestTimeout)
		}
		if err != nil {
			yield(Record{}, err)
			return
		}
		next := c.prefetchPage(ctx, &fetching, c.cursor)
		for {
			p := <-next
			if p.err != nil {
				yield(Record{}, p.err)
				return
			}
			items := c.openPage(p.FetchResponse)
			if c.cfg.ExitAtEnd && len(p.GetBatches()) == 0 && p.GetAtTail() {
				c.advancePage(p.GetCursor())
				c.end = "" // the next iteration has an end of its own
				return
			}
			next = c.prefetchPage(ctx, &fetching, p.GetCursor()) // while this page is read
			if !c.deliverPage(ctx, items, yield) {
				return
			}
			c.advancePage(p.GetCursor())
		}
	}
}

// resolveStart turns the start position, or a place within a page, into a cursor. So every place after it has a token, and the server, which finds the gaps, knows what was
// delivered before.
func (c *Consumer) resolveStart(ctx context.Context, attempt time.Duration) error {
	if err := c.client.discoverBrokers(ctx, c.topic); err != nil {
		return err
	}
	if c.start == nil && c.cursor != "" && len(c.done) == 0 {
		return nil
	}
	req := &malachiv1.GetCursorRequest{Topic: c.topic, Start: c.start, Cursor: c.cursor, Delivered: encodeProgress(c.done)}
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
		return &Error{Op: "get cursor", Code: connect.CodeInternal, Message: "the server gave an empty cursor", local: true}
	}
	c.start, c.cursor = nil, cursor
	clear(c.done)
	return nil
}

// freshAttempts is how many brokers are asked for a start position before one
// may use its cache. That gets past an isolated minority.
const freshAttempts = 3

// discoverBrokers learns the other brokers' addresses, and the topic's uid, for
// failover. It fails only if no broker is available:
// the first page reports every other problem.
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

// prefetchPage gets the page at cursor in the background. The channel gets one page; its goroutine ends with ctx.
func (c *Consumer) prefetchPage(ctx context.Context, g *sync.WaitGroup, cursor string) <-chan page {
	out := make(chan page, 1)
	g.Go(func() { out <- c.fetchPage(ctx, cursor) })
	return out
}

// fetchPage gets one, at the end of the topic again and again.
func (c *Consumer) fetchPage(ctx context.Context, cursor string) page {
	req := &malachiv1.FetchRequest{
		Topic: c.topic, Cursor: cursor, MaxRecords: int32(c.cfg.MaxRecords), MaxBytes: int32(c.cfg.MaxBytes),
		WaitMs: int32(c.cfg.Wait.Milliseconds()), Encoding: malachiv1.Encoding_RAW, FailOnGap: c.cfg.FailOnGap, WantAtTail: c.cfg.ExitAtEnd,
		End: c.end,
	}
	if c.cfg.ExitAtEnd {
		req.WaitMs = 0
	}
	pause := c.client.backoff()
	deadline := time.Now().Add(c.client.cfg.DeliveryTimeout)
	for {
		var resp *malachiv1.FetchResponse
		limit := c.client.cfg.RequestTimeout + time.Duration(req.WaitMs)*time.Millisecond
		err := c.client.retryFrom(ctx, c.preferred, "fetch", limit, func(ctx context.Context, s *server) (err error) {
			c.preferred = s
			if resp, err = s.fetch.Fetch(ctx, req); err != nil {
				c.failedAt = time.Now()
			}
			return err
		})
		if resp.GetServer() != "" && time.Since(c.failedAt) > failoverHold {
			c.preferred = c.client.brokers.findHealthy(resp.GetServer())
		}
		switch {
		case err != nil:
			return page{err: err}
		case resp.GetCursor() == "":
			return page{err: &Error{Op: "fetch", Code: connect.CodeInternal, Message: "the server gave no cursor", local: true}}
		case !c.cfg.ExitAtEnd || len(resp.GetBatches()) > 0 || len(resp.GetGaps()) > 0 || resp.GetAtTail() || resp.GetCursor() != cursor:
			return page{FetchResponse: resp}
		}
		// Nothing there, but whether this is the end could not be found out just now.
		if !pause.wait(ctx, 0, deadline) {
			if ctx.Err() != nil {
				return page{err: context.Cause(ctx)}
			}
			const text = "no server can tell whether this is the end"
			return page{err: &Error{Op: "fetch", Code: connect.CodeUnavailable, Message: text, local: true}}
		}
	}
}

// retry calls f until it succeeds, fails for good, or no server has answered for DeliveryTimeout.
func (c *Client) retry(ctx context.Context, op string, limit time.Duration, f func(context.Context, *server) error) error {
	return c.retryFrom(ctx, nil, op, limit, f)
}

// retryFrom is retry that begins with a server, if it is not nil.
func (c *Client) retryFrom(ctx context.Context, first *server, op string, limit time.Duration, f func(context.Context, *server) error) error {
	deadline := time.Now().Add(c.cfg.DeliveryTimeout)
	pause := c.backoff()
	s := first
	if s == nil {
		s = c.brokers.pick(0)
	}
	for {
		call, cancel := context.WithTimeout(ctx, limit)
		err := f(call, s)
		cancel()
		if err == nil {
			c.brokers.markReachable(s)
			return nil
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		e := AsError(op, err)
		e.OutcomeUnknown = false // reading changes nothing
		if !e.Temporary() {
			return e
		}
		c.brokers.recordFailure(s, e)
		s = c.brokers.pickAfter(ctx, s) // before the backoff, which may outlast the failed broker's penalty
		if !pause.wait(ctx, e.RetryDelay, deadline) {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			return e
		}
	}
}

func (c *Consumer) reportGap(g *malachiv1.Gap) {
	out := Gap{Lost: g.GetKind() == malachiv1.Gap_LOST, Offsets: -1, Range: g.GetRange()}
	if g.Offsets != nil {
		out.Offsets = int64(g.GetOffsets())
	}
	switch {
	case c.cfg.OnGap != nil:
		c.cfg.OnGap(out)
	case out.Lost:
		slog.Warn("malachi: records of a topic were lost, and are left out", "topic", c.topic, "range", out.Range, "offsets", out.Offsets)
	}
}

// advancePage: the server's cursor now stands for all that was delivered of the page.
func (c *Consumer) advancePage(cursor string) {
	c.saveBatchProgress()
	c.cursor = cursor
	clear(c.done)
}

// saveBatchProgress notes the batch in hand.
func (c *Consumer) saveBatchProgress() {
	if !c.open {
		return
	}
	c.done[c.slice] = max(c.done[c.slice], c.upTo)
	c.open = false
}

// deliverPage yields the items of a page and reports whether the loop continues.
func (c *Consumer) deliverPage(ctx context.Context, p *pageReader, yield func(Record, error) bool) bool {
	for p.readItem() {
		if ctx.Err() != nil {
			yield(Record{}, context.Cause(ctx))
			return false
		}
		if p.end > 0 { // otherwise only the end of the page moves the cursor past the item
			if p.header.Slice != c.slice {
				c.saveBatchProgress()
			}
			c.slice, c.upTo, c.open = p.header.Slice, p.end, true
		}
		if !yield(p.record, p.err) {
			return false
		}
	}
	return true
}
