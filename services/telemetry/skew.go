package telemetry

import (
	"cmp"
	"math"
	"slices"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// maxSizedTopics limits the topics that have their own series of a size.
const maxSizedTopics = 1000

// TopicSize is the size of some of a topic's segments.
type TopicSize struct {
	Topic string
	Bytes uint64
}

// labelRange names a range as its topic's clients do.
func labelRange(r *v1.RangeNumber) attribute.KeyValue {
	if r.KafkaPartition != nil {
		return attribute.Int("partition", int(r.GetKafkaPartition()))
	}
	return attribute.Int("range", int(r.GetSeq()))
}

func (s *instrumentSet) addHotRanges(latest func() *v1.ClusterHealth) {
	share := s.newGauge("malachi.topic.hot_range", "%",
		"The share of a topic's records that its hot range or partition receives. One broker reports the "+
			"ten busiest hot ranges.")
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
		for _, h := range latest().GetHotRanges() {
			o.ObserveInt64(share, int64(math.Round(100*h.GetShare())),
				metric.WithAttributes(attribute.String("topic", h.GetTopic()), labelRange(h.GetRange())))
		}
	})
}

// addTopicSizes has two gauges, because only the metadata knows the sealed segments, and only the
// primaries know the open ones.
func (s *instrumentSet) addTopicSizes(sealed, open func() []TopicSize) {
	add := func(name, description string, list func() []TopicSize) {
		gauge := s.newGauge(name, "By", description)
		s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
			for _, size := range selectLargest(list()) {
				o.ObserveInt64(gauge, int64(size.Bytes), metric.WithAttributes(attribute.String("topic", size.Topic)))
			}
		})
	}
	add("malachi.topic.sealed", "Size of a topic's retained sealed segments, local or tiered, before replication. "+
		"Reported by the topic's coordinator.", sealed)
	add("malachi.topic.open", "Size of a topic's open segments for which this broker is the primary.", open)
}

// selectLargest adds up the topics beyond maxSizedTopics. It reorders its argument.
func selectLargest(sizes []TopicSize) []TopicSize {
	if len(sizes) <= maxSizedTopics {
		return sizes
	}
	slices.SortFunc(sizes, func(a, b TopicSize) int {
		return cmp.Or(cmp.Compare(b.Bytes, a.Bytes), cmp.Compare(a.Topic, b.Topic))
	})
	rest := TopicSize{Topic: overflowLabel}
	for _, size := range sizes[maxSizedTopics:] {
		rest.Bytes += size.Bytes
	}
	return append(sizes[:maxSizedTopics], rest)
}
