package telemetry

import (
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
)

// Transactions is transactions.Stats.
type Transactions struct {
	// Used is false before the cluster's first transaction. No series is exported then.
	Used                                  bool
	Committed, Aborted, TimedOut, GivenUp uint64
	PublishedBytes                        uint64

	IDs, Open, Committing int
	OldestCommit          time.Duration
	StagedBytes           uint64
}

func (s *instrumentSet) addTransactions(sample func() Transactions) {
	const once = " One broker reports the whole cluster, and the others 0."
	ended := s.newCounter("malachi.transactions.ended", "{transaction}",
		"Transactions that this broker has ended: committed, aborted, timed_out or given_up.")
	published := s.newCounter("malachi.transactions.published", "By",
		"Bytes of committed transactions that this broker has copied to their topics.")
	ids := s.newGauge("malachi.transactions.ids", "{id}", "Transactional IDs, including idle ones."+once)
	open := s.newGauge("malachi.transactions.open", "{transaction}", "Open transactions."+once)
	committing := s.newGauge("malachi.transactions.committing", "{transaction}",
		"Committed transactions that are not completely published."+once)
	oldest := s.newGauge("malachi.transactions.oldest_commit", "s",
		"Age of the oldest commit that is not completely published."+once)
	staged := s.newGauge("malachi.transactions.staged", "By",
		"Size of the sealed segments of the staging topic, without replication."+once)
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
		now := sample()
		if !now.Used {
			return
		}
		for outcome, n := range map[string]uint64{
			"committed": now.Committed, "aborted": now.Aborted, "timed_out": now.TimedOut, "given_up": now.GivenUp,
		} {
			o.ObserveInt64(ended, int64(n), metric.WithAttributes(attribute.String("outcome", outcome)))
		}
		o.ObserveInt64(published, int64(now.PublishedBytes))
		o.ObserveInt64(ids, int64(now.IDs))
		o.ObserveInt64(open, int64(now.Open))
		o.ObserveInt64(committing, int64(now.Committing))
		o.ObserveInt64(oldest, int64(now.OldestCommit/time.Second))
		o.ObserveInt64(staged, int64(now.StagedBytes))
	})
}
