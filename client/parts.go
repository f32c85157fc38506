package client

import (
	"slices"
	"strconv"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage/batch"
)

// A batch may span ranges, and only some of its parts may be stored. The rest is retried with the
// same producer ID and sequence number, so that the broker divides it into the same parts.

// recordFailure records err for all remaining records.
func (p *pendingBatch) recordFailure(err *Error) {
	others := err
	culprit, unnamed := strconv.Atoi(err.Metadata["record_index"])
	if unnamed == nil {
		others = new(*err)
		others.OtherRecord = true
	}
	unknownErr := withUnknownOutcome(others)
	for i := range p.entries {
		if others != err && i == culprit {
			p.entries[i].recordFailure(err, withUnknownOutcome(err))
		} else {
			p.entries[i].recordFailure(others, unknownErr)
		}
	}
}

// recordFailure records err. If an earlier attempt had an unknown outcome it records unknownErr,
// which is err with OutcomeUnknown set.
func (e *entry) recordFailure(err, unknownErr *Error) {
	if e.failed != nil && e.failed.OutcomeUnknown {
		err = unknownErr
	}
	e.failed = err
}

// withUnknownOutcome returns err with OutcomeUnknown set, without modifying err.
func withUnknownOutcome(err *Error) *Error {
	if err.OutcomeUnknown {
		return err
	}
	out := *err
	out.OutcomeUnknown = true
	return &out
}

// combineOutcomes returns err, with OutcomeUnknown set if any record's outcome is unknown.
func (p *pendingBatch) combineOutcomes(err *Error) *Error {
	for i := range p.entries {
		if f := p.entries[i].failed; f != nil && f.OutcomeUnknown {
			return withUnknownOutcome(err)
		}
	}
	return err
}

// partOutcome is the result for the records of a batch that belong to one range.
type partOutcome struct {
	result        Result
	failed        *Error // nil if stored
	failedUnknown *Error // failed, with OutcomeUnknown set
	spared        bool   // the records were refused only because of others
	done          []entry
	cost          int64 // of done
}

// needsRetry reports whether the part is spared, or failed with a temporary error.
func (f *partOutcome) needsRetry() bool { return f.spared || (f.failed != nil && f.failed.Temporary()) }

// applyPartResults completes the records whose part has a final result, and leaves the others in p.
// It returns a temporary error if p must be retried.
func (l *lane) applyPartResults(p *pendingBatch, parts []*malachiv1.ProducePart) (Result, *Error) {
	of, err := mapRecordsToParts(parts, len(p.entries))
	l.spansRanges = l.spansRanges || len(parts) > 1
	outcomes := make([]partOutcome, len(parts))
	var next *Error
	for i, part := range parts {
		f := &outcomes[i]
		if part.GetError() == nil {
			f.result = storedResult(part.GetAppendTime(), false)
			continue
		}
		f.result.Err, f.failed = errPerRecord, batchError(part.GetError())
		f.failedUnknown = withUnknownOutcome(f.failed)
		l.hadUnknownOutcome = l.hadUnknownOutcome || f.failed.OutcomeUnknown
		if next == nil || !next.Temporary() {
			next = f.failed
		}
	}
	if err == nil {
		err = l.rebuildForRetry(p, func(i int) *partOutcome { return &outcomes[of[i]] })
	}
	if err != nil {
		p.recordFailure(err)
		return Result{}, err
	}
	for i := range outcomes {
		l.topic.completeEntries(outcomes[i].done, outcomes[i].cost, outcomes[i].result)
	}
	return Result{}, next
}

// mapRecordsToParts returns the part index of each of n records. Each must be in exactly one part.
func mapRecordsToParts(parts []*malachiv1.ProducePart, n int) ([]int, *Error) {
	of, found := slices.Repeat([]int{-1}, n), 0
	for i, part := range parts {
		for _, at := range part.GetRecordIndexes() {
			if at < 0 || int(at) >= n || of[at] >= 0 {
				return nil, invalidResponse("part %d lists record %d of %d, which is out of range or listed twice",
					i, at, n)
			}
			of[at] = i
			found++
		}
	}
	if found != n {
		return nil, invalidResponse("the parts cover %d records, but %d were sent", found, n)
	}
	return of, nil
}

// rebuildForRetry re-encodes p with the records to retry, and moves the others to their
// partOutcome.
func (l *lane) rebuildForRetry(p *pendingBatch, outcomeOf func(i int) *partOutcome) *Error {
	var d batch.Decoder
	if _, err := d.Open(slices.Clone(p.wire)); err != nil { // the builder may overwrite it
		return invalidResponse("decode the sent batch: %v", err)
	}
	p.builder.Reset()
	var left []entry
	var r batch.Record
	cost := p.cost
	for i := 0; d.Next(&r); i++ {
		e, f := p.entries[i], outcomeOf(i)
		if f.failed != nil {
			e.recordFailure(f.failed, f.failedUnknown)
		}
		if !f.needsRetry() {
			one := l.topic.client.bufferCost(r.Bytes())
			f.done, f.cost, cost = append(f.done, e), f.cost+one, cost-one
			continue
		}
		if err := p.builder.Add(&r, p.keyless); err != nil {
			return invalidResponse("rebuild the batch: %v", err)
		}
		left = append(left, e)
	}
	if d.Err() != nil {
		return invalidResponse("decode the sent batch: %v", d.Err())
	}
	if len(left) > 0 {
		if err := l.encodeBatch(p); err != nil {
			return invalidResponse("encode the rebuilt batch: %v", err)
		}
	}
	clear(p.entries)
	p.entries, p.cost = append(p.entries[:0], left...), cost
	return nil
}
