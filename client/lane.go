package client

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/types/known/timestamppb"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// pendingBatch is a batch that is open, queued or in flight. It is pooled.
type pendingBatch struct {
	builder  batch.Builder
	entries  []entry
	cost     int64 // share of MaxBufferedBytes
	sequence uint64
	keyless  storage.Position
	opened   time.Time
	newest   time.Time     // when its last record was added
	full     bool          // takes no more records
	done     chan struct{} // created by flush; closed once all results are delivered
	wire     []byte        // the built batch, in builder or packed
	packed   []byte
	burst    *burst // set while the batch is open, and cleared by the lane's goroutine

	// See pipeline.go.
	filled   bool    // it was sealed because of its size
	flight   *flight // an attempt whose result is not processed yet; owned by the lane's goroutine
	followed bool    // the next batch was sent ahead; likewise
}

// laneIdleTimeout is how long an idle lane keeps its goroutine, to avoid growing a new stack for
// each batch.
const laneIdleTimeout = 250 * time.Millisecond

// lane is an idempotent producer with a random ID and increasing sequence numbers. Its goroutine
// completes one batch at a time, starts on demand and exits after laneIdleTimeout.
type lane struct {
	topic   *topic
	index   uint32
	keyless bool
	pinned  bool // its batches go to the partition index
	id      storage.ProducerID

	mu         sync.Mutex
	next       uint64          // sequence of the next batch
	blocked    bool            // waiting for its parent: see lanesplit.go
	queue      []*pendingBatch // oldest first; only the last may be open
	inFlight   *pendingBatch   // the oldest batch, once it has left the queue
	running    bool            // there is a goroutine
	idle       bool            // the goroutine is waiting for a kick
	holds      int             // callers that are still adding: the open batch waits for them
	kick       chan struct{}   // wakes a lingering goroutine
	scratch    scratch
	outgoing   malachiv1.ProduceRequest // owned by the goroutine
	preferred  *server                  // the range's primary, if known; owned by the goroutine
	watchdog   watchdog                 // of inFlight
	window     window                   // owned by the goroutine
	overlaps   bool                     // as the last flight reported; owned by the goroutine
	redirected bool                     // the last flight was refused as not direct; likewise

	slice             storage.Slice            // the lane's keys; unused if keyless
	children          atomic.Pointer[[2]*lane] // set by a split, with mu held
	spansRanges       bool                     // a batch spanned ranges; owned by the goroutine
	hadUnknownOutcome bool                     // a request may still arrive; owned by the goroutine
}

func newLane(t *topic, index uint32, keyless bool) *lane {
	l := &lane{topic: t, index: index, keyless: keyless, next: 1, kick: make(chan struct{}, 1)}
	rand.Read(l.id[:]) // never fails
	l.outgoing.Topic = t.name
	l.outgoing.Batches = make([][]byte, 1)
	return l
}

// addRecord copies r into the open batch, and starts the lane unless it is held.
func (l *lane) addRecord(r *Record, e entry) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	c := l.topic.client
	if c.closed.Load() {
		return ErrClosed
	}
	if l.children.Load() != nil {
		return errLaneSplit
	}
	now := time.Now()
	b := l.scratch.convertRecord(r, now)
	p := l.openBatch(now)
	// The deadline of a batch counts from its newest record. An old batch takes no more records, or
	// its first record would wait far longer than DeliveryTimeout.
	aged := now.Sub(p.opened) > max(c.cfg.DeliveryTimeout/16, c.cfg.Linger)
	if p.builder.Records() > 0 && (aged || p.builder.Bytes()+b.Bytes() > c.cfg.MaxBatchBytes) {
		p.filled = !aged
		l.sealBatch(p)
		p = l.openBatch(now)
	}
	wasLarge := l.isLarge(p)
	err := p.builder.Add(&b, p.keyless)
	if errors.Is(err, batch.ErrFull) {
		l.sealBatch(p)
		p = l.openBatch(now)
		err = p.builder.Add(&b, p.keyless)
	}
	if err != nil {
		return fmt.Errorf("produce: %w", err)
	}
	p.entries, p.newest = append(p.entries, e), now
	p.cost += c.bufferCost(b.Bytes())
	if len(p.entries) == c.cfg.MaxBatchRecords || p.builder.Bytes() >= c.cfg.MaxBatchBytes {
		p.filled = true
		l.sealBatch(p)
	} else if !wasLarge && l.isLarge(p) {
		l.kickLocked() // it may be sent ahead
	}
	if l.holds == 0 || l.queue[0].full {
		l.startLocked()
	}
	return nil
}

