package telemetry

import (
	"cmp"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// Broker is a registered broker, as this one sees it.
type Broker struct {
	ID, Name, Zone   string
	IsSelf, IsOnline bool
}

// addBrokers registers the names of the brokers. OTLP has nothing like a failed scrape, so a dead
// broker is visible only in the reports of its peers.
func (s *instrumentSet) addBrokers(list func() []Broker) {
	info := s.newGauge("malachi.broker.info", "{broker}", "Always 1. The labels identify the reporting broker.")
	online := s.newGauge("malachi.broker.online", "{broker}",
		"1 if the reporting broker considers the broker in the labels online.")
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
		for _, b := range list() {
			attrs := metric.WithAttributes(attribute.String("broker", b.ID), attribute.String("broker_name", b.Name),
				attribute.String("zone", b.Zone))
			o.ObserveInt64(online, boolToInt(b.IsOnline), attrs)
			if b.IsSelf {
				o.ObserveInt64(info, 1, attrs)
			}
		}
	})
}

// addHealth registers the result of the checks of `malachi cluster status`.
func (s *instrumentSet) addHealth(latest func() *v1.ClusterHealth, list func() []Broker) {
	state := s.newGauge("malachi.health.state", "{state}",
		"The cluster's health: 0 for not fully checked, 1 for healthy, 2 for degraded and 3 for down. "+
			"One broker reports it.")
	failing := s.newGauge("malachi.health.failing", "{check}",
		"1 for each failing health check, with the name of its alert and what it affects. One broker reports them.")
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
		health := latest()
		if health == nil {
			return
		}
		names := map[string]string{}
		for _, b := range list() {
			names[b.ID] = b.Name
		}
		observe := func(c *v1.HealthCause, value int64) {
			o.ObserveInt64(failing, value, metric.WithAttributes(
				attribute.String("check", cmp.Or(c.GetAlert(), overflowLabel)),
				attribute.String("broker_name", cmp.Or(names[c.GetBroker()], c.GetBroker())),
				attribute.String("topic", c.GetTopic()), attribute.String("group", c.GetGroup())))
		}
		o.ObserveInt64(state, int64(health.GetState()))
		observe(&v1.HealthCause{Alert: "NONE"}, 0) // so that a sum is zero instead of absent
		for _, c := range health.GetCauses() {
			observe(c, 1)
		}
	})
}
