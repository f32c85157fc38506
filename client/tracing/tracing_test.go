package tracing

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"testing"

	"go.opentelemetry.io/otel/codes"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func TestOneTraceLeadsFromProducerToHandler(t *testing.T) {
	spans := tracetest.NewSpanRecorder()
	provider := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))
	s := clienttest.Start(t)
	s.Client(t, "orders", "copies")
	c, err := client.New(client.Config{Servers: []string{s.URL()}, Tracer: New(provider)})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close(t.Context())
	ctx, request := provider.Tracer("test").Start(t.Context(), "request")
	if err := c.Produce(ctx, "orders", client.Record{Value: []byte("paid")}); err != nil {
		t.Fatal(err)
	}
	m, err := c.ConsumeGroup("orders", "billing", client.GroupConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	failure := errors.New("the first attempt fails")
	err = m.Handle(t.Context(), client.HandleConfig{MinBackoff: 1}, func(ctx context.Context, r client.Record) error {
		defer func() { failure = nil }()
		if failure != nil {
			return failure
		}
		return c.Produce(ctx, "copies", r)
	})
	if err != nil {
		t.Fatal(err)
	}
	ended := spans.Ended()
	if len(ended) != 4 {
		t.Fatalf("%d spans, want 4", len(ended))
	}
	send, retry := ended[0].SpanContext(), ended[3].SpanContext()
	for i, want := range []struct {
		name   string
		kind   trace.SpanKind
		parent trace.SpanContext
		status codes.Code
		links  int
	}{
		{"send orders", trace.SpanKindProducer, request.SpanContext(), codes.Unset, 0},
		{"process orders", trace.SpanKindConsumer, send, codes.Error, 0},
		{"send copies", trace.SpanKindProducer, retry, codes.Unset, 1},
		{"process orders", trace.SpanKindConsumer, send, codes.Unset, 0},
	} {
		got := ended[i]
		if got.Name() != want.name || got.SpanKind() != want.kind || got.Parent().SpanID() != want.parent.SpanID() ||
			got.SpanContext().TraceID() != send.TraceID() || got.Status().Code != want.status ||
			len(got.Links()) != want.links {
			t.Errorf("span %d: %+v, want %+v", i, tracetest.SpanStubFromReadOnlySpan(got), want)
		}
	}

	// A record at the size limit has no room for the header.
	if err := c.Produce(ctx, "orders", client.Record{Value: make([]byte, client.MaxRecordBytes)}); err != nil {
		t.Error(err)
	}
}

func TestMetricsCountUnsampledRecords(t *testing.T) {
	reader := sdkmetric.NewManualReader()
	tracer := NewWithMetrics(sdktrace.NewTracerProvider(sdktrace.WithSampler(sdktrace.NeverSample())),
		sdkmetric.NewMeterProvider(sdkmetric.WithReader(reader)))
	for _, id := range []string{"a", "b"} {
		_, end := tracer.StartSend(t.Context(), "orders", client.Record{})
		end(nil)
		_, end = tracer.StartProcess(t.Context(), "orders", "billing", client.Record{ID: id})
		end(context.Canceled)
	}
	var collected metricdata.ResourceMetrics
	if err := reader.Collect(t.Context(), &collected); err != nil {
		t.Fatal(err)
	}
	got := map[string]string{}
	for _, m := range collected.ScopeMetrics[0].Metrics {
		switch data := m.Data.(type) {
		case metricdata.Sum[int64]:
			point := data.DataPoints[0]
			got[m.Name] = fmt.Sprint(point.Value, point.Attributes.HasValue("error.type"))
		case metricdata.Histogram[float64]:
			point := data.DataPoints[0]
			got[m.Name] = fmt.Sprint(point.Count, point.Attributes.HasValue("error.type"))
		}
	}
	want := map[string]string{
		"messaging.client.sent.messages": "2 false", "messaging.client.operation.duration": "2 false",
		"messaging.client.consumed.messages": "2 true", "messaging.process.duration": "2 true",
	}
	if !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
