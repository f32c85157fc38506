package telemetry

import (
	"context"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
)

// Decoded counts the keys and values that a page has decoded, and those that it could not.
func (t *Telemetry) Decoded(ok, failed int) { countOutcomes(t.schemaDecoded, ok, failed) }

// Validated counts the records of a write to a topic that validates them.
func (t *Telemetry) Validated(ok, failed int) { countOutcomes(t.schemaValidated, ok, failed) }

var okOutcome, failedOutcome = withOutcome("ok"), withOutcome("failed")

func withOutcome(name string) metric.AddOption {
	return metric.WithAttributeSet(attribute.NewSet(attribute.String("outcome", name)))
}

func countOutcomes(counter metric.Int64Counter, ok, failed int) {
	if ok > 0 {
		counter.Add(context.Background(), int64(ok), okOutcome)
	}
	if failed > 0 {
		counter.Add(context.Background(), int64(failed), failedOutcome)
	}
}

func (s *instrumentSet) addSchemas(size func() int) {
	used := s.newGauge("malachi.schema.registry", "By", "Size of the built-in schema registry, which can hold 16 MiB.")
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) { o.ObserveInt64(used, int64(size())) })
}