// openBatch returns the batch that accepts records, creating it if necessary.
func (l *lane) openBatch(now time.Time) *pendingBatch {
	if n := len(l.queue); n > 0 && !l.queue[n-1].full {
		return l.queue[n-1]
	}
	p := l.topic.client.bufs.Get().(*pendingBatch)
	p.sequence = l.topic.nextSequence(l)
	p.opened = now
	p.full, p.filled, p.followed = false, false, false
	p.keyless = batch.KeylessPosition(l.id, p.sequence)
	l.next = p.sequence + 1
	l.queue = append(l.queue, p)
	return p
}

// sealBatch closes p to new records. Keyless records move to the next lane, so that several batches
// are in flight.
func (l *lane) sealBatch(p *pendingBatch) {
	p.full = true
	if l.keyless {
		l.topic.turn.CompareAndSwap(l.index, (l.index+1)%uint32(len(l.topic.keyless)))
	}
	l.kickLocked()
}

func (l *lane) kickLocked() {
	select {
	case l.kick <- struct{}{}:
	default:
	}
}

// hold delays the open batch until release or until it is full, while a caller adds more records.
func (l *lane) hold() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.holds++
}

func (l *lane) release() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.holds--; l.holds == 0 {
		l.startLocked()
		l.kickLocked()
	}
}

func (l *lane) startLocked() {
	switch {
	case len(l.queue) == 0, l.blocked:
	case !l.running:
		l.running = true
		l.topic.client.start(l.run)
	case l.idle:
		l.idle = false
		l.kickLocked()
	}
}

// flush sends the open batch without lingering. The returned channel is closed when all current
// records have a result, and is nil if there are none.
func (l *lane) flush() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	last := l.inFlight
	if n := len(l.queue); n > 0 {
		last = l.queue[n-1]
		if !last.full {
			l.sealBatch(last)
		}
	}
	if last == nil {
		return nil
	}
	l.startLocked()
	if last.done == nil {
		last.done = make(chan struct{})
	}
	return last.done
}

// run sends batches until the lane is idle or the client closes.
func (l *lane) run(ctx context.Context) {
	t := time.NewTimer(time.Hour)
	defer t.Stop()
	for {
		p := l.awaitBatch(ctx, t)
		if p == nil {
			return
		}
		result := l.sendWithRetries(ctx, p)
		p.leaveBurst() // in case it was never submitted
		l.completeBatch(p, result)
	}
}

// awaitBatch waits until a batch is ready and marks it in flight. It returns nil when the goroutine
// should exit.
func (l *lane) awaitBatch(ctx context.Context, t *time.Timer) *pendingBatch {
	for expired := false; ; {
		l.mu.Lock()
		l.idle = false
		var wait time.Duration
		if len(l.queue) == 0 {
			if expired || ctx.Err() != nil {
				l.running = false
				l.mu.Unlock()
				return nil
			}
			l.idle = true
			wait = laneIdleTimeout
		} else {
			p := l.queue[0]
			if !p.full && l.holds > 0 {
				wait = time.Hour // release kicks
			} else if linger := l.topic.client.cfg.Linger; !p.full && linger > 0 && ctx.Err() == nil {
				wait = linger - time.Since(p.opened)
			}
			if wait <= 0 {
				l.markInFlight(p)
				l.mu.Unlock()
				return p
			}
		}
		l.mu.Unlock()
		t.Reset(wait)
		expired = false
		select {
		case <-t.C:
			expired = true
		case <-l.kick:
		case <-ctx.Done():
		}
	}
}

// markInFlight dequeues p, which must be the oldest batch.
func (l *lane) markInFlight(p *pendingBatch) {
	if !p.full {
		l.sealBatch(p)
	}
	l.queue[0] = nil
	l.queue = l.queue[1:]
	l.inFlight = p
}

