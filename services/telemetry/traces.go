package telemetry

import (
	"context"
	"os"
	"sync"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// traces creates spans for batches whose first record has a W3C traceparent header. The context
// travels in the record, so each broker reports independently.
type traces struct {
	sdktrace.SpanExporter
	guard    exportGuard
	provider *sdktrace.TracerProvider
	tracer   trace.Tracer
	topics   *topicCollector
	identity *identity

	mu             sync.Mutex
	second         int64
	inspectedBytes int // in the current second
}

// maxInspectedBytes limits the batch bytes decoded per second, to about 1% of a core. Further
// batches are not traced.
const maxInspectedBytes = 8 << 20

// newTraces returns nil unless the environment enables tracing. It does not connect.
func newTraces(ctx context.Context, id *identity, outages *outages, names *topicCollector) (*traces, error) {
	protocol, err := otlpProtocol(os.Getenv, "TRACES")
	if err != nil || protocol == "" {
		return nil, err
	}
	client := otlptracehttp.NewClient()
	if protocol == "grpc" {
		client = otlptracegrpc.NewClient()
	}
	t := &traces{guard: exportGuard{outages: outages, signal: "traces"}, topics: names, identity: id}
	if t.SpanExporter, err = otlptrace.New(ctx, client); err != nil {
		return nil, err
	}
	// The SDK reads the sampler from the environment. Its default follows the parent.
	warnUnlessOneOf(ctx, outages.log, "OTEL_TRACES_SAMPLER", "always_on", "always_off", "traceidratio",
		"parentbased_always_on", "parentbased_always_off", "parentbased_traceidratio")
	warnUnlessRatio(ctx, outages.log, "OTEL_TRACES_SAMPLER_ARG")
	t.provider = sdktrace.NewTracerProvider(sdktrace.WithBatcher(t))
	t.tracer = t.provider.Tracer(scope)
	return t, nil
}

// ExportSpans implements sdktrace.SpanExporter. It never fails.
func (t *traces) ExportSpans(ctx context.Context, spans []sdktrace.ReadOnlySpan) error {
	identified := make([]sdktrace.ReadOnlySpan, len(spans))
	for i, s := range spans {
		identified[i] = identifiedSpan{s, t.identity.current.Load()}
	}
	t.guard.send(ctx, func() error { return t.SpanExporter.ExportSpans(ctx, identified) })
	return nil
}

// identifiedSpan replaces the provider's resource, which is fixed before the broker knows its ID.
type identifiedSpan struct {
	sdktrace.ReadOnlySpan
	resource *resource.Resource
}

func (s identifiedSpan) Resource() *resource.Resource { return s.resource }

// allowInspection reports whether a batch fits in this second's decoding budget.
func (t *traces) allowInspection(now time.Time, size int) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if s := now.Unix(); s != t.second {
		t.second, t.inspectedBytes = s, 0
	}
	if t.inspectedBytes > 0 && t.inspectedBytes+size > maxInspectedBytes {
		return false
	}
	t.inspectedBytes += size
	return true
}

// extractParent returns the trace context of a batch's first record, if it has one.
func (t *traces) extractParent(b []byte) (context.Context, bool) {
	h, err := batch.ParseHeader(b)
	if err != nil || !t.allowInspection(time.Now(), int(h.PlainBytes)) {
		return nil, false
	}
	var d batch.Decoder
	var r batch.Record
	if _, err := d.Open(b); err != nil || !d.Next(&r) {
		return nil, false
	}
	ctx := propagation.TraceContext{}.Extract(context.Background(), headerCarrier(r.Headers))
	return ctx, trace.SpanContextFromContext(ctx).IsValid()
}

// headerCarrier is a read-only propagation.TextMapCarrier of a record's headers.
type headerCarrier []batch.RecordHeader

func (headerCarrier) Set(_, _ string) {}
func (headerCarrier) Keys() []string  { return nil }

// Get returns the first header with this key.
func (c headerCarrier) Get(key string) string {
	for _, h := range c {
		if string(h.Key) == key {
			return string(h.Value)
		}
	}
	return ""
}

// recordSpan records a completed span.
func (t *traces) recordSpan(
	ctx context.Context, name string, topic storage.TopicUID, kind trace.SpanKind, from, to time.Time,
) context.Context {
	if lookup := t.topics.name.Load(); lookup != nil {
		if topic, ok := (*lookup)(topic); ok {
			name += " " + topic
		}
	}
	ctx, s := t.tracer.Start(ctx, name, trace.WithTimestamp(from), trace.WithSpanKind(kind),
		trace.WithAttributes(attribute.String("messaging.system", "malachi")))
	s.End(trace.WithTimestamp(to))
	return ctx
}

// traceProduce records a committed batch's produce span, with a child span for the quorum wait.
func (t *traces) traceProduce(topic storage.TopicUID, b []byte, began time.Time, appended storage.Time) {
	ctx, ok := t.extractParent(b)
	if !ok {
		return
	}
	now, from := time.Now(), time.Unix(0, int64(appended))
	if from.Before(began) || from.After(now) { // another broker's clock, or a duplicate
		from = began
	}
	t.recordSpan(t.recordSpan(ctx, "produce", topic, trace.SpanKindServer, began, now), "quorum", topic,
		trace.SpanKindInternal, from, now)
}

// traceFetch records a fetch span for the first batch of a page.
func (t *traces) traceFetch(topic storage.TopicUID, b []byte, began time.Time) {
	if ctx, ok := t.extractParent(b); ok {
		t.recordSpan(ctx, "fetch", topic, trace.SpanKindServer, began, time.Now())
	}
}

// Traces returns the hooks for produced batches and for the first batch of each page, or nil if
// tracing is off.
func (t *Telemetry) Traces() (
	produced func(topic storage.TopicUID, b []byte, began time.Time, appended storage.Time),
	fetched func(topic storage.TopicUID, b []byte, began time.Time),
) {
	if t.traces == nil {
		return nil, nil
	}
	return t.traces.traceProduce, t.traces.traceFetch
}
