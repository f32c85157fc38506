package telemetry

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/exporters/otlp/otlpmetric/otlpmetricgrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlpmetric/otlpmetrichttp"
	sdk "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
)

// outages lets the signals share one warning about a collector that none of them reaches.
type outages struct {
	log *slog.Logger
	// announced is when a signal began the outage that it has logged, or nil.
	announced atomic.Pointer[time.Time]
}

// exportGuard hides export errors from the SDK, and logs when an outage starts and ends.
type exportGuard struct {
	*outages
	signal    string
	reached   atomic.Bool               // the last export succeeded
	reachedAt atomic.Pointer[time.Time] // when an export last succeeded, or nil
	warned    atomic.Pointer[time.Time] // when this signal logged its current outage, or nil
	closing   atomic.Bool
}

// claimWarning reports whether a failure needs a warning. Another signal's warning covers it,
// unless this signal has worked since: then the two have different faults.
func (w *exportGuard) claimWarning() bool {
	now, other, reached := time.Now(), w.announced.Load(), w.reachedAt.Load()
	isCovered := other != nil && (reached == nil || reached.Before(*other))
	if w.warned.Load() != nil || isCovered || !w.announced.CompareAndSwap(other, &now) {
		return false
	}
	w.warned.Store(&now)
	return true
}

// send runs an export, skipping it during shutdown if the collector is unreachable.
func (w *exportGuard) send(ctx context.Context, do func() error) {
	if w.closing.Load() && !w.reached.Load() {
		return
	}
	err := do()
	w.reached.Store(err == nil)
	if err != nil {
		if !w.closing.Load() && w.claimWarning() {
			w.log.WarnContext(ctx, w.signal+" do not reach the OpenTelemetry collector; "+
				"each export that fails is dropped", "error", err)
		}
		return
	}
	w.reachedAt.Store(new(time.Now()))
	if own := w.warned.Swap(nil); own != nil {
		w.announced.CompareAndSwap(own, nil)
		w.log.InfoContext(ctx, w.signal+" reach the OpenTelemetry collector again")
	}
}

// close shuts down a provider. It waits briefly, and only if the last export succeeded.
func (w *exportGuard) close(ctx context.Context, shutdown func(context.Context) error) {
	w.closing.Store(true)
	ctx, cancel := context.WithTimeout(ctx, finalExportTimeout)
	defer cancel()
	if err := shutdown(ctx); err != nil {
		w.log.DebugContext(ctx, "the last "+w.signal+" did not reach the OpenTelemetry collector", "error", err)
	}
}

// push sends metrics to a collector.
type push struct {
	sdk.Exporter
	guard    exportGuard
	identity *identity
}

// finalExportTimeout limits the flush at shutdown.
const finalExportTimeout = time.Second

// newPush returns the metric exporter that the environment selects, or nil. It does not connect.
func newPush(ctx context.Context, id *identity, outages *outages) (*push, error) {
	protocol, err := otlpProtocol(os.Getenv, "METRICS")
	if err != nil || protocol == "" {
		return nil, err
	}
	warnUnlessOneOf(ctx, outages.log, "OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE",
		"cumulative", "delta", "lowmemory")
	p := &push{guard: exportGuard{outages: outages, signal: "metrics"}, identity: id}
	if protocol == "grpc" {
		p.Exporter, err = otlpmetricgrpc.New(ctx)
	} else {
		p.Exporter, err = otlpmetrichttp.New(ctx)
	}
	return p, err
}

// defaultExportInterval gives four samples to the shortest rate that Grafana computes by default.
// With the SDK's default of a minute, such graphs are empty.
const defaultExportInterval = 15 * time.Second

// newReader returns the reader that exports the instruments and the other sources periodically.
func (p *push) newReader(ctx context.Context, others ...sdk.Producer) sdk.Reader {
	const variable = "OTEL_METRIC_EXPORT_INTERVAL"
	interval, text := defaultExportInterval, strings.TrimSpace(os.Getenv(variable))
	if ms, err := strconv.Atoi(text); err == nil && ms > 0 {
		interval = time.Duration(ms) * time.Millisecond
	} else if text != "" {
		warnIgnored(ctx, p.guard.log, variable, text, "a number of milliseconds, such as 15000")
	}
	options := []sdk.PeriodicReaderOption{sdk.WithInterval(interval)}
	for _, producer := range others {
		options = append(options, sdk.WithProducer(producer))
	}
	return sdk.NewPeriodicReader(p, options...)
}

