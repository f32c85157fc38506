package mirror

import (
	"slices"

	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/services/kafka/source"
)

const (
	// The limits of one call. Only a single batch exceeds maxCallBytes, which leaves the names room
	// within the 8 MiB of a request.
	maxCallBytes, maxCallBatches, maxCallTopics = 4 << 20, 4096, 1000
	// maxCalls limits the calls at a time. Partitions that have failed get only maxRetries.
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

// call has the chunks of one CopyBatches request.
type call struct {
	chunks []*chunk
	// failures is that of each of its partitions, when the call was made.
	failures   int
	plainBytes int
	parts      map[*part]bool
	topics     map[*topic]bool
}

// accepts reports whether a chunk may join the call. The first always may.
//
// A call is as slow as its slowest partition. Partitions that have failed thus share calls only
// with each other, and with an eighth as many after each failure, until a stuck one is alone.
func (c *call) accepts(next *chunk) bool {
	if len(c.chunks) == 0 {
		return true
	}
	p := next.part
	maxParts := maxCallBatches >> (3 * c.failures)
	fitsBatch := c.plainBytes+next.PlainBytes <= maxCallBytes && len(c.chunks) < maxCallBatches
	fitsPart := c.parts[p] || len(c.parts) < maxParts
	fitsTopic := c.topics[p.owner] || len(c.topics) < maxCallTopics
	return p.failures == c.failures && fitsBatch && fitsPart && fitsTopic
}

func (c *call) add(next *chunk) {
	c.chunks = append(c.chunks, next)
	c.failures = next.part.failures
	c.plainBytes += next.PlainBytes
	c.parts[next.part] = true
	c.topics[next.part.owner] = true
}

// queue decides which chunks share a call. A partition is in at most one call at a time, so its
// chunks arrive in order. It does no I/O, and is not safe for concurrent use.
type queue struct {
	waiting []*chunk
	bytes   int // the memory of all chunks, including those in calls
	calls   int
	retries int // the calls of partitions that have failed
}

// add takes the batches of a span. There must be at least one.
func (q *queue) add(p *part, span copier.Span, batches []source.Batch, records int) {
	for _, b := range batches {
		q.waiting = append(q.waiting, &chunk{part: p, Batch: b})
		q.bytes += cap(b.Data)
	}
	last := q.waiting[len(q.waiting)-1]
	last.span = span
	last.records = records
}

// discard removes the waiting chunks of some partitions.
func (q *queue) discard(selects func(*part) bool) {
	q.waiting = slices.DeleteFunc(q.waiting, func(c *chunk) bool {
		isSelected := selects(c.part)
		if isSelected {
			q.bytes -= cap(c.Data)
		}
		return isSelected
	})
}

// take returns the oldest chunks that fit in a call, or nil. Pass the call to release afterwards.
func (q *queue) take() *call {
	if q.calls == maxCalls {
		return nil
	}
	taken := &call{parts: map[*part]bool{}, topics: map[*topic]bool{}}
	isPassed := map[*part]bool{}
	q.waiting = slices.DeleteFunc(q.waiting, func(c *chunk) bool {
		p := c.part
		hasSlot := p.failures == 0 || q.retries < maxRetries
		if p.isAppending || isPassed[p] || !hasSlot || !taken.accepts(c) {
			isPassed[p] = true // its later chunks must wait too
			return false
		}
		taken.add(c)
		return true
	})
	if len(taken.chunks) == 0 {
		return nil
	}
	for p := range taken.parts {
		p.isAppending = true
	}
	q.calls++
	if taken.failures > 0 {
		q.retries++
	}
	return taken
}

// release ends a call, whatever its outcome.
func (q *queue) release(done *call) {
	for _, c := range done.chunks {
		c.part.isAppending = false
		q.bytes -= cap(c.Data)
	}
	q.calls--
	if done.failures > 0 {
		q.retries--
	}
}
