package telemetry

import (
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	colpb "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	metricspb "go.opentelemetry.io/proto/otlp/metrics/v1"
	"google.golang.org/protobuf/proto"
)

func TestOTLPProtocolFromEnvironment(t *testing.T) {
	for env, want := range map[string]string{
		"": "",
		"OTEL_EXPORTER_OTLP_ENDPOINT=http://c:4318":                                               "http/protobuf",
		"OTEL_EXPORTER_OTLP_METRICS_ENDPOINT=http://c:4318/x":                                     "http/protobuf",
		"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=http://c:4318":                                        "",
		"OTEL_EXPORTER_OTLP_ENDPOINT=http://c:4317 OTEL_EXPORTER_OTLP_PROTOCOL=grpc":              "grpc",
		"OTEL_EXPORTER_OTLP_PROTOCOL=grpc":                                                        "",
		"OTEL_EXPORTER_OTLP_ENDPOINT=http://c OTEL_EXPORTER_OTLP_PROTOCOL=http/json":              "error",
		"OTEL_EXPORTER_OTLP_ENDPOINT=http://c OTEL_SDK_DISABLED=true":                             "",
		"OTEL_EXPORTER_OTLP_ENDPOINT=http://c OTEL_METRICS_EXPORTER=none":                         "",
		"OTEL_EXPORTER_OTLP_ENDPOINT=collector:4318":                                              "error",
		"OTEL_EXPORTER_OTLP_ENDPOINT=127.0.0.1:4318":                                              "error",
		"OTEL_EXPORTER_OTLP_ENDPOINT=http://c OTEL_EXPORTER_OTLP_PROTOCOL=GRPC":                   "grpc",
		"OTEL_EXPORTER_OTLP_ENDPOINT=http://c OTEL_METRICS_EXPORTER=None":                         "",
		"OTEL_METRICS_EXPORTER=prometheus,otlp":                                                   "http/protobuf",
		"OTEL_EXPORTER_OTLP_ENDPOINT=http://c OTEL_METRICS_EXPORTER=otlp OTEL_SDK_DISABLED=false": "http/protobuf",
	} {
		vars := map[string]string{}
		for _, v := range strings.Fields(env) {
			name, value, _ := strings.Cut(v, "=")
			vars[name] = value
		}
		got, err := otlpProtocol(func(name string) string { return vars[name] }, "METRICS")
		if err != nil {
			got = "error"
		}
		if got != want {
			t.Errorf("%s: %q, want %q", env, got, want)
		}
	}
}

// collector takes metrics at an address that the environment names.
func collector(t *testing.T, take func(w http.ResponseWriter, m *colpb.ExportMetricsServiceRequest)) {
	t.Helper()
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var m colpb.ExportMetricsServiceRequest
		if b, err := io.ReadAll(r.Body); err != nil || proto.Unmarshal(b, &m) != nil {
			t.Errorf("not what OTLP sends: %v", err)
		}
		take(w, &m)
	}))
	t.Cleanup(s.Close)
	t.Setenv("OTEL_EXPORTER_OTLP_METRICS_ENDPOINT", s.URL+"/v1/metrics")
	t.Setenv("OTEL_METRIC_EXPORT_INTERVAL", "20")
}

// The collector gets the same metrics as Prometheus, with resource attributes.
func TestMetricsAreExported(t *testing.T) {
	names, from := make(chan string, 10000), make(chan string, 10000)
	collector(t, func(_ http.ResponseWriter, m *colpb.ExportMetricsServiceRequest) {
		for _, r := range m.GetResourceMetrics() {
			from <- r.GetResource().String()
			for _, s := range r.GetScopeMetrics() {
				for _, m := range s.GetMetrics() {
					names <- m.GetName()
				}
			}
		}
	})
	m := openedAs(t, 1, Config{Version: "v7", Instance: "here:1"})
	m.Produced(uid(1), 1, 1, "ok", 0)
	if who := <-from; !strings.Contains(who, "here:1") || !strings.Contains(who, "v7") {
		t.Errorf("the metrics are of %s", who)
	}
	missing := map[string]bool{
		"malachi.disk.free": true, "malachi.topic.produce.records": true, "malachi.group.lag": true,
	}
	for len(missing) > 0 {
		delete(missing, <-names)
	}
}

