package telemetry

import (
	"cmp"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/malachilog/malachi/services/api/gate"
)

// addAdmission registers the instruments of memory budgets and of users.
func (s *instrumentSet) addAdmission(reserved func() map[string]int64, users func() []gate.UserUsage) {
	memory := s.newGauge("malachi.admission.reserved", "By", "Memory that API calls have reserved, by budget.")
	written := s.newCounter("malachi.user.written", "By",
		"Bytes charged to a user's write rate, in the enforce mode. Users beyond 1,000 share one series.")
	read := s.newCounter("malachi.user.read", "By", "Bytes charged to a user's read rate, in the enforce mode.")
	throttled := s.newCounter("malachi.user.throttled", "{call}", "Calls that were refused for a limit of their user.")
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
		for budget, bytes := range reserved() {
			o.ObserveInt64(memory, bytes, metric.WithAttributes(attribute.String("budget", budget)))
		}
		for _, u := range users() {
			attrs := metric.WithAttributes(attribute.String("user", cmp.Or(u.User, overflowLabel)))
			o.ObserveInt64(written, u.Written, attrs)
			o.ObserveInt64(read, u.Read, attrs)
			o.ObserveInt64(throttled, u.Throttled, attrs)
		}
	})
}
