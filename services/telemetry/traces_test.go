package telemetry

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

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
	written, read := m.Traces()
	began := time.Now()
	for _, other := range []string{"", parent + "00", "nonsense"} {
		written(uid(1), traced(t, other, batch.CodecNone), began, storage.Time(began.UnixNano()))
		read(uid(1), traced(t, other, batch.CodecNone), began)
	}
	read(uid(1), []byte("damaged"), began)
	written(uid(1), traced(t, parent+"01", batch.CodecNone), began, storage.Time(began.UnixNano()))
	read(uid(1), traced(t, parent+"01", batch.CodecZstd), began)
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
		t.Fatalf("%v", got)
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
			written, _ := m.Traces()
			written(uid(1), traced(t, c.header, batch.CodecNone), time.Now(), 0)
			if err := m.traces.provider.ForceFlush(t.Context()); err != nil || len(spans) != c.want {
				t.Errorf("%+v: %d spans, %v", c, len(spans), err)
			}
		})
	}
}

// One batch per second is always allowed.
func TestTraceInspectionIsRateLimited(t *testing.T) {
	tr, now := &traces{}, time.Unix(1_800_000_000, 0)
	if !tr.allowInspection(now, 2*maxInspectedBytes) || tr.allowInspection(now, 1) ||
		!tr.allowInspection(now.Add(time.Second), maxInspectedBytes/2) ||
		!tr.allowInspection(now.Add(time.Second), maxInspectedBytes/2) || tr.allowInspection(now.Add(time.Second), 1) {
		t.Error("not bounded")
	}
}

func TestTracingIsOffByDefault(t *testing.T) {
	if written, read := opened(t, 0).Traces(); written != nil || read != nil {
		t.Error("traces were recorded although tracing is off")
	}
}
