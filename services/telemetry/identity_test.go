package telemetry

import (
	"errors"
	"log/slog"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	colpb "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	metricspb "go.opentelemetry.io/proto/otlp/metrics/v1"
)

// exportOnDemand returns telemetry, and a function that returns its next export.
func exportOnDemand(t *testing.T) (*Telemetry, func() (resource string, byName map[string]*metricspb.Metric)) {
	t.Helper()
	exports := make(chan *metricspb.ResourceMetrics, 10)
	collector(t, func(_ http.ResponseWriter, m *colpb.ExportMetricsServiceRequest) {
		exports <- m.GetResourceMetrics()[0]
	})
	t.Setenv("OTEL_METRIC_EXPORT_INTERVAL", "3600000")
	m := opened(t, 1)
	return m, func() (string, map[string]*metricspb.Metric) {
		if err := m.provider.ForceFlush(t.Context()); err != nil {
			t.Fatal(err)
		}
		export, byName := <-exports, map[string]*metricspb.Metric{}
		for _, scoped := range export.GetScopeMetrics() {
			for _, one := range scoped.GetMetrics() {
				byName[one.GetName()] = one
			}
		}
		return export.GetResource().String(), byName
	}
}

func TestBothPathsHaveTheSameMetricsAndIdentity(t *testing.T) {
	t.Setenv("OTEL_RESOURCE_ATTRIBUTES", "cloud.availability_zone=overridden")
	m, export := exportOnDemand(t)
	m.Identify(Identity{ClusterID: "c0ffee", ClusterName: "staging", BrokerID: "b10b", Zone: "a"})
	m.Produced(uid(1), 1, 1, "ok", 0)
	m.Call("Produce", "ok", 0)
	page := scrape(t, m)
	resource, metrics := export()
	for _, value := range []string{`"c0ffee"`, `"staging"`, `"b10b"`, `"overridden"`} {
		if !strings.Contains(resource, value) || !strings.Contains(page, value) {
			t.Errorf("target_info or the resource lacks %s: %s", value, resource)
		}
	}
	if scraped := strings.Count(page, "\n# TYPE ") - 1; scraped != len(metrics) || metrics["go_goroutines"] == nil {
		t.Errorf("a scrape has %d metrics besides target_info, but an export has %d", scraped, len(metrics))
	}
	for name, one := range metrics {
		if !strings.Contains(one.String(), `"staging"`) {
			t.Errorf("%s does not name the cluster", name)
		}
	}
}

func TestProcessCountersFollowTheTemporality(t *testing.T) {
	t.Setenv("OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", "delta")
	_, export := exportOnDemand(t)
	var points []*metricspb.NumberDataPoint
	for range 2 {
		_, metrics := export()
		sum := metrics["go_memstats_alloc_bytes_total"].GetSum()
		if sum.GetAggregationTemporality() != metricspb.AggregationTemporality_AGGREGATION_TEMPORALITY_DELTA {
			t.Fatalf("the counter is %v", sum)
		}
		points = append(points, sum.GetDataPoints()[0])
	}
	if points[1].GetStartTimeUnixNano() != points[0].GetTimeUnixNano() {
		t.Errorf("the second point does not continue the first: %v", points)
	}
}

func TestOneOutageOfTheCollectorIsLoggedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		shared := &outages{log: slog.New(slog.NewTextHandler(&log, nil))}
		metrics, traces, down := &exportGuard{outages: shared}, &exportGuard{outages: shared}, errors.New("down")
		for i, step := range []struct {
			signal   *exportGuard
			err      error
			warnings int
		}{
			{metrics, nil, 0}, {traces, down, 1}, {metrics, down, 1}, {traces, down, 1},
			{metrics, nil, 1}, {metrics, down, 2}, // a lasting fault of the traces does not hide a new outage
			{metrics, nil, 2}, {traces, nil, 2}, {traces, down, 3},
		} {
			<-time.After(time.Second)
			step.signal.send(t.Context(), func() error { return step.err })
			if got := strings.Count(log.String(), "WARN"); got != step.warnings {
				t.Fatalf("after step %d, there are %d warnings, want %d", i, got, step.warnings)
			}
		}
	})
}
