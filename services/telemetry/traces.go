package telemetry

import (
	"context"
	"net/http"
	"os"
	"strings"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"
	"go.opentelemetry.io/otel/trace/noop"

	"github.com/malachilog/malachi/services/api/admission"
)

// Traces adds the broker's spans to the traces of calls and records. It never starts a trace. It is
// safe for concurrent use.
type Traces struct {
	sdktrace.SpanExporter
	guard    exportGuard
	backlog  *backlog
	provider *sdktrace.TracerProvider
	tracer   trace.Tracer
	topics   *topicCollector
	identity *identity
	// followsParent means that the sampler never traces what the parent has not sampled.
	followsParent bool

	// Each source has a budget, so that a replay or a stranger's calls cannot hide the writes.
	calls, produced, fetched traceBudget
}

// newTraces returns nil unless the environment enables tracing. It does not connect.
func newTraces(ctx context.Context, id *identity, outages *outages, names *topicCollector) (*Traces, error) {
	protocol, err := otlpProtocol(os.Getenv, "TRACES")
	if err != nil || protocol == "" {
		return nil, err
	}
	client := otlptracehttp.NewClient()
	if protocol == "grpc" {
		client = otlptracegrpc.NewClient()
	}
	t := &Traces{guard: exportGuard{outages: outages, signal: "traces"}, topics: names, identity: id}
	if t.SpanExporter, err = otlptrace.New(ctx, client); err != nil {
		return nil, err
	}
	// The SDK reads the sampler from the environment. Its default follows the parent.
	warnUnlessOneOf(ctx, outages.log, "OTEL_TRACES_SAMPLER", "always_on", "always_off", "traceidratio",
		"parentbased_always_on", "parentbased_always_off", "parentbased_traceidratio")
	warnUnlessRatio(ctx, outages.log, "OTEL_TRACES_SAMPLER_ARG")
	sampler := os.Getenv("OTEL_TRACES_SAMPLER")
	t.followsParent = sampler == "" || strings.HasPrefix(sampler, "parentbased_")
	t.backlog = newBacklog("OTEL_BSP_MAX_QUEUE_SIZE")
	queue := spanQueue{sdktrace.NewBatchSpanProcessor(t, sdktrace.WithMaxQueueSize(t.backlog.size)), t.backlog}
	t.provider = sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(queue))
	t.tracer = t.provider.Tracer(scope)
	return t, nil
}

// ExportSpans implements sdktrace.SpanExporter. It never fails.
func (t *Traces) ExportSpans(ctx context.Context, spans []sdktrace.ReadOnlySpan) error {
	t.backlog.send(ctx, &t.guard, len(spans), func() error {
		return exportFitted(ctx, spans, t.fitSpan, t.SpanExporter.ExportSpans)
	})
	return nil
}

func (t *Traces) fitSpan(f *fitter, s sdktrace.ReadOnlySpan) sdktrace.ReadOnlySpan {
	// A client chooses the trace state, which can have 16 KiB. The SDK has checked that it is
	// ASCII.
	f.bytes += len(s.SpanContext().TraceState().String())
	status := s.Status()
	status.Description = f.text(status.Description)
	return fittedSpan{
		ReadOnlySpan: s, resource: t.identity.current.Load(),
		name: f.text(s.Name()), status: status, attributes: f.attributes(s.Attributes()),
	}
}

// fittedSpan replaces the text of a span, which has no events or links. It also replaces the
// provider's resource, which is fixed before the broker knows its ID.
type fittedSpan struct {
	sdktrace.ReadOnlySpan
	resource   *resource.Resource
	name       string
	status     sdktrace.Status
	attributes []attribute.KeyValue
}

func (s fittedSpan) Resource() *resource.Resource     { return s.resource }
func (s fittedSpan) Name() string                     { return s.name }
func (s fittedSpan) Status() sdktrace.Status          { return s.status }
func (s fittedSpan) Attributes() []attribute.KeyValue { return s.attributes }

// start begins a span if its source has the budget. The sampler may still decline it.
func (t *Traces) start(
	parent context.Context, budget *traceBudget, name string, options ...trace.SpanStartOption,
) (_ context.Context, _ trace.Span, hadBudget bool) {
	if !budget.admit(time.Now(), 0) {
		return parent, noop.Span{}, false
	}
	ctx, span := t.tracer.Start(parent, name, append(options, trace.WithSpanKind(trace.SpanKindServer))...)
	if span.IsRecording() {
		budget.countSpan()
	}
	return ctx, span, true
}

// StartCall implements rpc.CallTracer.
func (t *Traces) StartCall(r *http.Request) (context.Context, func(admission.Refusal)) {
	ctx := propagation.TraceContext{}.Extract(r.Context(), propagation.HeaderCarrier(r.Header))
	if !trace.SpanContextFromContext(ctx).IsValid() {
		return ctx, nil
	}
	ctx, span, _ := t.start(ctx, &t.calls, "HTTP")
	if !span.IsRecording() {
		return ctx, nil
	}
	isGRPC := strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc")
	return ctx, func(call admission.Refusal) {
		describeCall(span, call, isGRPC)
		span.End()
	}
}

// describeCall names a span after its route. It leaves out the URL and the error's text, which can
// contain a token or a record's key.
func describeCall(span trace.Span, call admission.Refusal, isGRPC bool) {
	if method, route, isHTTP := strings.Cut(call.Method, " "); isHTTP {
		span.SetName(call.Method)
		span.SetAttributes(attribute.String("http.request.method", method), attribute.String("http.route", route))
	} else if procedure, isRPC := strings.CutPrefix(call.Method, "/"); isRPC {
		system := "connectrpc"
		if isGRPC {
			system = "grpc"
		}
		span.SetName(procedure)
		span.SetAttributes(attribute.String("rpc.system.name", system), attribute.String("rpc.method", procedure))
	}
	if call.Topic != "" {
		span.SetAttributes(messagingSystem, destinationName.String(copyName(call.Topic)))
	}
	if call.User != "" {
		span.SetAttributes(attribute.String("user.name", call.User))
	}
	if call.Reason != "" {
		span.SetAttributes(attribute.String("error.type", call.Reason))
		span.SetStatus(codes.Error, strings.TrimSpace(call.Reason+" "+call.Limit))
	}
}

// Traces returns nil if tracing is off.
func (t *Telemetry) Traces() *Traces { return t.traces }
