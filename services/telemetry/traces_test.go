package telemetry

import (
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	colpb "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	parent     = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-"
	traceState = "vendor=a,other=b"
)

func traced(t *testing.T, header string, codec batch.Codec) []byte {
	t.Helper()
	var b batch.Builder
	r := &batch.Record{Value: make([]byte, 1000)}
	if header != "" {
		r.Headers = []batch.RecordHeader{
			{Key: []byte("traceparent"), Value: []byte(header)}, {Key: []byte("tracestate"), Value: []byte(traceState)},
		}
	}
	if err := b.Add(r, 0); err != nil {
		t.Fatal(err)
	}
	raw, err := b.Build(nil, batch.Options{Codec: codec})
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

// collectSpans receives spans at an address that the environment names.
func collectSpans(t *testing.T) <-chan *tracepb.Span {
	t.Helper()
	spans := make(chan *tracepb.Span, 100)
	s := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		var m colpb.ExportTraceServiceRequest
		if b, err := io.ReadAll(r.Body); err != nil || proto.Unmarshal(b, &m) != nil {
			t.Errorf("not what OTLP sends: %v", err)
		}
		for _, r := range m.GetResourceSpans() {
			for _, s := range r.GetScopeSpans() {
				for _, span := range s.GetSpans() {
					spans <- span
				}
			}
		}
	}))
	t.Cleanup(s.Close)
	t.Setenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", s.URL+"/v1/traces")
	return spans
}

// A sampled record yields three spans, and other records none.
func TestTraces(t *testing.T) {
	spans := collectSpans(t)
	m := opened(t, 0)
	began := time.Now()
	for _, other := range []string{"", parent + "00", "nonsense"} {
		m.traces.Produced(uid(1), traced(t, other, batch.CodecNone), "ok", began, storage.Time(began.UnixNano()))
		m.traces.FetchedBatch(uid(1), traced(t, other, batch.CodecNone), nil, began)
	}
	m.traces.FetchedBatch(uid(1), []byte("damaged"), nil, began)
	m.traces.Produced(uid(1), traced(t, parent+"01", batch.CodecNone), "ok", began, storage.Time(began.UnixNano()))
	m.traces.FetchedBatch(uid(1), traced(t, parent+"01", batch.CodecZstd), nil, began)
	if err := m.traces.provider.ForceFlush(t.Context()); err != nil {
		t.Fatal(err)
	}
	got := map[string]*tracepb.Span{}
	for len(spans) > 0 {
		s := <-spans
		got[s.GetName()] = s
		if string(s.GetTraceId()) != "\x0a\xf7\x65\x19\x16\xcd\x43\xdd\x84\x48\xeb\x21\x1c\x80\x31\x9c" {
			t.Errorf("%s is in another trace", s.GetName())
		}
		if s.GetTraceState() != traceState {
			t.Errorf("%s has the trace state %q", s.GetName(), s.GetTraceState())
		}
	}
	produce := got["produce orders-of-shop-0001"]
	quorum := got["quorum orders-of-shop-0001"]
	fetch := got["fetch orders-of-shop-0001"]
	if len(got) != 3 || produce == nil || quorum == nil || fetch == nil ||
		string(quorum.GetParentSpanId()) != string(produce.GetSpanId()) {
		t.Fatalf("got %v, want the spans produce, its child quorum, and fetch", got)
	}
}

func TestSamplerFromEnvironment(t *testing.T) {
	for _, c := range []struct {
		sampler, arg, header string
		want                 int
	}{
		{"", "", parent + "00", 0},
		{"always_off", "", parent + "01", 0},
		{"always_on", "", parent + "00", 2},
		{"always_on", "", "", 0},
		{"traceidratio", "0", parent + "01", 0},
		{"traceidratio", "1", parent + "00", 2},
		{"parentbased_always_off", "", parent + "01", 2},
	} {
		t.Run(c.sampler, func(t *testing.T) {
			t.Setenv("OTEL_TRACES_SAMPLER", c.sampler)
			t.Setenv("OTEL_TRACES_SAMPLER_ARG", c.arg)
			spans, m := collectSpans(t), opened(t, 0)
			m.traces.Produced(uid(1), traced(t, c.header, batch.CodecNone), "ok", time.Now(), 0)
			if err := m.traces.provider.ForceFlush(t.Context()); err != nil || len(spans) != c.want {
				t.Errorf("%+v: %d spans, %v", c, len(spans), err)
			}
		})
	}
}

// One batch per second is always allowed.
func TestTraceInspectionIsRateLimited(t *testing.T) {
	tr, now := &traceBudget{}, time.Unix(1_800_000_000, 0)
	if !tr.admit(now, 2*maxInspectedBytes) || tr.admit(now, 1) ||
		!tr.admit(now.Add(time.Second), maxInspectedBytes/2) ||
		!tr.admit(now.Add(time.Second), maxInspectedBytes/2) || tr.admit(now.Add(time.Second), 1) {
		t.Error("not bounded")
	}
}

func TestTracingIsOffByDefault(t *testing.T) {
	if opened(t, 0).Traces() != nil {
		t.Error("traces were recorded although tracing is off")
	}
}

func TestSpansAreLimitedForEachSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		recorder := tracetest.NewSpanRecorder()
		provider := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(recorder))
		traces := &Traces{tracer: provider.Tracer(scope), topics: &topicCollector{}}
		unsampled, sampled := traced(t, parent+"00", batch.CodecNone), traced(t, parent+"01", batch.CodecNone)
		for range maxServerSpans + 5 {
			traces.FetchedBatch(uid(1), unsampled, nil, time.Now())
			traces.FetchedBatch(uid(1), sampled, nil, time.Now())
		}
		if spans, omitted := len(recorder.Ended()), traces.fetched.omitted.Load(); spans != 500 || omitted != 10 {
			t.Fatalf("%d spans and %d omitted batches, want 500 and 10", spans, omitted)
		}
		recorder.Reset()
		traces.Produced(uid(1), sampled, "DISK_FULL", time.Now(), 0)
		<-time.After(time.Second)
		traces.FetchedBatch(uid(1), sampled, nil, time.Now())
		if spans := recorder.Ended(); len(spans) != 2 || spans[0].Status().Description != "DISK_FULL" {
			t.Errorf("got %v, want a failed write and a fetch", tracetest.SpanStubsFromReadOnlySpans(spans))
		}
	})
}

func TestLogOfATracedCallHasItsTraceID(t *testing.T) {
	collectSpans(t)
	request := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/", nil)
	request.Header.Set("Traceparent", parent+"01")
	ctx, _ := opened(t, 0).Traces().StartCall(request)
	var lines strings.Builder
	slog.New(NewLog(slog.NewTextHandler(&lines, nil))).WarnContext(ctx, "call failed")
	if !strings.Contains(lines.String(), "trace_id=0af7651916cd43dd8448eb211c80319c span_id=") {
		t.Errorf("the line is %q", lines.String())
	}
}
