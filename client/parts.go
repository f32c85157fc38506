package client

import (
	"slices"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage/batch"
)

// A batch may lie in several ranges, of which some write their part and others do not. What is written is done with, the rest is sent again: under
// the same producer id and sequence, so that a broker cuts it into the same parts as before.

// recordFailure notes why an attempt has not written the records that are left.
func (p *pendingBatch) recordFailure(err *Error) {
	unsure := withUnknownOutcome(err)
	for i := range p.entries {
		p.entries[i].recordFailure(err, unsure)
	}
}

// recordFailure notes why an attempt has not written the record. What an earlier one may have written stays unknown: unsure is err with that said.
func (e *entry) recordFailure(err, unsure *Error) {
	if e.failed != nil && e.failed.OutcomeUnknown {
		err = unsure
	}
	e.failed = err
}

// withUnknownOutcome is an error that says that the outcome is unknown.
func withUnknownOutcome(err *Error) *Error {
	if err.OutcomeUnknown {
		return err
	}
	out := *err
	out.OutcomeUnknown = true
	return &out
}

// combineOutcomes is err, with the outcome unknown if that of any record is.
func (p *pendingBatch) combineOutcomes(err *Error) *Error {
	for i := range p.entries {
		if f := p.entries[i].failed; f != nil && f.OutcomeUnknown {
			return withUnknownOutcome(err)
		}
	}
	return err
}

// partOutcome is what became of a part.
type partOutcome struct {
	result        Result
	failed        *Error // nil: it is written
	failedUnknown *Error // the same with the outcome unknown
	done          []entry
	cost          int64 // of done
}

// needsRetry reports whether the part is to be sent again.
func (f *partOutcome) needsRetry() bool { return f.failed != nil && f.failed.Temporary() }

// applyPartResults gives the records of a batch that was cut what became of their part, and leaves in p those that another attempt may write. The error is the one
// that decides about that attempt.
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
		l.topic.client.completeEntries(outcomes[i].done, outcomes[i].cost, outcomes[i].result)
	}
	return Result{}, next
}

// mapRecordsToParts gives the part of each of n records. Each must have one.
func mapRecordsToParts(parts []*malachiv1.ProducePart, n int) ([]int, *Error) {
	of, found := slices.Repeat([]int{-1}, n), 0
	for i, part := range parts {
		for _, at := range part.GetRecordIndexes() {
			if at < 0 || int(at) >= n || of[at] >= 0 {
				return nil, invalidResponse("part %d speaks for record %d of %d, or another part does too", i, at, n)
			}
			of[at] = i
			found++
		}
	}
	if found != n {
		return nil, invalidResponse("the parts speak for %d records, sent were %d", found, n)
	}
	return of, nil
}

// rebuildForRetry builds the batch anew of the records that are to be sent again, and gives the others to their fate.
func (l *lane) rebuildForRetry(p *pendingBatch, outcomeOf func(i int) *partOutcome) *Error {
	var d batch.Decoder
	if _, err := d.Open(p.wire); err != nil {
		return invalidResponse("a batch that was sent does not decode: %v", err)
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
			one := entryCost + int64(r.Bytes())
			f.done, f.cost, cost = append(f.done, e), f.cost+one, cost-one
			continue
		}
		if err := p.builder.Add(&r, p.keyless); err != nil {
			return invalidResponse("a part of a batch does not fit one: %v", err)
		}
		left = append(left, e)
	}
	if d.Err() != nil {
		return invalidResponse("a batch that was sent does not decode: %v", d.Err())
	}
	if len(left) > 0 {
		if err := l.encodeBatch(p); err != nil {
			return invalidResponse("a part of a batch does not encode: %v", err)
		}
	}
	clear(p.entries)
	p.entries, p.cost = append(p.entries[:0], left...), cost
	return nil
}