// errPerRecord means that each record's error is in entry.failed. Applications never see it.
var errPerRecord = errors.New("records failed individually")

// completeBatch delivers r to the remaining records of p and recycles p.
func (l *lane) completeBatch(p *pendingBatch, r Result) {
	l.topic.completeEntries(p.entries, p.cost, r)
	l.mu.Lock()
	l.inFlight = nil
	done := p.done
	l.maybeSplit()
	children := l.children.Load()
	isDrained := len(l.queue) == 0
	l.mu.Unlock()
	if children != nil && isDrained {
		// The last batch of this lane has its result, so the children can send without overtaking
		// an older record of their keys (INV-C5).
		children[0].unblock()
		children[1].unblock()
	}
	if done != nil {
		close(done)
	}
	clear(p.entries)
	p.entries = p.entries[:0]
	p.cost = 0
	p.done = nil
	p.builder.Reset()
	l.topic.client.bufs.Put(p)
}

// completeEntries releases buffer space before it delivers results, so that a callback can produce
// again.
func (t *topic) completeEntries(entries []entry, cost int64, r Result) {
	t.client.bytes.Release(cost)
	t.client.records.Release(int64(len(entries)))
	var cause error
	unobserved := 0
	for i := range entries {
		own := r
		if r.Err == errPerRecord {
			own = Result{Err: entries[i].failed}
		}
		if !entries[i].deliverResult(own) && own.Err != nil {
			unobserved, cause = unobserved+1, own.Err
		}
	}
	if unobserved > 0 { // before the batch counts as flushed
		t.client.reportUnobserved(t.name, unobserved, cause)
	}
}

// deadlineOf returns when a sealed batch times out. That includes its time in the queue.
func (l *lane) deadlineOf(p *pendingBatch) time.Time {
	return p.newest.Add(l.topic.client.cfg.DeliveryTimeout)
}

// beginDelivery returns the broker of p's first attempt, and waits for that attempt if it is a
// flight. An error means that no broker has taken p.
func (l *lane) beginDelivery(ctx context.Context, p *pendingBatch) (*server, error) {
	if p.flight != nil {
		l.awaitFlight(ctx, p)
	}
	if f := p.flight; f != nil {
		// The batch has been sent and may be stored. It must not fail as unsent below, even if the
		// client has closed or its deadline has passed.
		if f.abandoned && f.err != nil {
			l.recordFailure(p, withUnknownOutcome(f.err))
			p.flight = nil
		}
		return f.to, nil
	}
	if ctx.Err() != nil {
		return nil, ErrClosed
	}
	if err := l.encodeBatch(p); err != nil {
		return nil, fmt.Errorf("produce: %w", err)
	}
	if !time.Now().Before(l.deadlineOf(p)) {
		return nil, &Error{
			Op: "produce", Code: connect.CodeDeadlineExceeded, Reason: malachiv1.Reason_DEADLINE, local: true,
			Message: "not sent: delivery timeout expired while the batch was queued",
		}
	}
	to := l.chooseServer(p)
	if to == nil {
		to = l.topic.client.brokers.pick(l.index)
	}
	if l.isLarge(p) {
		l.startChain(ctx, to, p)
		// This recurses at most once, because the flight after a redirect is not direct.
		if redirected := l.awaitFlight(ctx, p); redirected {
			return l.beginDelivery(ctx, p)
		}
	}
	return to, nil
}

// sendWithRetries sends p until it is stored, fails permanently or times out. Every attempt has the
// same producer ID and sequence, so a retry cannot store the records twice (INV-P1). The lane
// resends no later batch meanwhile, which keeps the order of each key.
func (l *lane) sendWithRetries(ctx context.Context, p *pendingBatch) Result {
	to, err := l.beginDelivery(ctx, p)
	if err != nil {
		return Result{Err: err}
	}
	c, deadline := l.topic.client, l.deadlineOf(p)
	l.watchdog = watchdog{brokers: c.brokers}
	pause := c.backoff()
	for {
		if to == nil {
			to = c.brokers.pick(l.index)
		}
		r, e := l.sendOnce(ctx, to, p, deadline)
		if e == nil {
			return r
		}
		if ctx.Err() == nil && time.Now().Before(deadline) && l.dropInvalid(p, e) {
			continue
		}
		if !pause.allowsRetry(e) {
			return Result{Err: errPerRecord}
		}
		if e.blamesBroker() {
			c.brokers.recordFailure(to, e)
			to, l.preferred = nil, nil // another broker knows the new primary
		}
		if !pause.wait(ctx, e, deadline) {
			if ctx.Err() != nil {
				return Result{Err: errors.Join(ErrClosed, p.combineOutcomes(e))}
			}
			return Result{Err: errPerRecord}
		}
	}
}

