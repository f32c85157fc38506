package kafka

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/kafka/internal/pipeline"
	"github.com/malachilog/malachi/storage"
)

// maxOverlappedBytes is the largest request that the next one may overlap. It bounds the memory of
// a connection. A larger request gains little from sharing an fsync.
const maxOverlappedBytes = 1 << 20

var errEarlierRequest = fmt.Errorf("an earlier request of the connection failed or took too long: %w",
	storage.ErrUnavailable)

// overlap lets the goroutines of a connection share its pipeline. Its waits need no context: they
// end with the earlier requests, which have deadlines.
type overlap struct {
	mu      sync.Mutex
	changed sync.Cond
	state   pipeline.Pipeline
	// awaitsRequest means that the connection is waiting for the start of a request.
	awaitsRequest bool
}

func (o *overlap) update(change func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	change()
	o.changed.Broadcast()
}

// await waits for a condition of the pipeline, and returns the pipeline's error.
func (o *overlap) await(ready func() bool) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	for !ready() {
		o.changed.Wait()
	}
	return o.state.Err()
}

// awaitAtMost waits until at most n requests are unfinished.
func (o *overlap) awaitAtMost(n int) error {
	return o.await(func() bool { return o.state.Len() <= n })
}

// awaitTurn waits until r may respond. r is nil for a request that overlaps no other.
func (o *overlap) awaitTurn(r *pipeline.Request) error {
	return o.await(func() bool { return r == nil || o.state.IsOldest(r) })
}

func (o *overlap) status() (unfinished int, failed bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.state.Len(), o.state.Err() != nil
}

// setAwaitsRequest marks the start or the end of the wait for a request.
func (c *conn) setAwaitsRequest(awaits bool) {
	c.overlap.mu.Lock()
	defer c.overlap.mu.Unlock()
	c.overlap.awaitsRequest = awaits
	c.reportIdle()
}

// reportIdle is called with the overlap's mutex held, so that the last report is the true one.
func (c *conn) reportIdle() {
	if setIdle := c.server.deps.SetIdle; setIdle != nil {
		setIdle(c.socket, c.overlap.awaitsRequest && c.overlap.state.Len() == 0)
	}
}

// serveOverlapped starts a Produce request, and returns when the next request may be read.
func (c *conn) serveOverlapped(ctx context.Context, f frame) error {
	o := &c.overlap
	var r *pipeline.Request
	o.update(func() { r = o.state.Begin() })
	go func() { // serveConn waits for it
		err := c.catchPanic(ctx, func() error { return c.serveFrame(ctx, f, r) })
		_ = o.awaitTurn(r) // the pipeline keeps its first error
		o.update(func() {
			o.state.Finish(err)
			if err != nil {
				_ = c.socket.SetReadDeadline(time.Now()) // ends the wait for the next request
			}
			c.reportIdle()
		})
	}()
	return o.await(o.state.MayBegin)
}

// allowOverlap lets the next request begin once all batches are appended, unless that would take
// too much memory, or open calls that the user's other connections need.
func (p *produceCall) allowOverlap(batches int) {
	isSmall := !p.isSplit && max(p.size, p.decoded) <= maxOverlappedBytes
	if isSmall && !p.Ticket.HasCallLimit() {
		p.conn.overlap.update(func() { p.turn.Expect(batches) })
	}
}

// batchOrder implements produce.Sequencer for one batch.
type batchOrder struct {
	*overlap
	request   *pipeline.Request
	partition pipeline.Partition
	appended  bool
	waited    time.Duration // for earlier requests
}

// IsReady implements produce.Sequencer.
func (b *batchOrder) IsReady(segment storage.SegmentID) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.state.Err() == nil && b.state.MaySend(b.request, b.partition, segment)
}

// Await implements produce.Sequencer.
func (b *batchOrder) Await(ctx context.Context, segment storage.SegmentID) error {
	began := time.Now()
	err := b.await(func() bool { return b.state.MaySend(b.request, b.partition, segment) })
	b.waited += time.Since(began)
	if err != nil || ctx.Err() != nil {
		return errEarlierRequest
	}
	return nil
}

// Appended implements produce.Sequencer.
func (b *batchOrder) Appended(segment storage.SegmentID) {
	if !b.appended {
		b.appended = true
		b.settle(func() { b.request.Appended(b.partition, segment) })
	}
}

func (b *batchOrder) reportStored() {
	if !b.appended {
		b.settle(b.request.Stored)
	}
}

// settle is update for the progress of one batch, which matters to others only after the last.
func (b *batchOrder) settle(change func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	change()
	if b.state.MayBegin() {
		b.changed.Broadcast()
	}
}