// The per-topic counters must agree with the SDK's own, and leave Prometheus cumulative.
func TestTemporalityFromEnvironment(t *testing.T) {
	const own, sdks = "malachi.topic.produce.records", "malachi.produce.records"
	for preference, want := range map[string]float64{"": 7, "cumulative": 7, "delta": 4, "lowmemory": 4} {
		t.Run(preference, func(t *testing.T) {
			exports := make(chan map[string]*metricspb.Sum, 10)
			collector(t, func(_ http.ResponseWriter, m *colpb.ExportMetricsServiceRequest) {
				sums := map[string]*metricspb.Sum{}
				for _, s := range m.GetResourceMetrics()[0].GetScopeMetrics() {
					for _, m := range s.GetMetrics() {
						sums[m.GetName()] = m.GetSum()
					}
				}
				exports <- sums
			})
			t.Setenv("OTEL_METRIC_EXPORT_INTERVAL", "3600000")
			t.Setenv("OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", preference)
			m := opened(t, 0)
			var points []*metricspb.NumberDataPoint
			for i, records := range []int{3, 4} {
				m.Produced(uid(1), records, 1, "ok", 0)
				total := fmt.Sprintf(`malachi_topic_produce_records_total{topic="orders-of-shop-0001"} %d`, 3+4*i)
				if !strings.Contains(scrape(t, m), total) {
					t.Errorf("Prometheus does not get %s", total)
				}
				if err := m.provider.ForceFlush(t.Context()); err != nil {
					t.Fatal(err)
				}
				sums := <-exports
				if sums[own].GetAggregationTemporality() != sums[sdks].GetAggregationTemporality() {
					t.Fatalf("the temporalities differ:\n%v\n%v", sums[own], sums[sdks])
				}
				points = append(points, sums[own].GetDataPoints()[0])
			}
			start := points[0].GetStartTimeUnixNano()
			if want == 4 {
				start = points[0].GetTimeUnixNano()
			}
			if points[1].GetAsDouble() != want || points[1].GetStartTimeUnixNano() != start {
				t.Errorf("%v, want %v since %d", points, want, start)
			}
		})
	}
}

func TestDeadCollectorDoesNotDelayShutdown(t *testing.T) {
	t.Run("refuses", func(t *testing.T) {
		calls := make(chan struct{}, 10000)
		collector(t, func(w http.ResponseWriter, _ *colpb.ExportMetricsServiceRequest) {
			calls <- struct{}{}
			w.WriteHeader(http.StatusBadRequest)
		})
		t.Setenv("OTEL_METRIC_EXPORT_INTERVAL", "3600000")
		m := openedAs(t, 0, Config{})
		if err := m.Close(t.Context()); err != nil || len(calls) > 0 {
			t.Errorf("%v, %d calls", err, len(calls))
		}
	})
	t.Run("hangs", func(t *testing.T) {
		asked, over := make(chan struct{}, 10000), make(chan struct{})
		var later atomic.Bool
		collector(t, func(http.ResponseWriter, *colpb.ExportMetricsServiceRequest) {
			asked <- struct{}{}
			if later.Swap(true) {
				<-over
			}
		})
		defer close(over)
		m := openedAs(t, 0, Config{})
		<-asked
		<-asked
		if err := m.Close(t.Context()); err != nil { // else it would hang until the test ends
			t.Error(err)
		}
	})
}

func TestInvalidOTLPSettingsDoNotFailStartup(t *testing.T) {
	for _, name := range []string{
		"OTEL_EXPORTER_OTLP_PROTOCOL", "OTEL_TRACES_SAMPLER", "OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE",
		"OTEL_TRACES_SAMPLER_ARG",
	} {
		t.Run(name, func(t *testing.T) {
			t.Setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1")
			t.Setenv(name, "smoke")
			var said strings.Builder
			m, err := New(Config{}, slog.New(slog.NewTextHandler(&said, nil)))
			if err != nil || !strings.Contains(said.String(), name+` \"smoke\": want`) {
				t.Fatalf("got %v %s, want a warning about %s", err, &said, name)
			}
			if err := m.Close(t.Context()); err != nil {
				t.Error(err)
			}
		})
	}
}
