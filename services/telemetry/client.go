package telemetry

import (
	"context"
	"errors"
	"log/slog"
	"net/http"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/otel/metric"
	sdk "go.opentelemetry.io/otel/sdk/metric"
)

// Client exports the metrics of a long-running client on the same two paths as a broker's. It omits
// the metrics of the process, which the dashboards would take for a broker's. Safe for concurrent
// use.
type Client struct {
	provider *sdk.MeterProvider
	registry *prometheus.Registry
	push     *push // nil if disabled
	identity identity
}

// Instruments are the metrics of one kind of Client. Their values are read at every scrape and
// export, by a function that must not block.
type Instruments struct {
	service string
	declare func(*instrumentSet) (observe func(metric.Observer))
}

// NewClient starts to export if the environment names an OpenTelemetry collector. The caller must
// close the result.
func NewClient(ctx context.Context, cfg Config, log *slog.Logger, instruments Instruments) (*Client, error) {
	c := &Client{registry: prometheus.NewRegistry(), identity: identity{cfg: cfg, service: instruments.service}}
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
	if err := c.observe(instruments); err != nil {
		c.Close(ctx)
		return nil, err
	}
	return c, nil
}

func (c *Client) observe(instruments Instruments) error {
	s := &instrumentSet{meter: c.provider.Meter(scope)}
	observe := instruments.declare(s)
	if err := errors.Join(s.errs...); err != nil {
		return err
	}
	_, err := s.meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		observe(o)
		return nil
	}, s.all...)
	return err
}

// newSeconds returns a gauge of a duration.
func (s *instrumentSet) newSeconds(name, description string) metric.Float64ObservableGauge {
	g, err := s.meter.Float64ObservableGauge(name, metric.WithUnit("s"), metric.WithDescription(description))
	s.add(g, err)
	return g
}

// NeedsCluster reports whether the metrics are pushed without the name of a cluster.
func (c *Client) NeedsCluster() bool {
	return c.push != nil && !c.identity.current.Load().Set().HasValue(clusterKey)
}

// Identify names the cluster that the client works for, in everything that is pushed from now on.
func (c *Client) Identify(id Identity) { c.identity.set(id) }

// Handler serves the Prometheus text format.
func (c *Client) Handler() http.Handler {
	return promhttp.HandlerFor(c.registry, promhttp.HandlerOpts{})
}

// Close ends the export without waiting for an unreachable collector.
func (c *Client) Close(ctx context.Context) {
	if c.push == nil {
		_ = c.provider.Shutdown(ctx) // there is nothing to flush
		return
	}
	c.push.guard.close(ctx, c.provider.Shutdown)
}
