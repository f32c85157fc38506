package telemetry

import (
	"context"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	bridge "go.opentelemetry.io/contrib/bridges/prometheus"
	"go.opentelemetry.io/otel/attribute"
	sdk "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
)

// newProcessProducer exports the metrics of the process and the Go runtime over OTLP, under the
// names that a scrape has.
func newProcessProducer(process prometheus.Gatherer, temporality metricdata.Temporality) sdk.Producer {
	cumulative := bridge.NewMetricProducer(bridge.WithGatherer(process))
	if temporality != metricdata.DeltaTemporality {
		return cumulative
	}
	return &deltaProducer{cumulative: cumulative, previous: map[pointKey]totalAt{}}
}

type pointKey struct {
	name       string
	attributes attribute.Distinct
}

type totalAt struct {
	total float64
	at    time.Time
}

// deltaProducer turns the counters of another producer into deltas.
type deltaProducer struct {
	cumulative sdk.Producer

	mu       sync.Mutex
	previous map[pointKey]totalAt
}

// Produce implements sdk.Producer.
func (d *deltaProducer) Produce(ctx context.Context) ([]metricdata.ScopeMetrics, error) {
	all, err := d.cumulative.Produce(ctx)
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, scoped := range all {
		for i, m := range scoped.Metrics {
			if sum, isCounter := m.Data.(metricdata.Sum[float64]); isCounter {
				d.subtractPrevious(m.Name, sum.DataPoints)
				sum.Temporality = metricdata.DeltaTemporality
				scoped.Metrics[i].Data = sum
			}
		}
	}
	return all, err
}

func (d *deltaProducer) subtractPrevious(name string, points []metricdata.DataPoint[float64]) {
	for i, p := range points {
		key := pointKey{name, p.Attributes.Equivalent()}
		if previous, wasExported := d.previous[key]; wasExported {
			points[i].Value, points[i].StartTime = max(p.Value-previous.total, 0), previous.at
		}
		d.previous[key] = totalAt{p.Value, p.Time}
	}
}
