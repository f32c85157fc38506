package produce

import (
	"fmt"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
)

// buildResponse builds the response. A strict request succeeds only if every record is
// stored (INV-P10); any other fails only if nothing is known to be stored.
func (s *Service) buildResponse(
	topic storage.TopicUID, writes []*write, strict bool, began time.Time,
) (*v1.ProduceResponse, error) {
	out := &v1.ProduceResponse{Results: make([]*v1.ProduceResult, 0, len(writes))}
	some, maybe := false, false // whether any record is, or may be, stored
	for _, w := range writes {
		o := w.summarizeOutcome()
		some, maybe = some || o.someStored, maybe || o.maybeStored
		r := &v1.ProduceResult{
			RecordCount:   int32(w.header.Records),
			Index:         int32(w.index),
			RecordIndexes: w.indexes,
			Ranges:        int32(len(w.parts)),
		}
		word := "ok"
		if o.err != nil {
			r.Error, r.Parts = resultError(o.err, o.maybeStored), w.describeParts()
			word = r.Error.Detail.Reason.String()
		} else {
			r.AppendTime, r.Duplicate, r.Server = rpc.Timestamp(o.at), o.duplicate, s.findPrimaryURL(w)
		}
		if s.deps.Trace != nil && o.err == nil {
			s.deps.Trace(topic, w.data, began, o.at)
		}
		if s.deps.Observe != nil {
			s.deps.Observe(topic, int(w.header.Records), len(w.data), word, time.Since(began))
		}
		out.Results = append(out.Results, r)
	}
	if strict {
		if err := requireAllStored(writes, out, maybe); err != nil {
			return nil, err
		}
	}
	if some || maybe && writes[0].indexes == nil {
		return out, nil
	}
	// A client that sends plain records checks only the status of the call.
	err := writes[0].summarizeOutcome().err
	if maybe {
		err = fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	}
	return nil, err
}

// requireAllStored returns nil if every record is stored. Otherwise the error
// carries the results, and is retryable if any of the failures is.
func requireAllStored(writes []*write, results *v1.ProduceResponse, maybeStored bool) error {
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
	err.Results = results
	return err
}

// outcome summarizes the parts of a write.
type outcome struct {
	at          storage.Time // latest append time
	someStored  bool         // at least one part is stored
	maybeStored bool         // at least one part is or may be stored
	duplicate   bool         // all parts were stored before this request
	err         error        // the first one
}

func (w *write) summarizeOutcome() (o outcome) {
	o.duplicate = true
	for _, p := range w.leafWrites() {
		o.at = max(o.at, p.appendTime)
		o.someStored = o.someStored || p.state == written
		o.maybeStored = o.maybeStored || p.state != rejected
		o.duplicate = o.duplicate && p.duplicate
		if o.err == nil {
			o.err = p.err
		}
	}
	return o
}

// resultError converts the error of a write for the response.
func resultError(err error, maybe bool) *v1.ProduceError {
	e := rpc.ResultError(err)
	e.Detail.OutcomeUnknown = e.Detail.OutcomeUnknown || maybe // some of it may be in the log
	return e
}

// describeParts returns the outcome of each part of a split write, so that the client does not
// resend stored records.
func (w *write) describeParts() []*v1.ProducePart {
	out := make([]*v1.ProducePart, 0, len(w.parts))
	for _, p := range w.parts {
		part := &v1.ProducePart{RecordIndexes: p.indexes}
		if p.err != nil {
			part.Error = resultError(p.err, p.state != rejected)
		} else {
			part.AppendTime = rpc.Timestamp(p.appendTime)
		}
		out = append(out, part)
	}
	return out
}

// findPrimaryURL returns the API URL of the write's primary, or "" if that is this broker. Clients
// use it to save a hop.
func (s *Service) findPrimaryURL(w *write) string {
	if s.deps.API == nil || w.segment == nil || w.segment.Primary() == s.deps.Self {
		return ""
	}
	return s.deps.API(w.segment.Primary())
}
