package telemetry

import (
	"cmp"
	"slices"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
)

// MirrorLag is the state of one mirror.
type MirrorLag struct {
	Topic   string
	Age     time.Duration
	Stopped int
}

func (s *instrumentSet) addMirrors(list func() []MirrorLag) {
	lag := s.newGauge("malachi.mirror.lag", "s",
		"Time since a copier last reported that a mirror's slowest partition had caught up. Copiers report at least "+
			"once a minute. Reported by the topic's coordinator.")
	stopped := s.newGauge("malachi.mirror.stopped", "{partition}",
		"Partitions of a mirror that are not copied until an operator acts. Reported by the topic's coordinator.")
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
		all := list()
		slices.SortFunc(all, func(a, b MirrorLag) int { return cmp.Compare(a.Topic, b.Topic) })
		if len(all) > maxSeries {
			rest := MirrorLag{Topic: overflowLabel}
			for _, m := range all[maxSeries:] {
				rest.Age = max(rest.Age, m.Age)
				rest.Stopped += m.Stopped
			}
			all = append(all[:maxSeries], rest)
		}
		for _, m := range all {
			attrs := metric.WithAttributes(attribute.String("topic", m.Topic))
			o.ObserveInt64(lag, int64(m.Age/time.Second), attrs)
			o.ObserveInt64(stopped, int64(m.Stopped), attrs)
		}
	})
}
