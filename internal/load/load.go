// Package load is the load generator for `malachi bench` and e2e/bench. It paces producers and
// measures acknowledgement latency. The caller supplies the payloads and the transport.
//
// Run starts one goroutine per producer and returns after the last response.
package load

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

// Producer is one stream of records. Its methods are called by one goroutine.
type Producer interface {
	// Send sends the next n records, and calls done once: when all of them are acknowledged, or
	// with an error. It may block, and it may call done before it returns. The records were due at
	// the given time.
	Send(ctx context.Context, n int, due time.Time, done func(error))
	// Flush sends buffered records. It is called before the generator waits.
	Flush()
}

// Load describes a workload.
type Load struct {
	// Duration limits how long records are sent.
	Duration time.Duration
	// Records limits the total record count, rounded up to whole batches; 0 means no limit.
	Records int64
	// Batch is the number of records per Send; 0 means 1.
	Batch int
	// InFlight limits the unacknowledged batches per producer; 0 leaves that to the producer.
	InFlight int
	// Rate is the total records per second in an open loop, where latency is measured from the
	// scheduled send time. 0 selects a closed loop.
	Rate float64
	// Sleep waits for the next send in an open loop. The default is accurate to about a
	// millisecond.
	Sleep func(time.Duration)
}

// Run sends the workload, waits for all responses and returns the batch latencies. It stops at the
// first error.
func (l Load) Run(ctx context.Context, producers ...Producer) (*Latency, error) {
	l.Batch = max(l.Batch, 1)
	g, ctx := errgroup.WithContext(ctx)
	var took []*Recorder
	for i, p := range l.paces(time.Now(), len(producers)) {
		r := NewRecorder()
		took = append(took, r)
		g.Go(func() error { return l.drive(ctx, producers[i], p, r) })
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	return Summary(took...), nil
}

// drive runs one producer.
func (l Load) drive(ctx context.Context, producer Producer, p *pace, took *Recorder) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var window chan struct{} // nil: without bound
	if l.InFlight > 0 {
		window = make(chan struct{}, l.InFlight)
	}
	var answers sync.WaitGroup
	for acquireSlot(ctx, window, producer) {
		due, ok := p.wait(ctx, l.Batch)
		if !ok {
			break
		}
		answers.Add(1)
		producer.Send(ctx, l.Batch, due, func(err error) {
			defer answers.Done()
			if err != nil {
				fail(err)
				return
			}
			took.Record(time.Since(due))
			if window != nil {
				<-window
			}
		})
		if l.Rate > 0 {
			producer.Flush()
		}
	}
	producer.Flush()
	answers.Wait()
	return context.Cause(ctx)
}

// acquireSlot acquires a slot in the window. It returns false if ctx is done first.
func acquireSlot(ctx context.Context, window chan struct{}, producer Producer) bool {
	if window == nil {
		return true
	}
	select {
	case window <- struct{}{}:
		return true
	default:
	}
	producer.Flush()
	select {
	case window <- struct{}{}:
		return true
	case <-ctx.Done():
		return false
	}
}

// pace is a producer's send schedule.
type pace struct {
	ends     time.Time
	left     *atomic.Int64 // records, over all producers; nil: without bound
	interval time.Duration // 0: closed loop
	due      time.Time
	sleep    func(time.Duration)
	timer    *time.Timer
}

// paces divides the rate among n producers and staggers their start times.
func (l Load) paces(began time.Time, n int) []*pace {
	out := make([]*pace, n)
	var left *atomic.Int64
	if l.Records > 0 {
		left = new(atomic.Int64)
		left.Store(l.Records)
	}
	for i := range out {
		out[i] = &pace{ends: began.Add(l.Duration), left: left, due: began, sleep: l.Sleep}
		if l.Rate > 0 {
			out[i].interval = max(time.Duration(float64(time.Second)*float64(n)/l.Rate), 1)
			out[i].due = began.Add(out[i].interval * time.Duration(i) / time.Duration(n))
		}
	}
	return out
}

// wait returns the intended start of the next n records, waiting for it in an open loop; false at
// the end of the run.
func (p *pace) wait(ctx context.Context, n int) (time.Time, bool) {
	if p.left != nil && p.left.Add(-int64(n)) <= -int64(n) {
		return time.Time{}, false
	}
	now := time.Now()
	if p.interval == 0 {
		return now, now.Before(p.ends) && ctx.Err() == nil
	}
	at := p.due
	p.due = p.due.Add(p.interval * time.Duration(n))
	if !at.Before(p.ends) {
		return at, false
	}
	if early := at.Sub(now); early > 0 {
		p.pause(ctx, early)
	}
	return at, ctx.Err() == nil
}

func (p *pace) pause(ctx context.Context, d time.Duration) {
	switch {
	case p.sleep != nil:
		p.sleep(d)
		return
	case p.timer == nil:
		p.timer = time.NewTimer(d)
	default:
		p.timer.Reset(d)
	}
	select {
	case <-p.timer.C:
	case <-ctx.Done():
	}
}
