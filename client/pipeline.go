package client

import (
	"context"
	"strconv"
	"time"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// While a lane waits for a large batch, it sends the next large batches ahead, to the same broker.
// Each names its predecessor, and cannot be stored without it: see producers.Chain. Only first
// attempts overlap. The lane still takes the results in order, and resends only its oldest batch.
// Small batches wait, because they gain more by growing.

const (
	// maxInFlight limits the batches that a lane has in flight.
	maxInFlight = 8
	// minPenalty and maxPenalty bound the number of batches that are sent one at a time after a
	// batch that was sent ahead has failed.
	minPenalty, maxPenalty = 16, 16384
	// largeBatchBytes is the size from which a batch is not worth delaying for a slow commit.
	largeBatchBytes = 64 << 10
	// fullCredit is the number of successes after which earlier failures are forgotten.
	fullCredit = 256
)

// window decides how many batches may be in flight. It closes on a slow link, where they would time
// out together. Behind a load balancer that separates them, it stays closed longer each time.
type window struct{ credit, penalty int }

func (w *window) size() int { return min(max(1+w.credit, 1), maxInFlight) }

// observe takes the result of an attempt.
func (w *window) observe(wasAhead, storedQuickly bool) {
	switch {
	case storedQuickly:
		if w.credit = min(w.credit+1, fullCredit); w.credit == fullCredit {
			w.penalty = 0
		}
	case wasAhead && w.credit >= 0:
		w.penalty = min(max(4*w.penalty, minPenalty), maxPenalty)
		w.credit = -w.penalty
	default:
		w.credit = min(w.credit, 0)
	}
}

// flight is the first attempt of a batch that others may follow.
type flight struct {
	to        *server
	after     uint64 // the predecessor's sequence, or 0
	broker    uint64 // the ID of the only broker that may take it, or 0
	direct    bool   // see ProduceRequest
	cancel    context.CancelFunc
	abandoned bool          // see abandonFlights
	done      chan struct{} // closed when the rest is set, and the batch's bytes are no longer read

	result  *malachiv1.ProduceResult
	err     *Error
	elapsed time.Duration
}

// isLarge reports whether a batch is worth a flight. Keyless batches that are not full already
// overlap, because they take turns among the lanes.
func (l *lane) isLarge(p *pendingBatch) bool {
	return p.filled || (!l.keyless && p.builder.Bytes() >= largeBatchBytes)
}

// startChain sends the oldest batch. If others may follow, they must all reach one broker.
func (l *lane) startChain(ctx context.Context, to *server, p *pendingBatch) {
	f := &flight{to: to}
	if l.window.size() > 1 {
		f.broker = to.broker.Load()
	}
	l.startFlight(ctx, p, f)
}

// startFlight sends an encoded batch in the background.
func (l *lane) startFlight(ctx context.Context, p *pendingBatch, f *flight) {
	c, began := l.topic.client, time.Now()
	p.flight, f.done = f, make(chan struct{})
	// Small batches would queue at a broker that forwards them.
	f.direct = l.overlaps && !l.keyless && !l.redirected
	ctx, f.cancel = context.WithCancel(ctx)
	req := &malachiv1.ProduceRequest{
		Topic: l.topic.name, Batches: [][]byte{p.wire}, AfterSequence: &f.after, Broker: f.broker, Direct: f.direct,
	}
	c.lanes.Go(func() {
		defer close(f.done)
		defer f.cancel()
		f.result, f.err = c.callProduce(ctx, &watchdog{brokers: c.brokers}, f.to, req, l.deadlineOf(p))
		f.elapsed = time.Since(began)
	})
}

// awaitFlight waits for the flight of the oldest batch, and meanwhile sends later ones. It leaves
// a refused batch without a flight, and reports whether the refusal has named another primary.
func (l *lane) awaitFlight(ctx context.Context, p *pendingBatch) (redirected bool) {
	f := p.flight
	for waiting := true; waiting; {
		for l.sendAhead(ctx, p) {
		}
		select {
		case <-f.done:
			waiting = false
		case <-l.kick:
		}
	}
	refused := f.isRefused()
	if refused && f.direct && f.err.Metadata["server"] != "" {
		// The broker has named the range's primary, and has stored nothing. The batches that were
		// sent ahead cannot be stored without this one, so they all move there in order.
		l.preferred = l.topic.client.brokers.findHealthy(f.err.Metadata["server"])
		l.redirected, p.flight = true, nil
		l.recallFlights()
		return true
	}
	if refused && l.window.size() > 1 {
		// No earlier batch has failed, so this one was refused because it has reached another
		// broker than its predecessor, as behind a load balancer.
		l.abandonFlights()
	}
	storedQuickly := f.err == nil && f.result.GetError() == nil && f.elapsed < l.topic.client.quickResponse()
	// If different brokers respond at one address, batches that are sent ahead can be separated, so
	// the window must not grow.
	if id := f.result.GetBroker(); id != 0 {
		last := f.to.broker.Swap(id)
		storedQuickly = storedQuickly && (last == 0 || last == id)
	}
	l.window.observe(f.after > 0 || refused, storedQuickly)
	l.overlaps, l.redirected = f.result.GetOverlaps(), false
	if refused {
		p.flight = nil
	}
	return false
}

// isRefused reports whether a finished flight was out of turn, and so has stored nothing.
func (f *flight) isRefused() bool {
	return f.err != nil && f.err.Reason == malachiv1.Reason_CONFLICT && !f.err.OutcomeUnknown
}

// listAhead returns the batches that were sent ahead.
func (l *lane) listAhead() (ahead []*pendingBatch) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, p := range l.queue[:min(len(l.queue), maxInFlight)] {
		if p.flight != nil {
			ahead = append(ahead, p)
		}
	}
	return ahead
}

