package mirror

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage/mirror/copier"
)

const (
	// The limits of one call. Only a single batch exceeds maxCallBytes, which leaves the names room
	// within the 8 MiB of a request.
	maxCallBytes, maxCallBatches, maxCallTopics = 4 << 20, 4096, 1000
	// Partitions whose appends have failed cannot take all calls.
	maxCalls, maxRetries = 8, 4
	// maxFailures is where a call has shrunk to one partition.
	maxFailures = 4
)

// chunk is a batch that waits for its append.
type chunk struct {
	part *part
	source.Batch
	// The last chunk of a span has the span and the number of its records.
	span    copier.Span
	records int
}

// enqueue needs the mutex.
func (r *runner) enqueue(p *part, span copier.Span, batches []source.Batch, records int) {
	if p.owner.isDropped {
		return
	}
	for _, b := range batches {
		r.queue, r.queuedBytes = append(r.queue, &chunk{part: p, Batch: b}), r.queuedBytes+cap(b.Data)
	}
	last := r.queue[len(r.queue)-1]
	last.span, last.records = span, records
}

// discardChunks needs the mutex.
func (r *runner) discardChunks(selects func(*part) bool) {
	r.queue = slices.DeleteFunc(r.queue, func(c *chunk) bool {
		isSelected := selects(c.part)
		if isSelected {
			r.queuedBytes -= cap(c.Data)
		}
		return isSelected
	})
}

func (r *runner) appendChunks(ctx context.Context) {
	var calls each.Group
	defer calls.Wait()
	for ctx.Err() == nil {
		var chunks []*chunk
		var isRetry bool
		changed := r.view(func() { chunks, isRetry = r.takeChunks() })
		if len(chunks) == 0 {
			await(ctx, changed, interval)
			continue
		}
		calls.Go(func() { r.send(ctx, chunks, isRetry) })
	}
}

// takeChunks returns the oldest chunks that fit in a call. It needs the mutex.
//
// A call is as slow as its slowest partition. Those that have failed thus share calls only with
// each other, and with fewer after each failure, until a stuck one is alone.
func (r *runner) takeChunks() (taken []*chunk, isRetry bool) {
	if r.calls == maxCalls {
		return nil, false
	}
	size, failures := 0, 0
	parts, passed, topics := map[*part]bool{}, map[*part]bool{}, map[*topic]bool{}
	r.queue = slices.DeleteFunc(r.queue, func(c *chunk) bool {
		p := c.part
		isReady := !p.isAppending && !passed[p] && (p.failures == 0 || r.retries < maxRetries)
		hasRoom := size+c.PlainBytes <= maxCallBytes && len(taken) < maxCallBatches && len(topics) < maxCallTopics
		mayJoin := p.failures == failures && (parts[p] || len(parts) < maxCallBatches>>(3*failures))
		if !isReady || (len(taken) > 0 && (!hasRoom || !mayJoin)) {
			passed[p] = true // its later chunks must wait too
			return false
		}
		taken, size, failures = append(taken, c), size+c.PlainBytes, p.failures
		parts[p], topics[p.owner] = true, true
		return true
	})
	for p := range parts {
		p.isAppending = true
	}
	if len(taken) > 0 {
		r.calls++
	}
	if failures > 0 {
		r.retries++
	}
	return taken, failures > 0
}

func (r *runner) send(ctx context.Context, chunks []*chunk, isRetry bool) {
	req, indexes := &v1.CopyBatchesRequest{}, map[*topic]int32{}
	for _, c := range chunks {
		t := c.part.owner
		if _, isListed := indexes[t]; !isListed {
			indexes[t] = int32(len(req.Topics))
			req.Topics, req.Uids = append(req.Topics, t.name), append(req.Uids, t.uid)
		}
		req.Batches = append(req.Batches, &v1.CopiedBatch{TopicIndex: indexes[t], Partition: c.part.number,
			Batch: c.Data})
	}
	res, err := session.Invoke(ctx, r.here, session.CallTimeout, "copy batches", r.here.Mirrors().CopyBatches, req)
	if ctx.Err() != nil {
		return
	}
	failure, failed := err, map[*part]bool{}
	r.update(func() {
		for i, c := range chunks {
			p, refusal := c.part, res.GetErrors()[int32(i)]
			p.isAppending, r.queuedBytes = false, r.queuedBytes-cap(c.Data)
			switch {
			case failed[p]:
			case err != nil || refusal != nil:
				failure = cmp.Or(failure, fmt.Errorf("partition %s: %s", p.place, refusal.GetMessage()))
				failed[p], p.failures = true, min(p.failures+1, maxFailures)
				p.notBefore = time.Now().Add(100 * time.Millisecond << p.failures)
				p.machine.Restart()
			default:
				p.failures = 0
				r.records, r.bytes = r.records+uint64(c.records), r.bytes+uint64(len(c.Data))
				if !c.span.IsEmpty() {
					p.machine.Appended(c.span)
				}
			}
		}
		r.discardChunks(func(p *part) bool { return failed[p] })
		r.calls--
		if isRetry {
			r.retries--
		}
	})
	r.log.warn(ctx, "continuing at the committed end after a failed append", failure)
}

// readMirrors performs the steps that read this cluster, each in its own goroutine.
func (r *runner) readMirrors(ctx context.Context) {
	var reads each.Group
	defer reads.Wait()
	slots := make(chan struct{}, concurrency)
	for ctx.Err() == nil {
		var tasks []task
		r.view(func() {
			for _, p := range r.listParts() {
				step := p.machine.Next()
				if step.Action == copier.ReadEnd {
					r.requestRefresh() // which lists the mirrors
				}
				if step.Action == copier.ReadLast && !p.isReading && !time.Now().Before(p.notBefore) {
					p.isReading, tasks = true, append(tasks, task{part: p, step: step})
				}
			}
		})
		for _, t := range tasks {
			slots <- struct{}{} // each read ends with ctx
			reads.Go(func() {
				defer func() { <-slots }()
				r.readLastRecord(ctx, t)
			})
		}
		await(ctx, nil, 100*time.Millisecond)
	}
}

func (r *runner) readLastRecord(ctx context.Context, t task) {
	p := t.part
	var start int64
	r.view(func() { start = p.start })
	last, err := r.findLast(ctx, p.place, copier.Span{From: start, To: t.step.From})
	r.log.warn(ctx, "waiting to read the last copied record of topic "+p.topic, err)
	r.update(func() {
		p.isReading = false
		if err != nil {
			p.notBefore = time.Now().Add(retryPause)
			return
		}
		p.machine.SetLast(t.step, last)
	})
}
