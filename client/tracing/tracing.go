// Package tracing connects the client to OpenTelemetry. It carries the W3C trace context in record
// headers, and follows OpenTelemetry's conventions for the spans and metrics of messaging clients.
// A program that does not import it links no OpenTelemetry code.
package tracing

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/metric/noop"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/malachilog/malachi/client"
)

const scope = "github.com/malachilog/malachi/client"

// New returns the value for client.Config.Tracer. Pass otel.GetTracerProvider() to use the global
// provider. Metrics go to the global meter provider.
func New(provider trace.TracerProvider) client.Tracer {
	return NewWithMetrics(provider, otel.GetMeterProvider())
}

// NewWithMetrics is like New, with another provider for the metrics.
func NewWithMetrics(traces trace.TracerProvider, metrics metric.MeterProvider) client.Tracer {
	meter := metrics.Meter(scope)
	return tracer{
		spans:   traces.Tracer(scope),
		send:    newOperation(meter, "send", "messaging.client.sent.messages", "messaging.client.operation.duration"),
		process: newOperation(meter, "process", "messaging.client.consumed.messages", "messaging.process.duration"),
	}
}

// Extract returns ctx with the trace context of a record as the parent of new spans. Member.Handle
// does this by itself.
func Extract(ctx context.Context, r client.Record) context.Context {
	return propagation.TraceContext{}.Extract(ctx, (*carrier)(&r.Headers))
}

type tracer struct {
	spans         trace.Tracer
	send, process operation
}

// operation has the instruments of one kind of span.
type operation struct {
	name     string
	messages metric.Int64Counter
	duration metric.Float64Histogram
}

func newOperation(meter metric.Meter, name, counter, histogram string) operation {
	messages, counterErr := meter.Int64Counter(counter, metric.WithUnit("{message}"))
	duration, histogramErr := meter.Float64Histogram(histogram, metric.WithUnit("s"),
		metric.WithExplicitBucketBoundaries(.005, .01, .025, .05, .075, .1, .25, .5, .75, 1, 2.5, 5, 7.5, 10))
	if err := errors.Join(counterErr, histogramErr); err != nil {
		otel.Handle(err)
		return operation{name, noop.Int64Counter{}, noop.Float64Histogram{}}
	}
	return operation{name, messages, duration}
}

// StartSend implements client.Tracer. A forwarded record keeps its trace context, and the span
// links to that.
func (t tracer) StartSend(ctx context.Context, topic string, r client.Record) ([]client.Header, func(error)) {
	options := []trace.SpanStartOption{trace.WithSpanKind(trace.SpanKindProducer)}
	own := trace.SpanContextFromContext(Extract(context.Background(), r))
	if own.IsValid() {
		options = append(options, trace.WithLinks(trace.Link{SpanContext: own}))
	}
	ctx, end := t.start(ctx, t.send, topic, "", options...)
	var headers carrier
	if !own.IsValid() {
		propagation.TraceContext{}.Inject(ctx, &headers)
	}
	return headers, end
}

// StartProcess implements client.Tracer.
func (t tracer) StartProcess(ctx context.Context, topic, group string, r client.Record) (context.Context, func(error)) {
	return t.start(Extract(ctx, r), t.process, topic, group, trace.WithSpanKind(trace.SpanKindConsumer),
		trace.WithAttributes(attribute.String("messaging.message.id", r.ID)))
}

// start begins a span. Its end records the metrics, whether or not the span is sampled.
func (t tracer) start(
	ctx context.Context, op operation, topic, group string, options ...trace.SpanStartOption,
) (context.Context, func(error)) {
	attributes := []attribute.KeyValue{
		attribute.String("messaging.system", "malachi"),
		attribute.String("messaging.destination.name", topic),
		attribute.String("messaging.operation.name", op.name),
		attribute.String("messaging.operation.type", op.name),
	}
	if group != "" {
		attributes = append(attributes, attribute.String("messaging.consumer.group.name", group))
	}
	began := time.Now()
	ctx, span := t.spans.Start(ctx, op.name+" "+topic, append(options, trace.WithAttributes(attributes...))...)
	return ctx, func(err error) {
		if err != nil {
			failure := attribute.String("error.type", errorType(err))
			attributes = append(attributes, failure)
			span.SetAttributes(failure)
			span.SetStatus(codes.Error, err.Error())
		}
		span.End()
		if op.messages.Enabled(ctx) || op.duration.Enabled(ctx) {
			labels := metric.WithAttributes(attributes...)
			op.messages.Add(ctx, 1, labels)
			op.duration.Record(ctx, time.Since(began).Seconds(), labels)
		}
	}
}

func errorType(err error) string {
	if e, ok := errors.AsType[*client.Error](err); ok && e.Reason != 0 {
		return e.Reason.String()
	}
	return fmt.Sprintf("%T", err)
}

// carrier implements propagation.TextMapCarrier.
type carrier []client.Header

func (c *carrier) Set(key, value string) {
	*c = append(*c, client.Header{Key: key, Value: []byte(value)})
}

func (c *carrier) Get(key string) string {
	for _, h := range *c {
		if h.Key == key {
			return string(h.Value)
		}
	}
	return ""
}

func (c *carrier) Keys() (keys []string) {
	for _, h := range *c {
		keys = append(keys, h.Key)
	}
	return keys
}