// recallFlights waits until the broker has also refused the successors of a refused batch, so that
// they can be sent ahead again.
func (l *lane) recallFlights() {
	for _, p := range l.listAhead() {
		<-p.flight.done
		if p.flight.isRefused() {
			p.flight = nil
		}
	}
}

// abandonFlights cancels the batches that were sent ahead, because their broker would wait in vain
// for a predecessor. Their outcome is unknown, and they are resent without a backoff.
func (l *lane) abandonFlights() {
	for _, p := range l.listAhead() {
		p.flight.abandoned = true
		p.flight.cancel()
	}
}

// quickResponse is the duration below which several such calls can share a link without timing out.
func (c *Client) quickResponse() time.Duration { return c.cfg.RequestTimeout / 10 }

// sendAhead starts the flight of the first batch that has none, and reports whether it could.
func (l *lane) sendAhead(ctx context.Context, oldest *pendingBatch) bool {
	previous, p := l.sealUnsent(oldest)
	if p == nil || ctx.Err() != nil || time.Until(l.deadlineOf(p)) < l.topic.client.quickResponse() {
		return false
	}
	// To move to a better broker, the lane first drains. Keyless batches have a known primary only
	// with a zone.
	to, better := previous.flight.to, l.chooseServer(p)
	if better != nil && better != to && (!l.keyless || l.topic.client.cfg.Zone != "") {
		return false
	}
	if l.encodeBatch(p) != nil { // it fails again in its turn
		return false
	}
	previous.followed = true
	l.startFlight(ctx, p, &flight{to: to, after: previous.sequence, broker: previous.flight.broker})
	return true
}

// sealUnsent seals and returns the next batch to send ahead, or nil, and its predecessor.
func (l *lane) sealUnsent(oldest *pendingBatch) (previous, next *pendingBatch) {
	l.mu.Lock()
	defer l.mu.Unlock()
	previous = oldest
	for _, p := range l.queue[:min(len(l.queue), l.window.size()-1)] {
		if p.flight != nil {
			previous = p
			continue
		}
		// If the broker commits one batch at a time, more batches only lengthen its queue.
		isDue := p.full || (l.overlaps && l.holds == 0 && time.Since(p.opened) >= l.topic.client.cfg.Linger)
		if !isDue || !l.isLarge(p) {
			break
		}
		if !p.full {
			l.sealBatch(p)
		}
		return previous, p
	}
	return nil, nil
}

// findProof returns the append time of p if an attempt has met a newer, durable batch of its lane.
// p has no final result yet, so that batch cannot be stored without all of p.
func (p *pendingBatch) findProof(r *malachiv1.ProduceResult, err *Error) (appended time.Time, ok bool) {
	metadata := r.GetError().GetDetail().GetMetadata()
	if err != nil {
		metadata = err.Metadata
	}
	if !p.followed || metadata == nil {
		return time.Time{}, false
	}
	nanos, invalid := strconv.ParseInt(metadata["superseded"], 10, 64)
	return time.Unix(0, nanos).UTC(), invalid == nil
}
