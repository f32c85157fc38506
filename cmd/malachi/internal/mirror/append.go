package mirror

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/services/kafka/source"
)

// appendPause follows a failed append. It doubles with each failure in a row.
const appendPause = 100 * time.Millisecond

// enqueue needs the mutex.
func (r *runner) enqueue(p *part, span copier.Span, batches []source.Batch, records int) {
	if !p.owner.isDropped {
		r.queue.add(p, span, batches, records)
	}
}

// appendChunks sends the queue's calls, each in its own goroutine.
func (r *runner) appendChunks(ctx context.Context) {
	for ctx.Err() == nil {
		var next *call
		changed := r.view(func() { next = r.queue.take() })
		if next == nil {
			await(ctx, changed, interval)
			continue
		}
		r.spawn(func() { r.send(ctx, next) })
	}
}

func buildCopyRequest(chunks []*chunk) *v1.CopyBatchesRequest {
	req := &v1.CopyBatchesRequest{}
	indexes := map[*topic]int32{}
	for _, c := range chunks {
		t := c.part.owner
		if _, isListed := indexes[t]; !isListed {
			indexes[t] = int32(len(req.Topics))
			req.Topics = append(req.Topics, t.name)
			req.Uids = append(req.Uids, t.uid)
		}
		req.Batches = append(req.Batches,
			&v1.CopiedBatch{TopicIndex: indexes[t], Partition: c.part.number, Batch: c.Data})
	}
	return req
}

func (r *runner) send(ctx context.Context, sent *call) {
	res, err := session.Call(ctx, r.here, "copy batches", r.here.Mirrors().CopyBatches,
		buildCopyRequest(sent.chunks))
	if ctx.Err() != nil {
		return
	}
	failure := err
	r.update(func() {
		r.queue.release(sent)
		hasFailed := map[*part]bool{}
		for i, c := range sent.chunks {
			refusal := res.GetErrors()[int32(i)]
			switch {
			case hasFailed[c.part]: // it reads its end again, so this result does not matter
			case err == nil && refusal == nil:
				r.takeAppended(c)
			default:
				if failure == nil {
					failure = fmt.Errorf("partition %s: %s", c.part.place, refusal.GetMessage())
				}
				hasFailed[c.part] = true
				failAppend(c.part)
			}
		}
		if len(hasFailed) > 0 {
			r.queue.discard(func(p *part) bool { return hasFailed[p] })
			r.refresh.raise() // it reads the mirrors' ends
		}
	})
	r.log.warn(ctx, "continuing at the committed end after a failed append", failure)
}

// takeAppended needs the mutex.
func (r *runner) takeAppended(c *chunk) {
	c.part.failures = 0
	r.records += uint64(c.records)
	r.bytes += uint64(len(c.Data))
	if !c.span.IsEmpty() {
		c.part.machine.Appended(c.span)
	}
}

// failAppend needs the mutex. The append may have been stored, so the partition starts again at
// whatever end the mirror has.
func failAppend(p *part) {
	p.failures = min(p.failures+1, maxFailures)
	p.notBefore = time.Now().Add(appendPause << p.failures)
	p.machine.Restart()
}
