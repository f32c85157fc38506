package telemetry

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/otel/metric"
	sdk "go.opentelemetry.io/otel/sdk/metric"
)

// CopierTotals sum up a process of `malachi mirror run`.
type CopierTotals struct {
	Records, Bytes, ClampedTimestamps        uint64
	LagOffsets                               int64
	Lag                                      time.Duration // the highest
	Topics, SkippedTopics, StoppedPartitions int
}

// Copier exports a copier's metrics on the same two paths as a broker's. It omits the metrics of
// the process, which the dashboards would take for a broker's. Safe for concurrent use.
type Copier struct {
	provider *sdk.MeterProvider
	registry *prometheus.Registry
	push     *push // nil if disabled
	identity identity
}

// NewCopier starts to export if the environment names an OpenTelemetry collector. read runs at
// every scrape and export, and must not block. The caller must close the result.
func NewCopier(ctx context.Context, cfg Config, log *slog.Logger, read func() CopierTotals) (*Copier, error) {
	c := &Copier{registry: prometheus.NewRegistry(), identity: identity{cfg: cfg, service: "malachi-mirror"}}
	c.identity.set(Identity{})
	scraped, err := newScrapeReader(c.registry)
	if err != nil {
		return nil, err
	}
	options := []sdk.Option{sdk.WithReader(scraped)}
	if p, err := newPush(ctx, &c.identity, &outages{log: log}); err != nil {
		log.WarnContext(ctx, "metrics are not pushed to an OpenTelemetry collector", "error", err)
	} else if p != nil {
		c.push = p
		options = append(options, sdk.WithReader(p.newReader(ctx)))
	}
	c.provider = sdk.NewMeterProvider(options...)
	if err := c.observe(read); err != nil {
		c.Close(ctx)
		return nil, err
	}
	return c, nil
}

func (c *Copier) observe(read func() CopierTotals) error {
	s := &instrumentSet{meter: c.provider.Meter(scope)}
	records := s.newCounter("malachi.copier.records", "{record}", "Records that this process has copied.")
	bytes := s.newCounter("malachi.copier.bytes", "By", "Bytes of the batches that this process has appended.")
	clamped := s.newCounter("malachi.copier.clamped_timestamps", "{timestamp}",
		"Timestamps that were not between 1970 and 2262.")
	offsets := s.newGauge("malachi.copier.lag_offsets", "{offset}", "Offsets of the source that the mirrors lack.")
	topics := s.newGauge("malachi.copier.topics", "{topic}", "Mirrors that are being copied.")
	skipped := s.newGauge("malachi.copier.skipped_topics", "{topic}", "Selected topics that cannot be copied.")
	stopped := s.newGauge("malachi.copier.stopped_partitions", "{partition}", "Partitions that have stopped.")
	lag, err := s.meter.Float64ObservableGauge("malachi.copier.lag", metric.WithUnit("s"),
		metric.WithDescription("The longest time since a partition had caught up."))
	s.add(lag, err)
	if err := errors.Join(s.errs...); err != nil {
		return err
	}
	_, err = s.meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		t := read()
		o.ObserveInt64(records, int64(t.Records))
		o.ObserveInt64(bytes, int64(t.Bytes))
		o.ObserveInt64(clamped, int64(t.ClampedTimestamps))
		o.ObserveInt64(offsets, t.LagOffsets)
		o.ObserveInt64(topics, int64(t.Topics))
		o.ObserveInt64(skipped, int64(t.SkippedTopics))
		o.ObserveInt64(stopped, int64(t.StoppedPartitions))
		o.ObserveFloat64(lag, t.Lag.Seconds())
		return nil
	}, s.all...)
	return err
}

// NeedsCluster reports whether the metrics are pushed without the name of a cluster.
func (c *Copier) NeedsCluster() bool {
	return c.push != nil && !c.identity.current.Load().Set().HasValue(clusterKey)
}

// Identify names the cluster that receives the copies, in everything that is pushed from now on.
func (c *Copier) Identify(id Identity) { c.identity.set(id) }

// Handler serves the Prometheus text format.
func (c *Copier) Handler() http.Handler {
	return promhttp.HandlerFor(c.registry, promhttp.HandlerOpts{})
}

// Close ends the export without waiting for an unreachable collector.
func (c *Copier) Close(ctx context.Context) {
	if c.push == nil {
		_ = c.provider.Shutdown(ctx) // there is nothing to flush
		return
	}
	c.push.guard.close(ctx, c.provider.Shutdown)
}
