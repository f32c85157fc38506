package workload

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/internal/pause"
)

// inTransactions is measure with a commit at an interval, or after each record if that is 0.
func (shape closedLoop) inTransactions(
	interval time.Duration,
) func(context.Context, Config, target.Cluster) (report.Metrics, error) {
	return func(ctx context.Context, cfg Config, c target.Cluster) (report.Metrics, error) {
		return shape.measure(ctx, cfg, &target.Transactional{Store: c.(target.Store), Interval: interval})
	}
}

// largeCommit commits one transaction of Config.TransactionBytes.
type largeCommit struct {
	// kills the broker that publishes it, once half of it is readable.
	kills bool
}

func (l largeCommit) measure(ctx context.Context, cfg Config, c target.Cluster) (report.Metrics, error) {
	listener, ok := c.(target.KafkaListener)
	if !ok {
		return nil, errors.New("only malachi-kafka publishes its transactions")
	}
	topics, err := createTopics(ctx, c, 1)
	if err != nil {
		return nil, err
	}
	p, err := target.NewKafkaTransactor(listener, time.Hour)
	if err != nil {
		return nil, err
	}
	defer p.Close()
	records, staged := cfg.TransactionBytes>>10, make(chan error, 1)
	done, value := afterAll(int(records), func(err error) { staged <- err }), make([]byte, 1<<10)
	for range records {
		p.Send(topics[0], value, done)
	}
	if err := <-staged; err != nil {
		return nil, err
	}
	m, began := report.Metrics{}, time.Now()
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		defer func() { m[report.Seconds] = time.Since(began).Seconds() }()
		if err := p.Commit(ctx); !l.kills { // otherwise the client can fail to connect, and follow decides
			return err
		}
		return nil
	})
	var longest time.Duration
	g.Go(func() (err error) {
		longest, err = l.follow(ctx, listener, p.ID, topics[0], records)
		return err
	})
	if err := g.Wait(); err != nil {
		return nil, err
	}
	m[report.PauseSeconds] = longest.Seconds()
	if l.kills {
		return m, nil
	}
	var r procReader
	for _, node := range c.Nodes() {
		m[report.PeakMB] = max(
			m[report.PeakMB],
			r.sum(fmt.Sprintf("/proc/%d/status", node.PID()), "VmHWM:", 0)*1024/1e6,
		)
	}
	return m, errors.Join(r.err, listener.CheckCount(context.WithoutCancel(ctx), topics[0], records))
}

// follow returns the longest time in which the topic did not grow, once it has all records.
func (l largeCommit) follow(
	ctx context.Context, c target.KafkaListener, id, topic string, records int64,
) (longest time.Duration, _ error) {
	k, err := c.Connect()
	if err != nil {
		return 0, err
	}
	defer k.Close()
	admin := kadm.NewClient(k)
	publisher := admin.FindTxnCoordinators(ctx, id)[id]
	for end, grew, kills := int64(0), time.Now(), l.kills; end < records; {
		if err := errors.Join(publisher.Err, pause.For(ctx, 50*time.Millisecond)); err != nil {
			return 0, err
		}
		attempt, cancel := context.WithTimeout(ctx, time.Second)
		offsets, _ := admin.ListEndOffsets(attempt, topic) // it fails during the failover
		cancel()
		if now, _ := offsets.Lookup(topic, 0); now.Err == nil && now.Offset > end {
			longest, end, grew = max(longest, time.Since(grew)), now.Offset, time.Now()
		}
		if kills && end > records/2 {
			kills = false
			c.NodeAt(publisher.Port).Kill()
		}
	}
	return longest, nil
}
