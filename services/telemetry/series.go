package telemetry

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/sdk/instrumentation"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"

	"github.com/malachilog/malachi/storage"
)

// topicCollector exports per-topic counters to Prometheus and OTLP. With ten counters for a
// thousand topics, SDK instruments would double the scrape time.
type topicCollector struct {
	flows *flows
	name  atomic.Pointer[func(storage.TopicUID) (string, bool)] // nil until the broker is open
}

// topicProducer exports the per-topic counters over OTLP.
type topicProducer struct {
	topics      *topicCollector
	temporality metricdata.Temporality

	mu    sync.Mutex
	start time.Time // of the interval that the next export covers
}

// counter is one of a topic's counters.
type counter struct {
	name, unit, description string
	selectTally             func(*tallies) *tally
	read                    func(*tally) float64
	desc                    *prometheus.Desc
}

var counters = func() []counter {
	written, read := func(t *tallies) *tally { return &t.written }, func(t *tallies) *tally { return &t.read }
	calls := func(t *tally) float64 { return float64(t.calls) }
	failed := func(t *tally) float64 { return float64(t.failed) }
	records := func(t *tally) float64 { return float64(t.records) }
	bytes := func(t *tally) float64 { return float64(t.bytes) }
	took := func(t *tally) float64 { return t.took.Seconds() }
	all := []counter{
		{
			name:        "malachi.topic.produce.batches",
			unit:        "{batch}",
			description: "Batches written to a topic through this broker.",
			selectTally: written,
			read:        calls,
		},
		{
			name:        "malachi.topic.produce.errors",
			unit:        "{batch}",
			description: "Batches for a topic that failed or have an unknown outcome.",
			selectTally: written,
			read:        failed,
		},
		{
			name:        "malachi.topic.produce.records",
			unit:        "{record}",
			description: "Records written to a topic through this broker.",
			selectTally: written,
			read:        records,
		},
		{
			name:        "malachi.topic.produce.bytes",
			unit:        "By",
			description: "Bytes written to a topic through this broker.",
			selectTally: written,
			read:        bytes,
		},
		{
			name:        "malachi.topic.produce.time",
			unit:        "s",
			description: "Total latency of the batches written to a topic. Divide by batches for the mean.",
			selectTally: written,
			read:        took,
		},
		{
			name:        "malachi.topic.fetch.pages",
			unit:        "{page}",
			description: "Non-empty pages read from a topic through this broker.",
			selectTally: read,
			read:        calls,
		},
		{
			name:        "malachi.topic.fetch.errors",
			unit:        "{page}",
			description: "Failed fetches from a topic.",
			selectTally: read,
			read:        failed,
		},
		{
			name:        "malachi.topic.fetch.records",
			unit:        "{record}",
			description: "Records read from a topic through this broker.",
			selectTally: read,
			read:        records,
		},
		{
			name:        "malachi.topic.fetch.bytes",
			unit:        "By",
			description: "Bytes read from a topic through this broker.",
			selectTally: read,
			read:        bytes,
		},
		{
			name:        "malachi.topic.fetch.time",
			unit:        "s",
			description: "Total latency of the pages read from a topic, excluding long-poll waits.",
			selectTally: read,
			read:        took,
		},
	}
	for i := range all {
		c := &all[i]
		name := strings.ReplaceAll(c.name, ".", "_")
		if c.unit == "s" {
			name += "_seconds"
		}
		c.desc = prometheus.NewDesc(name+"_total", c.description, []string{"topic"}, nil)
	}
	return all
}()

// forEachTopic yields the counters of each existing topic that was used through this broker, and
// then the overflow.
func (s *topicCollector) forEachTopic(read func(*series) tallies, yield func(topic string, t *tallies)) {
	name := s.name.Load()
	if name == nil {
		return
	}
	byTopic, rest := s.flows.totals(read)
	for id, t := range byTopic {
		if topic, ok := (*name)(id); ok {
			yield(topic, &t)
		}
	}
	yield(overflowLabel, &rest)
}

// Describe implements prometheus.Collector.
func (s *topicCollector) Describe(out chan<- *prometheus.Desc) {
	for i := range counters {
		out <- counters[i].desc
	}
}

// Collect implements prometheus.Collector.
func (s *topicCollector) Collect(out chan<- prometheus.Metric) {
	s.forEachTopic((*series).total, func(topic string, t *tallies) {
		for i := range counters {
			if c := &counters[i]; *c.selectTally(t) != (tally{}) {
				out <- prometheus.MustNewConstMetric(c.desc, prometheus.CounterValue, c.read(c.selectTally(t)), topic)
			}
		}
	})
}

// Produce implements sdk.Producer.
func (s *topicProducer) Produce(context.Context) ([]metricdata.ScopeMetrics, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	start, now, read := s.start, time.Now(), (*series).total
	if s.temporality == metricdata.DeltaTemporality {
		s.start, read = now, (*series).takeDelta
	}
	points := make([][]metricdata.DataPoint[float64], len(counters))
	s.topics.forEachTopic(read, func(topic string, t *tallies) {
		attrs := attribute.NewSet(attribute.String("topic", topic))
		for i := range counters {
			if c := &counters[i]; *c.selectTally(t) != (tally{}) {
				points[i] = append(points[i], metricdata.DataPoint[float64]{
					Attributes: attrs, StartTime: start, Time: now, Value: c.read(c.selectTally(t)),
				})
			}
		}
	})
	out := metricdata.ScopeMetrics{Scope: instrumentation.Scope{Name: scope}}
	for i, p := range points {
		if c := &counters[i]; len(p) > 0 {
			out.Metrics = append(out.Metrics, metricdata.Metrics{
				Name:        c.name,
				Description: c.description,
				Unit:        c.unit,
				Data: metricdata.Sum[float64]{
					Temporality: s.temporality, IsMonotonic: true, DataPoints: p,
				},
			})
		}
	}
	return []metricdata.ScopeMetrics{out}, nil
}
