package telemetry

import (
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
)

func TestProcessCountersAreExportedAsDeltas(t *testing.T) {
	registry, counter := prometheus.NewRegistry(), prometheus.NewCounter(prometheus.CounterOpts{Name: "work_total"})
	registry.MustRegister(counter)
	producer := newProcessProducer(registry, metricdata.DeltaTemporality)
	for _, growth := range []float64{5, 2, 0, 3} {
		counter.Add(growth)
		all, err := producer.Produce(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		sum, isSum := all[0].Metrics[0].Data.(metricdata.Sum[float64])
		if !isSum || sum.Temporality != metricdata.DeltaTemporality || sum.DataPoints[0].Value != growth {
			t.Errorf("got %+v, want a delta of %v", sum, growth)
		}
	}
}
