package telemetry

import (
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/malachilog/malachi/services/fetch"
)

// addFeeds registers the instruments of live feeds.
func (s *instrumentSet) addFeeds(count func() int64, measure func() fetch.WindowStats) {
	if count == nil {
		return
	}
	open := s.newGauge("malachi.feeds.open", "{feed}", "Streams and long polls that follow a key or a key prefix.")
	windows := s.newGauge("malachi.feeds.windows", "{range}", "Ranges whose recent records are kept for feeds.")
	memory := s.newGauge("malachi.feeds.window.size", "By",
		"Memory of the recent records and shared pages that are kept for feeds.")
	scanned := s.newCounter("malachi.feeds.scanned", "By",
		"Bytes that feeds have examined, by source: their own records in a window, or all records in the log.")
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
		stats := measure()
		o.ObserveInt64(open, count())
		o.ObserveInt64(windows, stats.Open)
		o.ObserveInt64(memory, stats.Bytes)
		o.ObserveInt64(scanned, stats.FromWindows, metric.WithAttributes(attribute.String("source", "window")))
		o.ObserveInt64(scanned, stats.FromLog, metric.WithAttributes(attribute.String("source", "log")))
	})
}
