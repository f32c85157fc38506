package client

import (
	"context"
	"errors"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// A request costs more than a small batch. While many lanes wait for one broker, their batches
// therefore share a ProduceMany call, called a bundle. Each lane adds one batch, gets its own
// result, and retries by itself with Produce.

const (
	// bundleAbove is the number of batches in flight to a broker above which they are bundled.
	bundleAbove = 8
	// bundleLinger is how long a bundle waits for more batches, unless it is part of a burst.
	bundleLinger = time.Millisecond
	// bundlePause is how long a broker gets no bundles after one has failed.
	bundlePause = 10 * time.Second

	// A full bundle stays below nginx's default limit of 1 MiB. Its size counts before compression,
	// as a broker charges it to the caller's rate limit.
	maxBundleBatches = 64
	maxBundleBytes   = 512 << 10
)

// bundler collects the bundles for one broker.
type bundler struct {
	inFlight atomic.Int32 // batches, bundled or not
	// wasBusy means that many batches were in flight when the last bundle was sent. A producer that
	// writes to many ranges in bursts then bundles the first batches of each burst too.
	wasBusy atomic.Bool

	mu            sync.Mutex
	open          *bundle
	lastSucceeded bool // the last bundle succeeded
	pausedUntil   time.Time
}

// bundle is one ProduceMany call.
type bundle struct {
	request malachiv1.ProduceManyRequest
	lanes   []chan<- bundledResult // by batch; nil once it has its result
	bytes   int                    // of the batches
	burst   *burst                 // of its first batch, or nil
}

// bundledResult has either the broker's result for a batch, or the error of the whole call.
type bundledResult struct {
	result *malachiv1.ProduceResult
	err    *Error
}

// joinBundle adds a batch to the next bundle for s, or returns nil if s may not take bundles. The
// channel gets one value, at the latest when the call times out or the client closes.
func (c *Client) joinBundle(s *server, topicName string, p *pendingBatch) <-chan bundledResult {
	s.bundler.mu.Lock()
	defer s.bundler.mu.Unlock()
	if !s.bundler.lastSucceeded {
		// An empty bundle goes first. Proxies can refuse the call in ways that look like an outage
		// with an unknown outcome.
		if now := time.Now(); now.After(s.bundler.pausedUntil) {
			s.bundler.pausedUntil = now.Add(bundlePause)
			c.start(func(ctx context.Context) { c.sendBundle(ctx, s, &bundle{}) })
		}
		return nil
	}
	b := s.bundler.open
	if b == nil || len(b.lanes) == maxBundleBatches || b.bytes+p.builder.Bytes() > maxBundleBytes {
		b = &bundle{burst: p.burst}
		s.bundler.open = b
		c.start(func(ctx context.Context) { c.sendBundle(ctx, s, b) })
	}
	done := make(chan bundledResult, 1)
	b.request.Topics = append(b.request.Topics, topicName)
	b.request.Batches = append(b.request.Batches, p.wire)
	b.lanes = append(b.lanes, done)
	b.bytes += p.builder.Bytes()
	return done
}

// sendBundle closes b after its linger, and gives each of its lanes a result.
func (c *Client) sendBundle(ctx context.Context, s *server, b *bundle) {
	b.burst.linger(ctx)
	// Compressing a burst can take longer than the linger. The lanes that only wait for a core run
	// first, and join this bundle instead of starting the next.
	runtime.Gosched()
	s.bundler.mu.Lock()
	if s.bundler.open == b {
		s.bundler.open = nil
	}
	s.bundler.mu.Unlock()
	s.bundler.wasBusy.Store(s.bundler.inFlight.Load() > bundleAbove)

	guard := watchdog{brokers: c.brokers}
	err := AsError("produce", guard.callWithin(ctx, s, 0, c.cfg.RequestTimeout, b.exchange))
	if err == nil || err.blamesBroker() {
		s.bundler.mu.Lock()
		s.bundler.lastSucceeded, s.bundler.pausedUntil = err == nil, time.Now().Add(bundlePause)
		s.bundler.mu.Unlock()
	}
	for _, done := range b.lanes {
		if done != nil {
			done <- bundledResult{err: err}
		}
	}
}

// exchange makes the call and delivers results as they arrive. It returns nil only if every batch
// has one.
func (b *bundle) exchange(ctx context.Context, s *server) error {
	stream, err := s.bundles.ProduceMany(ctx, &b.request)
	if err != nil {
		return err
	}
	defer func() { _ = stream.Close() }() // Receive reports errors
	for delivered := 0; ; {
		res, err := stream.Receive()
		switch {
		case errors.Is(err, io.EOF) && delivered == len(b.lanes):
			return nil
		case errors.Is(err, io.EOF):
			return invalidResponse("%d results for %d batches", delivered, len(b.lanes))
		case err != nil && delivered > 0: // whatever the error says, the request was accepted
			return withUnknownOutcome(AsError("produce", err))
		case err != nil:
			return err
		}
		for _, r := range res.GetResults() {
			i := int(r.GetIndex())
			if i < 0 || i >= len(b.lanes) || b.lanes[i] == nil {
				return invalidResponse("unexpected result for batch %d", i)
			}
			r.Index = 0 // as in a request of its own
			b.lanes[i] <- bundledResult{result: r}
			b.lanes[i] = nil
			delivered++
		}
	}
}

// submitBatch sends p in a bundle if that is worthwhile, and otherwise alone. The failure of a
// bundle is never final, because another of its batches may have caused it.
func (l *lane) submitBatch(
	ctx context.Context, s *server, p *pendingBatch, deadline time.Time,
) (*malachiv1.ProduceResult, *Error) {
	if f := p.flight; f != nil { // the attempt has been made
		p.flight = nil
		return f.result, f.err
	}
	c := l.topic.client
	busy := s.bundler.inFlight.Add(1) > bundleAbove || s.bundler.wasBusy.Load() || p.burst != nil
	defer s.bundler.inFlight.Add(-1)
	firstAttempt := p.entries[0].failed == nil
	if busy && firstAttempt && p.builder.Bytes() < largeBatchBytes && time.Until(deadline) > c.cfg.RequestTimeout {
		if done := c.joinBundle(s, l.topic.name, p); done != nil {
			p.leaveBurst()
			r := <-done
			if r.err == nil || r.err.Temporary() {
				return r.result, r.err
			}
			l.recordFailure(p, r.err)
		}
	}
	p.leaveBurst()
	l.outgoing.Batches[0] = p.wire
	return c.callProduce(ctx, &l.watchdog, s, &l.outgoing, deadline)
}
