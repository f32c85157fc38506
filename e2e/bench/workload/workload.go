// Package workload generates the loads, and measures what they cost. It needs Linux.
package workload

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/internal/load"
)

// patience is how long a cluster may take to respond before a run fails.
const patience = 30 * time.Second

// Config holds the sizes and durations of the workloads.
type Config struct {
	// Dir is on the disk that the clusters use.
	Dir string
	// Warmup is how long a load runs before the measurement.
	Warmup time.Duration
	// Duration is the length of the measurement.
	Duration time.Duration
	// IdleAfter is the time from the last write until an idle cluster is measured.
	IdleAfter time.Duration
	// Topics is the number of topics in the workloads that have many.
	Topics int
	// Partitions is the number of partitions of a topic in the workloads that have many.
	Partitions int
	// Ranges is the number of partitions of all topics in a mass failover.
	Ranges int
	// Rate is the records per second in the workloads that have a fixed rate.
	Rate int
	// TransactionBytes is the size of a large transaction.
	TransactionBytes int64
}

// Workload is one kind of run.
type Workload struct {
	Name string
	// Reads is true if the cluster must be a target.Store.
	Reads bool
	// Partitions is true if the cluster must be a target.Partitioned.
	Partitions bool
	// Transactions is true if the cluster must be a *target.Malachi or a target.Partitioned.
	Transactions bool
	// Events is true if the cluster is a target.EventStore with TLS, and Malachi has a bucket.
	Events bool
	// Targets, if not nil, lists the only targets that can run it.
	Targets []string
	// Restarts is true if servers are restarted, which undoes their warm-up.
	Restarts bool
	// Run creates its own topics. It returns no metrics if any write fails.
	Run func(context.Context, Config, target.Cluster) (report.Metrics, error)
}

// All returns the workloads. The first four are the plain write loads. t1, t2 and t5 are w1, w2
// and w5 in transactions.
func All() []Workload {
	many := closedLoop{producers: 50, size: 1024, inFlight: 1}
	feedServers, onlyMalachi := []string{report.Malachi, report.NATS, report.NATSFsync}, []string{report.Malachi}
	eventStores := []string{report.Malachi, report.MalachiKafka, report.Kafka, report.KafkaFsync}
	return []Workload{
		{Name: "w1", Run: closedLoop{producers: 1, size: 1024, inFlight: 1}.measure},
		{Name: "w2", Run: pipelined().measure},
		{Name: "w3", Run: closedLoop{producers: 16, size: 1024, inFlight: 1, batch: 100}.measure},
		{Name: "w4", Run: closedLoop{producers: 1, size: 100, inFlight: 1000}.measure},
		{Name: "w5", Run: many.measure},
		{Name: "lz4", Events: true, Targets: eventStores, Run: eventLoad{}.measure},
		{Name: "zstd", Events: true, Targets: eventStores, Run: eventLoad{usesZstd: true}.measure},
		{Name: "members", Events: true, Targets: eventStores, Run: groupLoad{members: 4}.measure},
		{Name: "trickle", Events: true, Targets: eventStores, Run: groupLoad{members: 1, isTrickle: true}.measure},
		{
			Name: "elastic", Events: true, Targets: []string{report.Malachi},
			Run: groupLoad{members: 1, isElastic: true}.measure,
		},
		{Name: "t1", Transactions: true, Run: closedLoop{producers: 1, size: 1024, inFlight: 1}.inTransactions(0)},
		{Name: "t2", Partitions: true, Run: pipelined().inTransactions(100 * time.Millisecond)},
		{Name: "t5", Transactions: true, Run: many.inTransactions(0)},
		{Name: "commit", Partitions: true, Restarts: true, Run: largeCommit{}.measure},
		{Name: "commit-kill", Partitions: true, Restarts: true, Run: largeCommit{kills: true}.measure},
		{Name: "idle", Reads: true, Run: measureIdle},
		{Name: "rate", Reads: true, Run: measureDelivery},
		{Name: "topics", Reads: true, Run: measureManyTopics},
		{Name: "failover", Reads: true, Restarts: true, Run: measureFailover},
		{Name: "keyed", Partitions: true, Run: measureKeyed},
		{Name: "ranges", Partitions: true, Restarts: true, Run: measureMassFailover},
		{Name: "feeds-10", Targets: feedServers, Run: feedLoad{pages: 10, ranges: 1}.measure},
		{Name: "feeds-4k", Targets: feedServers, Run: feedLoad{pages: 4000, ranges: 1}.measure},
		{Name: "feeds-10k", Targets: feedServers, Run: feedLoad{pages: 10_000, ranges: 1}.measure},
		{Name: "feeds-key", Targets: feedServers, Run: feedLoad{pages: manyRecipients, ranges: 1}.measureSharedKey},
		{Name: "feeds-idle", Targets: feedServers, Run: feedLoad{pages: 4000, ranges: 256}.measureIdle},
		{Name: "rooms-4k", Targets: onlyMalachi, Run: feedLoad{pages: 4000, ranges: 1, quietKeys: 9}.measure},
		{Name: "rooms-idle", Targets: onlyMalachi, Run: feedLoad{pages: 4000, ranges: 256, quietKeys: 9}.measureIdle},
		{Name: "feeds-kill", Targets: onlyMalachi, Run: feedLoad{pages: 10_000, ranges: 1}.measureReconnection},
	}
}

func nameTopics(n int) []string {
	prefix, topics := target.TopicPrefix+strings.ToLower(rand.Text()[:8]), make([]string, n)
	for i := range topics {
		topics[i] = fmt.Sprintf("%s-%d", prefix, i)
	}
	return topics
}

func createTopics(ctx context.Context, c target.Cluster, n int) ([]string, error) {
	topics := nameTopics(n)
	return topics, forEach(topics, func(_ int, topic string) error { return c.CreateTopic(ctx, topic) })
}

func forEach(topics []string, f func(i int, topic string) error) error {
	var g errgroup.Group
	g.SetLimit(16)
	for i, topic := range topics {
		g.Go(func() error { return f(i, topic) })
	}
	return g.Wait()
}

// runLoad gives up on a cluster that stops responding. The generator's goroutines then leak.
func runLoad(ctx context.Context, l load.Load, producers ...load.Producer) (*load.Latency, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, l.Duration+patience, errors.New("records were not acknowledged"))
	defer cancel()
	var took *load.Latency
	ended := make(chan error, 1)
	go func() {
		var err error
		took, err = l.Run(ctx, producers...)
		ended <- err
	}()
	select {
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	case err := <-ended:
		if err == nil && took == nil {
			err = errors.New("no record was sent")
		}
		return took, err
	}
}

func addLatencies(m report.Metrics, prefix string, l *load.Latency) {
	for name, us := range map[string]int64{report.P50: l.P50, report.P99: l.P99, "p999_ms": l.P999, "max_ms": l.Max} {
		m[prefix+name] = float64(us) / 1e3
	}
}
