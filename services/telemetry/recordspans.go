package telemetry

import (
	"context"
	"iter"
	"strings"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const destinationName = attribute.Key("messaging.destination.name")

var messagingSystem = attribute.String("messaging.system", "malachi")

// headerCarrier is a read-only propagation.TextMapCarrier of a record's headers.
type headerCarrier []batch.RecordHeader

func (headerCarrier) Set(_, _ string) {}
func (headerCarrier) Keys() []string  { return nil }

func (c headerCarrier) Get(key string) string { return string(c.find(key)) }

// find returns the first header with this key.
func (c headerCarrier) find(key string) []byte {
	for _, h := range c {
		if string(h.Key) == key {
			return h.Value
		}
	}
	return nil
}

// isUnsampled reports whether the lowest bit of a traceparent's flags is 0.
func isUnsampled(header []byte) bool {
	const lastFlagDigit = 54
	return len(header) > lastFlagDigit && strings.IndexByte("02468ace", header[lastFlagDigit]) >= 0
}

// extractParent returns the trace context of a record, if it has one. The context travels in the
// record, so each broker reports independently.
func (t *Traces) extractParent(r *batch.Record) (context.Context, bool) {
	header := headerCarrier(r.Headers).find("traceparent")
	// Most records are not sampled. Their flags say so, without the cost of parsing and sampling.
	if header == nil || (t.followsParent && isUnsampled(header)) {
		return nil, false
	}
	ctx := propagation.TraceContext{}.Extract(context.Background(), headerCarrier(r.Headers))
	return ctx, trace.SpanContextFromContext(ctx).IsValid()
}

// listParents yields the trace contexts of a batch's records, if the budget allows decoding it.
// Consecutive records with the same parent yield it once. A nil isWanted selects all records.
func (t *Traces) listParents(
	b []byte, budget *traceBudget, isWanted func(storage.Offset) bool,
) iter.Seq[context.Context] {
	return func(yield func(context.Context) bool) {
		h, err := batch.ParseHeader(b)
		if err != nil || !budget.admit(time.Now(), int(h.PlainBytes)) {
			return
		}
		var d batch.Decoder
		if _, err := d.Open(b); err != nil {
			return // the write or the read reports the damage
		}
		var previous trace.SpanContext
		for r := new(batch.Record); d.Next(r); {
			if isWanted != nil && !isWanted(d.Offset()) {
				continue
			}
			parent, ok := t.extractParent(r)
			if !ok || previous.Equal(trace.SpanContextFromContext(parent)) {
				continue
			}
			previous = trace.SpanContextFromContext(parent)
			if !yield(parent) {
				return
			}
		}
	}
}

// describeOperation names a span by OpenTelemetry's conventions for messaging systems.
func (t *Traces) describeOperation(span trace.Span, name, kind string, topic storage.TopicUID) {
	span.SetAttributes(messagingSystem,
		attribute.String("messaging.operation.name", name), attribute.String("messaging.operation.type", kind))
	if lookup := t.topics.name.Load(); lookup != nil {
		if topicName, ok := (*lookup)(topic); ok {
			span.SetName(name + " " + topicName)
			span.SetAttributes(destinationName.String(topicName))
		}
	}
}

// Produced adds a span to the trace of each sampled record in a batch. If the outcome is "ok", the
// span has a child for the quorum wait.
func (t *Traces) Produced(topic storage.TopicUID, b []byte, outcome string, began time.Time, appended storage.Time) {
	now, from := time.Now(), time.Unix(0, int64(appended))
	if from.Before(began) || from.After(now) { // another broker's clock, or a duplicate
		from = began
	}
	for parent := range t.listParents(b, &t.produced, nil) {
		ctx, span, hadBudget := t.start(parent, &t.produced, "produce", trace.WithTimestamp(began))
		if !hadBudget {
			return
		}
		if !span.IsRecording() {
			continue
		}
		t.describeOperation(span, "produce", "send", topic)
		if outcome == "ok" {
			_, quorum := t.tracer.Start(ctx, "quorum", trace.WithTimestamp(from))
			t.describeOperation(quorum, "quorum", "send", topic)
			quorum.End(trace.WithTimestamp(now))
		} else {
			span.SetAttributes(attribute.String("error.type", outcome))
			span.SetStatus(codes.Error, outcome)
		}
		span.End(trace.WithTimestamp(now))
	}
}

// FetchedBatch implements fetch.Tracer.
func (t *Traces) FetchedBatch(
	topic storage.TopicUID, b []byte, isDelivered func(storage.Offset) bool, began time.Time,
) {
	for parent := range t.listParents(b, &t.fetched, isDelivered) {
		if !t.recordFetch(parent, topic, began) {
			return
		}
	}
}

// FetchedRecord implements fetch.Tracer.
func (t *Traces) FetchedRecord(topic storage.TopicUID, r batch.Record, began time.Time) {
	if parent, ok := t.extractParent(&r); ok {
		t.recordFetch(parent, topic, began)
	}
}

func (t *Traces) recordFetch(parent context.Context, topic storage.TopicUID, began time.Time) (hadBudget bool) {
	_, span, hadBudget := t.start(parent, &t.fetched, "fetch", trace.WithTimestamp(began))
	if span.IsRecording() {
		t.describeOperation(span, "fetch", "receive", topic)
		span.End()
	}
	return hadBudget
}
