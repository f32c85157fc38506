package fetch

import (
	"slices"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// Tracer receives the records that go on a client's page. It must not keep them.
type Tracer interface {
	// FetchedBatch reports the records of b whose offsets isDelivered accepts.
	FetchedBatch(topic storage.TopicUID, b []byte, isDelivered func(storage.Offset) bool, began time.Time)
	// FetchedRecord reports a record that is already decoded.
	FetchedRecord(topic storage.TopicUID, r batch.Record, began time.Time)
}

// pageTrace connects a page to the Tracer. The zero value reports nothing.
type pageTrace struct {
	tracer Tracer
	topic  storage.TopicUID
}

func (s *Service) tracePage(topic storage.TopicUID, o *Options) pageTrace {
	switch {
	case o.Part.Uncounted || s.deps.Tracer == nil:
		return pageTrace{}
	case o.receipt != nil:
		o.receipt.traces = nil // of a failed attempt
		return pageTrace{tracer: traceRecorder{s.deps.Tracer, o.receipt}, topic: topic}
	}
	return pageTrace{tracer: s.deps.Tracer, topic: topic}
}

// traceRecorder also keeps its calls, which the other feeds of a shared page repeat. Such a page
// comes from windows, whose records never change.
type traceRecorder struct {
	Tracer
	receipt *receipt
}

func (r traceRecorder) FetchedBatch(
	topic storage.TopicUID, b []byte, isDelivered func(storage.Offset) bool, began time.Time,
) {
	r.record(began, func(t Tracer, began time.Time) { t.FetchedBatch(topic, b, isDelivered, began) })
}

func (r traceRecorder) FetchedRecord(topic storage.TopicUID, record batch.Record, began time.Time) {
	r.record(began, func(t Tracer, began time.Time) { t.FetchedRecord(topic, record, began) })
}

func (r traceRecorder) record(began time.Time, trace func(Tracer, time.Time)) {
	r.receipt.traces = append(r.receipt.traces, trace)
	trace(r.Tracer, began)
}

// traceTaken reports the part of a batch that the sink has taken, after skip offsets.
func (b *pageBuilder) traceTaken(e *reader.Batch, skip uint32, taken Taken) {
	if b.trace.tracer == nil || taken.Records == 0 {
		return
	}
	from := e.Header.Base + storage.Offset(skip)
	isTaken := func(o storage.Offset) bool { return from <= o && o < from+storage.Offset(taken.Offsets) }
	b.trace.tracer.FetchedBatch(b.trace.topic, e.Data, isTaken, b.began)
}

// traceMatches reports the records of a batch at some ascending indexes.
func (b *pageBuilder) traceMatches(e *reader.Batch, indexes []uint32) {
	if b.trace.tracer == nil || len(indexes) == 0 {
		return
	}
	base := e.Header.Base
	indexes = slices.Clone(indexes) // the scanner reuses them, and a traceRecorder keeps isMatch
	isMatch := func(o storage.Offset) bool {
		_, found := slices.BinarySearch(indexes, uint32(o-base))
		return found
	}
	b.trace.tracer.FetchedBatch(b.trace.topic, e.Data, isMatch, b.began)
}

func (b *pageBuilder) traceRecord(r batch.Record) {
	if b.trace.tracer != nil {
		b.trace.tracer.FetchedRecord(b.trace.topic, r, b.began)
	}
}