// listProducers returns a broker's sources of metrics besides its instruments.
func (p *push) listProducers(topics *topicCollector, process prometheus.Gatherer) []sdk.Producer {
	return []sdk.Producer{
		&topicProducer{topics: topics, temporality: p.Temporality(sdk.InstrumentKindCounter), start: time.Now()},
		newProcessProducer(process, p.Temporality(sdk.InstrumentKindObservableCounter)),
	}
}

// otlpProtocol returns the OTLP protocol for METRICS, TRACES or LOGS from the standard variables,
// or "" if export is off. It validates them, because the SDK silently replaces invalid values with
// defaults.
func otlpProtocol(env func(string) string, signal string) (protocol string, err error) {
	first := func(names ...string) (string, string) {
		for _, n := range names {
			if v := env(n); strings.TrimSpace(v) != "" {
				return n, v
			}
		}
		return "", ""
	}
	requested := strings.Split(strings.ToLower(strings.ReplaceAll(env("OTEL_"+signal+"_EXPORTER"), " ", "")), ",")
	name, endpoint := first("OTEL_EXPORTER_OTLP_"+signal+"_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
	switch {
	case strings.EqualFold(strings.TrimSpace(env("OTEL_SDK_DISABLED")), "true"),
		requested[0] != "" && !slices.Contains(requested, "otlp"), requested[0] == "" && name == "":
		return "", nil
	case name != "":
		if err := CheckEndpoint(endpoint); err != nil {
			// Omit any credentials.
			return "", fmt.Errorf("%s %.200q: %w", name, endpoint[strings.LastIndex(endpoint, "@")+1:], err)
		}
	}
	switch name, p := first("OTEL_EXPORTER_OTLP_"+signal+"_PROTOCOL",
		"OTEL_EXPORTER_OTLP_PROTOCOL"); strings.ToLower(strings.TrimSpace(p)) {
	case "", "http/protobuf":
		return "http/protobuf", nil
	case "grpc":
		return "grpc", nil
	default:
		return "", fmt.Errorf("%s %.40q: want http/protobuf or grpc", name, p)
	}
}

// warnUnlessOneOf logs a variable whose value the SDK will ignore.
func warnUnlessOneOf(ctx context.Context, log *slog.Logger, name string, valid ...string) {
	if v := strings.TrimSpace(os.Getenv(name)); v != "" && !slices.Contains(valid, strings.ToLower(v)) {
		warnIgnored(ctx, log, name, v, "one of "+strings.Join(valid, ", "))
	}
}

// warnUnlessRatio logs a variable that is not a number from 0 to 1.
func warnUnlessRatio(ctx context.Context, log *slog.Logger, name string) {
	v := strings.TrimSpace(os.Getenv(name))
	if ratio, err := strconv.ParseFloat(v, 64); v != "" && (err != nil || ratio < 0 || ratio > 1) {
		warnIgnored(ctx, log, name, v, "a number from 0 to 1, such as 0.1")
	}
}

func warnIgnored(ctx context.Context, log *slog.Logger, name, value, want string) {
	log.WarnContext(
		ctx,
		"ignoring an OpenTelemetry variable",
		"error",
		fmt.Errorf("%s %.40q: want %s", name, value, want),
	)
}

// CheckEndpoint validates a collector URL.
func CheckEndpoint(s string) error {
	if u, err := url.Parse(s); err != nil || u.Host == "" || (u.Scheme != "http" && u.Scheme != "https") {
		return errors.New("want a URL such as http://collector:4318")
	}
	return nil
}

// Export implements sdk.Exporter. It never fails.
func (p *push) Export(ctx context.Context, m *metricdata.ResourceMetrics) error {
	p.identity.apply(m)
	p.guard.send(ctx, func() error { return exportMetrics(ctx, m, p.Exporter.Export) })
	return nil
}
