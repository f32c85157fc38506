package access

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"

	colpb "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// summarizeSpan returns the number of a span's trace, its name, its topic and its error.
func summarizeSpan(span *tracepb.Span) string {
	text := fmt.Sprint(span.GetTraceId()[15], " ", span.GetName())
	for _, a := range span.GetAttributes() {
		if a.GetKey() == "messaging.destination.name" || a.GetKey() == "error.type" {
			text += ", " + a.GetValue().GetStringValue()
		}
	}
	return text
}

// collectSpans enables tracing, and returns a function that lists the exported spans.
func collectSpans(t *testing.T) (list func() []string) {
	var mu sync.Mutex
	var spans []string
	collector := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		var export colpb.ExportTraceServiceRequest
		body, err := io.ReadAll(r.Body)
		if err != nil || proto.Unmarshal(body, &export) != nil || strings.Contains(string(body), "secret") {
			t.Errorf("the export is %q, %v", body, err)
		}
		mu.Lock()
		defer mu.Unlock()
		for _, resource := range export.GetResourceSpans() {
			for _, span := range resource.GetScopeSpans()[0].GetSpans() {
				spans = append(spans, summarizeSpan(span))
			}
		}
	}))
	t.Cleanup(collector.Close)
	t.Setenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", collector.URL)
	t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "10")
	return func() []string {
		mu.Lock()
		defer mu.Unlock()
		return slices.Sorted(slices.Values(spans))
	}
}

func TestTracesShowCallsAndEachDeliveredRecord(t *testing.T) {
	listSpans := collectSpans(t)
	c := startCluster(t, 1)
	c.addTopics("shop.a", "other")
	key := c.addUser(tenant("shop"))
	parent := func(trace, flags int) string { return fmt.Sprintf("00-%032x-%016x-%02x", trace, 1, flags) }
	var records []string
	for trace, flags := range []int{0, 1, 1, 1} {
		records = append(records, fmt.Sprintf(
			`{"key":{"text":"secret"},"value":{"text":"v%d"},"headers":[{"key":"traceparent","value":{"text":%q}}]}`,
			trace+1, parent(trace+1, flags)))
	}
	const fetch, asJSON = "/malachi.v1.FetchService/Fetch", "Content-Type: application/json"
	c.post("/malachi.v1.ProduceService/Produce", key, `{"topic":"shop.a","records":[`+strings.Join(records, ",")+`]}`,
		asJSON, "Traceparent: "+parent(5, 1))
	c.post(fetch, key, `{"topic":"shop.a","maxRecords":2}`, asJSON, "Traceparent: "+parent(6, 0))
	c.post(fetch, key, `{"topic":"shop.a","maxRecords":3,"filter":{"key":{"text":"secret"}}}`, asJSON)
	c.post(fetch, key, `{"topic":"shop.a","waitMs":5000,"filter":{"key":{"text":"secret"}}}`, asJSON)
	c.post("/v1/topics/other/records?key=secret", key, "{}", asJSON, "Traceparent: "+parent(7, 1))

	want := []string{
		"5 malachi.v1.ProduceService/Produce, shop.a", "7 POST /v1/topics/{topic}/records, other, PERMISSION_DENIED",
	}
	for trace, fetches := range map[int]int{2: 3, 3: 2, 4: 1} {
		for _, name := range append(slices.Repeat([]string{"fetch"}, fetches), "produce", "quorum") {
			want = append(want, fmt.Sprintf("%d %s shop.a, shop.a", trace, name))
		}
	}
	slices.Sort(want)
	testwait.Value(t, "the spans are exported", func() (any, error) {
		if got := listSpans(); !slices.Equal(got, want) {
			return nil, fmt.Errorf("got %q, want %q", got, want)
		}
		return want, nil
	})
}
