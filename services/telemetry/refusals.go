package telemetry

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

const (
	// missingLabel replaces the name of a topic that does not exist, which a client chooses freely.
	missingLabel = "_missing"
	// A user gets maxRefusalsPerUser series with all labels, so that it cannot crowd out the
	// others. Beyond maxRefusalSeries, only the reason remains. That leaves room for each reason
	// within the SDK's limit of 2,000 attribute sets.
	maxRefusalsPerUser = 200
	maxRefusalSeries   = 1700
	// refusalLifetime is how long a series stays after its last refusal.
	refusalLifetime = time.Hour
	// refusalMinutes is the period of RecentRefusals.
	refusalMinutes = 5
)

type refusalKey struct{ method, reason, limit, topic, user string }

type refusalSeries struct {
	total int64
	last  time.Time
	// byMinute starts with the minute of last.
	byMinute [refusalMinutes]uint64
	// These describe the last refusal.
	topic, clientID string
	isWrite         bool
}

// listRecent returns the counts by minute, starting with that of now.
func (s *refusalSeries) listRecent(now time.Time) (counts [refusalMinutes]uint64) {
	age := min(max(now.Unix()/60-s.last.Unix()/60, 0), refusalMinutes)
	copy(counts[age:], s.byMinute[:])
	return counts
}

// refusals counts refused calls in a bounded number of series. It is safe for concurrent use.
type refusals struct {
	mu       sync.Mutex
	series   map[refusalKey]*refusalSeries
	byUser   map[string]int // the number of series
	prunedAt time.Time
}

func (rs *refusals) add(now time.Time, key refusalKey, r admission.Refusal) {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	rs.prune(now)
	if rs.series[key] == nil && rs.byUser[key.user] >= maxRefusalsPerUser {
		key.method, key.topic = overflowLabel, overflowLabel
	}
	if rs.series[key] == nil && len(rs.series) >= maxRefusalSeries {
		key = refusalKey{method: overflowLabel, reason: key.reason, topic: overflowLabel, user: overflowLabel}
	}
	s := rs.series[key]
	if s == nil {
		s = &refusalSeries{}
		rs.series[key] = s
		rs.byUser[key.user]++
	}
	s.byMinute, s.last = s.listRecent(now), now
	s.byMinute[0]++
	s.total++
	s.topic, s.clientID, s.isWrite = r.Topic, r.ClientID, r.IsWrite
}

// prune drops the idle series, at most once a minute. The caller holds mu.
func (rs *refusals) prune(now time.Time) {
	if now.Sub(rs.prunedAt) < time.Minute {
		return
	}
	rs.prunedAt = now
	clear(rs.byUser)
	for key, s := range rs.series {
		if now.Sub(s.last) >= refusalLifetime {
			delete(rs.series, key)
		} else {
			rs.byUser[key.user]++
		}
	}
}

// register adds the counter. It exists from the beginning of a start, which also refuses calls.
func (rs *refusals) register(m metric.Meter) error {
	rs.series, rs.byUser = map[refusalKey]*refusalSeries{}, map[string]int{}
	_, err := m.Int64ObservableCounter("malachi.calls.refused", metric.WithUnit("{call}"),
		metric.WithDescription("Calls of all protocols that failed in whole or in part, by their first failure."),
		metric.WithInt64Callback(rs.observe))
	return err
}

func (rs *refusals) observe(_ context.Context, o metric.Int64Observer) error {
	observe := func(key refusalKey, total int64) {
		o.Observe(total, metric.WithAttributes(
			attribute.String("method", key.method), attribute.String("reason", key.reason),
			attribute.String("limit", key.limit), attribute.String("topic", key.topic),
			attribute.String("user", key.user)))
	}
	observe(refusalKey{reason: "NONE"}, 0) // so that a sum is zero instead of absent
	rs.mu.Lock()
	defer rs.mu.Unlock()
	rs.prune(time.Now())
	for key, s := range rs.series {
		observe(key, s.total)
	}
	return nil
}

// copyName returns a bounded copy of a name that a client has chosen. It may be a misplaced key.
func copyName(name string) string {
	return strings.ToValidUTF8(access.Redact(fmt.Sprintf("%.*s", storage.MaxTopicName, name)), "?")
}

// Refused counts a refused call. topic is zero unless the call has named a topic that exists.
func (t *Telemetry) Refused(r admission.Refusal, topic storage.TopicUID) {
	r.Topic, r.ClientID = copyName(r.Topic), copyName(r.ClientID)
	key := refusalKey{
		method: cmp.Or(r.Method, overflowLabel), reason: r.Reason, limit: r.Limit, topic: r.Topic, user: r.User,
	}
	if r.Topic != "" && topic.IsZero() {
		key.topic = missingLabel
	}
	now := time.Now()
	t.refusals.add(now, key, r)
	if !r.IsWrite || r.HasBatches {
		return
	}
	// The write was refused before it had batches, so it counts as one. The outcome OVERLOADED
	// means that replication is behind, and one user at its limit must not raise that alert.
	outcome := r.Reason
	if outcome == v1.Reason_OVERLOADED.String() {
		outcome = "THROTTLED"
	}
	t.produceBatches.Add(context.Background(), 1, metric.WithAttributes(attribute.String("outcome", outcome)))
	if !topic.IsZero() {
		t.flows.add(topic, now, func(f *flow) { f.total.written.add(0, 0, 0, false) })
	}
}

// RecentRefusals returns the calls that this broker has refused in the last five minutes.
func (t *Telemetry) RecentRefusals() (all []*v1.RefusedCalls) {
	now := time.Now()
	t.refusals.mu.Lock()
	defer t.refusals.mu.Unlock()
	for key, s := range t.refusals.series {
		var count uint64
		for _, n := range s.listRecent(now) {
			count += n
		}
		if key.topic == missingLabel {
			key.topic = s.topic // an operator needs the misspelled name
		}
		if count > 0 {
			all = append(all, &v1.RefusedCalls{
				Method: key.method, Reason: key.reason, Limit: key.limit, Topic: key.topic, User: key.user,
				ClientId: s.clientID, Writes: s.isWrite, Count: count,
			})
		}
	}
	return all
}
