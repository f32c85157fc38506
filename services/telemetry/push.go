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

	"go.opentelemetry.io/otel/exporters/otlp/otlpmetric/otlpmetricgrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlpmetric/otlpmetrichttp"
	sdk "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
)

// exportGuard hides export errors from the SDK, and logs when an outage starts and ends.
type exportGuard struct {
	log     *slog.Logger
	signal  string
	reached atomic.Bool // the last export succeeded
	warned  atomic.Bool // the current outage was logged
	closing atomic.Bool
}

// send runs an export, skipping it during shutdown if the collector is unreachable.
func (w *exportGuard) send(ctx context.Context, do func() error) {
	if w.closing.Load() && !w.reached.Load() {
		return
	}
	err := do()
	w.reached.Store(err == nil)
	switch {
	case err != nil && !w.closing.Load() && w.warned.CompareAndSwap(false, true):
		w.log.WarnContext(ctx, w.signal+" do not reach the OpenTelemetry collector; retrying", "error", err)
	case err == nil && w.warned.CompareAndSwap(true, false):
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
	guard exportGuard
}

// finalExportTimeout limits the flush at shutdown.
const finalExportTimeout = time.Second

// newPush returns the metric exporter that the environment selects, or nil. It does not connect.
func newPush(ctx context.Context, log *slog.Logger) (*push, error) {
	protocol, err := otlpProtocol(os.Getenv, "METRICS")
	if err != nil || protocol == "" {
		return nil, err
	}
	warnUnlessOneOf(ctx, log, "OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", "cumulative", "delta", "lowmemory")
	p := &push{guard: exportGuard{log: log, signal: "metrics"}}
	if protocol == "grpc" {
		p.Exporter, err = otlpmetricgrpc.New(ctx)
	} else {
		p.Exporter, err = otlpmetrichttp.New(ctx)
	}
	return p, err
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
	p.guard.send(ctx, func() error { return p.Exporter.Export(ctx, m) })
	return nil
}
