package telemetry

import (
	"time"

	"go.opentelemetry.io/otel/metric"
)

// CopierTotals sum up a process of `malachi mirror run`.
type CopierTotals struct {
	Records, Bytes, ClampedTimestamps        uint64
	LagOffsets                               int64
	Lag                                      time.Duration // the highest
	Topics, SkippedTopics, StoppedPartitions int
}

// ForCopier returns the metrics of a copier.
func ForCopier(read func() CopierTotals) Instruments {
	return Instruments{"malachi-mirror", func(s *instrumentSet) func(metric.Observer) { return declareCopier(s, read) }}
}

func declareCopier(s *instrumentSet, read func() CopierTotals) func(metric.Observer) {
	records := s.newCounter("malachi.copier.records", "{record}", "Records that this process has copied.")
	bytes := s.newCounter("malachi.copier.bytes", "By", "Bytes of the batches that this process has appended.")
	clamped := s.newCounter("malachi.copier.clamped_timestamps", "{timestamp}",
		"Timestamps that were not between 1970 and 2262.")
	offsets := s.newGauge("malachi.copier.lag_offsets", "{offset}", "Offsets of the source that the mirrors lack.")
	topics := s.newGauge("malachi.copier.topics", "{topic}", "Mirrors that are being copied.")
	skipped := s.newGauge("malachi.copier.skipped_topics", "{topic}", "Selected topics that cannot be copied.")
	stopped := s.newGauge("malachi.copier.stopped_partitions", "{partition}", "Partitions that have stopped.")
	lag := s.newSeconds("malachi.copier.lag", "The longest time since a partition had caught up.")
	return func(o metric.Observer) {
		t := read()
		o.ObserveInt64(records, int64(t.Records))
		o.ObserveInt64(bytes, int64(t.Bytes))
		o.ObserveInt64(clamped, int64(t.ClampedTimestamps))
		o.ObserveInt64(offsets, t.LagOffsets)
		o.ObserveInt64(topics, int64(t.Topics))
		o.ObserveInt64(skipped, int64(t.SkippedTopics))
		o.ObserveInt64(stopped, int64(t.StoppedPartitions))
		o.ObserveFloat64(lag, t.Lag.Seconds())
	}
}
