// Package tracing connects the client to OpenTelemetry. It carries the W3C trace context in record
// headers, and names spans by OpenTelemetry's conventions for messaging systems. A program that
// does not import it links no OpenTelemetry code.
package tracing

import (
	"context"
	"errors"
	"fmt"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/malachilog/malachi/client"
)

// New returns the value for client.Config.Tracer. Pass otel.GetTracerProvider() to use the global
// provider.
func New(provider trace.TracerProvider) client.Tracer {
	return tracer{provider.Tracer("github.com/malachilog/malachi/client")}
}

// Extract returns ctx with the trace context of a record as the parent of new spans. Member.Handle
// does this by itself.
func Extract(ctx context.Context, r client.Record) context.Context {
	return propagation.TraceContext{}.Extract(ctx, (*carrier)(&r.Headers))
}

type tracer struct{ spans trace.Tracer }

// StartSend implements client.Tracer. A forwarded record keeps its trace context, and the span
// links to that.
func (t tracer) StartSend(ctx context.Context, topic string, r client.Record) ([]client.Header, func(error)) {
	options := []trace.SpanStartOption{trace.WithSpanKind(trace.SpanKindProducer)}
	own := trace.SpanContextFromContext(Extract(context.Background(), r))
	if own.IsValid() {
		options = append(options, trace.WithLinks(trace.Link{SpanContext: own}))
	}
	ctx, end := t.start(ctx, "send", topic, options...)
	var headers carrier
	if !own.IsValid() {
		propagation.TraceContext{}.Inject(ctx, &headers)
	}
	return headers, end
}

// StartProcess implements client.Tracer.
func (t tracer) StartProcess(ctx context.Context, topic, group string, r client.Record) (context.Context, func(error)) {
	return t.start(Extract(ctx, r), "process", topic, trace.WithSpanKind(trace.SpanKindConsumer), trace.WithAttributes(
		attribute.String("messaging.consumer.group.name", group), attribute.String("messaging.message.id", r.ID),
	))
}

func (t tracer) start(
	ctx context.Context, operation, topic string, options ...trace.SpanStartOption,
) (context.Context, func(error)) {
	ctx, span := t.spans.Start(ctx, operation+" "+topic, append(options, trace.WithAttributes(
		attribute.String("messaging.system", "malachi"),
		attribute.String("messaging.destination.name", topic),
		attribute.String(
			"messaging.operation.name",
			operation,
		),
		attribute.String("messaging.operation.type", operation),
	))...)
	return ctx, func(err error) {
		if err != nil {
			span.SetAttributes(attribute.String("error.type", errorType(err)))
			span.SetStatus(codes.Error, err.Error())
		}
		span.End()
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
