package telemetry

import (
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
)

// Resources counts what has kept a broker from doing its work.
type Resources struct {
	// Panics is by job, and Shortages by memory budget.
	Panics, Shortages map[string]uint64
	// These count the connections of the API and the Kafka listener together.
	Connections, MaxConnections, Evicted, Refused int64
}

// addResources registers the instruments of background jobs, memory shortages and connections.
func (s *instrumentSet) addResources(read func() Resources) {
	if read == nil {
		return
	}
	// Prometheus reserves the label "job".
	panics := s.newCounter("malachi.job.panics", "{panic}", "Recovered panics, by background job.")
	shortages := s.newCounter("malachi.admission.shortages", "{call}",
		"Calls that a memory budget has refused, or delayed for a second or more.")
	open := s.newGauge("malachi.client.connections", "{connection}",
		"Open connections of the API and the Kafka listener.")
	limit := s.newGauge("malachi.client.connections.limit", "{connection}",
		"Limit of client connections: half of the limit of open files.")
	evicted := s.newCounter("malachi.client.connections.evicted", "{connection}",
		"Idle client connections that were closed to admit new ones.")
	refused := s.newCounter("malachi.client.connections.refused", "{connection}",
		"New client connections that were closed at the limit, because none was idle.")
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
		r := read()
		for job, n := range r.Panics {
			o.ObserveInt64(panics, int64(n), metric.WithAttributes(attribute.String("name", job)))
		}
		for budget, n := range r.Shortages {
			o.ObserveInt64(shortages, int64(n), metric.WithAttributes(attribute.String("budget", budget)))
		}
		o.ObserveInt64(open, r.Connections)
		o.ObserveInt64(limit, r.MaxConnections)
		o.ObserveInt64(evicted, r.Evicted)
		o.ObserveInt64(refused, r.Refused)
	})
}
