package produce

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// Result is the outcome of one batch, or of the records of a request that went to one range.
type Result struct {
	// Index is the position of the batch, or of the first record, in the request.
	Index   int
	Records int
	// Indexes lists the positions of the records, unless they are a whole batch or request.
	Indexes []int32
	// Err is nil if all are stored. Otherwise MaybeStored says whether any of them is or may be.
	Err         error
	MaybeStored bool
	// AppendTime is the latest of the records. Duplicate means that an earlier request stored them.
	AppendTime storage.Time
	Duplicate  bool
	// Range and Base locate the first record, unless the records were split or conditional.
	Range storage.RangeID
	Base  storage.Offset
	// Primary is the broker that took them, or 0 if they were split.
	Primary storage.BrokerID
	// NextSequence, if not 0, keeps the keyless records of the producer's next request in its zone.
	NextSequence uint64
	// Parts has the outcome per range, if they were split.
	Parts []Result
	// Ranges is the number of slices that the records spanned, or 0 if narrower batches would not
	// help.
	Ranges int
	// Warning, in a request's first result, says that a key's records may be read out of order.
	Warning string

	overlaps bool // ProduceResult.overlaps
}

// collectResults returns the results and the error of Append, and reports each write to the
// metrics.
func (s *Service) collectResults(
	topic storage.TopicUID, writes []*write, strict bool, began time.Time,
) ([]Result, error) {
	results := make([]Result, len(writes))
	anyStored, anyMaybeStored := false, false
	for i, w := range writes {
		r, someStored := w.summarize()
		results[i] = r
		anyStored = anyStored || someStored
		anyMaybeStored = anyMaybeStored || r.MaybeStored
		if s.deps.Trace != nil {
			s.deps.Trace(topic, w.data, nameOutcome(r.Err), began, r.AppendTime)
		}
		if s.deps.Observe != nil {
			s.deps.Observe(topic, r.Records, len(w.data), nameOutcome(r.Err), time.Since(began))
		}
	}
	// A strict caller has not asked for partial results, so any record that is not stored must fail
	// the call (INV-P10).
	if strict {
		if err := requireAllStored(writes, anyMaybeStored); err != nil {
			return results, err
		}
	}
	if anyStored || (anyMaybeStored && writes[0].indexes == nil) {
		return results, nil
	}
	// No record is known to be stored. A client that sends plain records checks only the status of
	// the call, so the call fails even if their outcome is unknown.
	err := results[0].Err
	if anyMaybeStored {
		err = fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	}
	return nil, err
}

// noteResults tells the request's outcome that its batches are counted, and which have failed.
func noteResults(ctx context.Context, topic string, results []Result) {
	o := admission.OutcomeOf(ctx)
	o.Note(admission.Refusal{HasBatches: true})
	for i := range results {
		rpc.NoteFailure(o, topic, results[i].Err)
	}
}

// nameOutcome returns "ok" or the Reason of an error, for metrics.
func nameOutcome(err error) string {
	if err == nil {
		return "ok"
	}
	_, _, detail, _ := rpc.Describe(err)
	return detail.GetReason().String()
}

// requireAllStored returns nil if every record is stored. Otherwise it returns an *rpc.Error, which
// is retryable if any of the failures is.
func requireAllStored(writes []*write, maybeStored bool) error {
	var cause error
	var stored, total uint32
	for _, w := range writes {
		for _, p := range w.leafWrites() {
			total += p.header.Records
			if p.state == written {
				stored += p.header.Records
			} else if cause == nil || !rpc.Retryable(cause) {
				cause = p.err
			}
		}
	}
	if cause == nil {
		return nil
	}
	err := rpc.Annotate(cause, fmt.Sprintf("%d of %d records are confirmed as stored", stored, total),
		"stored_records", fmt.Sprint(stored))
	err.OutcomeUnknown = maybeStored // repeating the whole request may store records twice
	return err
}

func isSuperseded(err error) bool {
	_, ok := errors.AsType[*storage.SupersededError](err)
	return ok
}

// summarize returns the result of a write, and whether at least one part is stored.
func (w *write) summarize() (r Result, someStored bool) {
	r = Result{
		Index:       w.index,
		Records:     int(w.header.Records),
		Indexes:     w.indexes,
		Duplicate:   true,
		MaybeStored: w.copied,
	}
	if !w.placed {
		r.Ranges = len(w.parts)
	}
	for _, p := range w.leafWrites() {
		r.AppendTime = max(r.AppendTime, p.appendTime)
		if s, ok := errors.AsType[*storage.SupersededError](p.err); ok {
			r.AppendTime = max(r.AppendTime, s.AppendTime)
		}
		someStored = someStored || p.state == written
		r.MaybeStored = r.MaybeStored || p.state != rejected
		r.Duplicate = r.Duplicate && p.duplicate
		// The first error is kept, unless a part was superseded. That error proves to a pipelining
		// producer that all parts are stored, so it takes precedence.
		if r.Err == nil || isSuperseded(p.err) {
			r.Err = p.err
		}
	}
	if w.parts != nil && isSuperseded(r.Err) {
		r.Err = fmt.Errorf("sequence %d: %w", w.header.Sequence, &storage.SupersededError{AppendTime: r.AppendTime})
	}
	r.Range, r.Base = w.storedIn, w.base
	if w.segment != nil {
		r.Primary = w.segment.Primary()
	}
	for _, p := range w.parts {
		r.Parts = append(r.Parts, Result{
			Records: int(p.header.Records), Indexes: p.indexes, Err: p.err, MaybeStored: p.state != rejected,
			AppendTime: p.appendTime, Duplicate: p.duplicate,
		})
	}
	return r, someStored
}