// encodeBatch sets p.wire.
func (l *lane) encodeBatch(p *pendingBatch) (err error) {
	o := batch.Options{Codec: l.topic.client.codec, Producer: l.id, Sequence: p.sequence, Pinned: l.pinned}
	if l.pinned {
		o.Slice = partition.WidestSlice(int32(l.index))
	}
	p.wire, err = p.builder.View(&p.packed, o)
	return err
}

// sendOnce makes one attempt, bounded by deadline. On failure it records the error in the batch's
// remaining entries.
func (l *lane) sendOnce(ctx context.Context, s *server, p *pendingBatch, deadline time.Time) (Result, *Error) {
	r, err := l.submitBatch(ctx, s, p, deadline)
	if err == nil {
		l.topic.client.brokers.markReachable(s)
		l.topic.client.reportWarning(r.GetWarning())
		err = checkResult(r, len(p.entries))
	}
	// This comes before any error is handled, because the proof arrives as an error.
	if appended, ok := p.findProof(r, err); ok {
		return Result{Duplicate: true, AppendTime: appended}, nil
	}
	if err == nil && r.GetError() != nil {
		if len(r.GetParts()) > 0 {
			// The broker has split the batch, and some parts may be stored. Their records are
			// completed, and only the others stay in p.
			return l.applyPartResults(p, r.GetParts())
		}
		err = batchError(r.GetError())
	}
	if err != nil {
		l.recordFailure(p, err)
		return Result{}, err
	}
	l.spansRanges = l.spansRanges || r.GetRanges() > 1
	if r.GetServer() != "" {
		l.preferred = l.topic.client.brokers.findHealthy(r.GetServer())
	}
	return storedResult(r.GetAppendTime(), r.GetDuplicate()), nil
}

// recordFailure notes a failed attempt to send p.
func (l *lane) recordFailure(p *pendingBatch, err *Error) {
	l.hadUnknownOutcome = l.hadUnknownOutcome || err.OutcomeUnknown
	p.recordFailure(err)
}

func storedResult(at *timestamppb.Timestamp, duplicate bool) Result {
	out := Result{Duplicate: duplicate}
	if at != nil {
		out.AppendTime = at.AsTime()
	}
	return out
}

// callProduce sends a request and returns its single result.
func (c *Client) callProduce(
	ctx context.Context, guard *watchdog, s *server, req *malachiv1.ProduceRequest, deadline time.Time,
) (*malachiv1.ProduceResult, *Error) {
	var resp *malachiv1.ProduceResponse
	timeout := min(c.cfg.RequestTimeout, time.Until(deadline))
	err := guard.callWithin(ctx, s, 0, timeout, func(ctx context.Context, s *server) (err error) {
		resp, err = s.produce.Produce(ctx, req)
		return err
	})
	if err != nil {
		return nil, AsError("produce", err)
	}
	if len(resp.GetResults()) != 1 {
		return nil, invalidResponse("%d results for one batch", len(resp.GetResults()))
	}
	return resp.GetResults()[0], nil
}

// checkResult returns an error if a successful result does not match its batch.
func checkResult(r *malachiv1.ProduceResult, records int) *Error {
	if r.GetError() == nil && (int(r.GetRecordCount()) != records || r.GetIndex() != 0) {
		return invalidResponse("result covers %d records of batch %d, but %d were sent",
			r.GetRecordCount(), r.GetIndex(), records)
	}
	return nil
}

// invalidResponse returns a non-retryable error with an unknown outcome.
func invalidResponse(format string, args ...any) *Error {
	return &Error{
		Op:             "produce",
		Code:           connect.CodeInternal,
		Message:        "invalid response: " + fmt.Sprintf(format, args...),
		OutcomeUnknown: true,
		local:          true,
	}
}
