package workload

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/internal/load"
	"github.com/malachilog/malachi/internal/pause"
)

const (
	// keyedInFlight is franz-go's default limit of buffered records.
	keyedInFlight = 10_000
	// setUpTimeout limits the first write to all partitions, and a failover of all.
	setUpTimeout = 10 * time.Minute
)

// grid is topics with the same number of partitions, and a producer that names the partitions.
type grid struct {
	topics     []string
	partitions int32
	writer     *kgo.Client
}

// newGrid creates the topics, and returns once each partition has one record.
func newGrid(ctx context.Context, c target.Partitioned, topics, partitions int) (_ *grid, err error) {
	g := &grid{topics: nameTopics(topics), partitions: int32(partitions)}
	for _, topic := range g.topics {
		if err := c.CreatePartitioned(ctx, topic, g.partitions); err != nil {
			return nil, err
		}
	}
	g.writer, err = c.Connect(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.UnknownTopicRetries(-1),
		kgo.MaxBufferedRecords(g.size()))
	if err != nil {
		return nil, err
	}
	if err := g.writeToAll(ctx); err != nil {
		g.writer.Close()
		return nil, err
	}
	return g, nil
}

func (g *grid) size() int { return len(g.topics) * int(g.partitions) }

// writeToAll returns when each partition has acknowledged another record.
func (g *grid) writeToAll(ctx context.Context) error {
	var records []*kgo.Record
	for _, topic := range g.topics {
		for number := range g.partitions {
			records = append(records, &kgo.Record{Topic: topic, Partition: number, Value: make([]byte, 100)})
		}
	}
	ended := make(chan error, 1) // an idempotent producer outlasts its context, until it is closed
	go func() { ended <- g.writer.ProduceSync(ctx, records...).FirstErr() }()
	select {
	case err := <-ended:
		return err
	case <-time.After(setUpTimeout):
		return fmt.Errorf("%d records were not acknowledged", g.writer.BufferedProduceRecords())
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// tail reads topics, and counts their records.
type tail struct {
	client  *kgo.Client
	records atomic.Int64
	reading errgroup.Group
}

func startTail(ctx context.Context, c target.Partitioned, options ...kgo.Opt) (_ *tail, err error) {
	t := &tail{}
	if t.client, err = c.Connect(options...); err != nil {
		return nil, err
	}
	t.reading.Go(func() error {
		for {
			fetches := t.client.PollFetches(ctx)
			t.records.Add(int64(fetches.NumRecords()))
			if fetches.IsClientClosed() || ctx.Err() != nil {
				return nil
			}
		}
	})
	return t, nil
}

// await returns an error unless the consumer reads exactly n records.
func (t *tail) await(ctx context.Context, n int) error {
	ctx, cancel := context.WithTimeout(ctx, 4*patience)
	defer cancel()
	for t.records.Load() < int64(n) && ctx.Err() == nil {
		_ = pause.For(ctx, 10*time.Millisecond)
	}
	if read := t.records.Load(); read != int64(n) {
		return fmt.Errorf("the consumer has read %d records, but %d were acknowledged", read, n)
	}
	return nil
}

func (t *tail) close() {
	t.client.Close()
	_ = t.reading.Wait() // it returns no error
}

// keyedProducer gives each record another key.
type keyedProducer struct {
	client *kgo.Client
	sent   uint64
}

func (p *keyedProducer) Send(topic string, value []byte, done func(error)) {
	p.sent++
	record := &kgo.Record{Topic: topic, Key: binary.BigEndian.AppendUint64(nil, p.sent), Value: value}
	p.client.Produce(context.Background(), record, func(_ *kgo.Record, err error) { done(err) })
}

func (*keyedProducer) Flush()   {}
func (p *keyedProducer) Close() { p.client.Close() }

// measureKeyed writes small keyed records to many partitions, while a consumer group reads them.
func measureKeyed(ctx context.Context, cfg Config, cluster target.Cluster) (report.Metrics, error) {
	c := cluster.(target.Partitioned)
	g, err := newGrid(ctx, c, 1, cfg.Partitions)
	if err != nil {
		return nil, err
	}
	g.writer.Close()
	group, err := startTail(ctx, c, kgo.ConsumeTopics(g.topics...), kgo.ConsumerGroup(g.topics[0]))
	if err != nil {
		return nil, err
	}
	defer group.close()
	if err := group.await(ctx, g.size()); err != nil {
		return nil, err
	}
	client, err := c.Connect()
	if err != nil {
		return nil, err
	}
	s := &sender{Producer: &keyedProducer{client: client}, topics: g.topics, random: make([]byte, 1<<20), size: 100}
	_, _ = rand.Read(s.random) // it cannot fail
	w := &writers{shape: closedLoop{size: s.size, inFlight: keyedInFlight}, cluster: c, senders: []*sender{s}}
	defer w.close()
	if err := w.warmUp(ctx, load.Load{Duration: cfg.Warmup}); err != nil {
		return nil, err
	}
	m, err := w.measure(ctx, cfg.Dir, load.Load{Duration: cfg.Duration})
	if err != nil {
		return nil, err
	}
	ended := time.Now()
	err = group.await(ctx, g.size()+s.sent)
	m[report.BehindSeconds] = time.Since(ended).Seconds()
	return m, err
}

// measureMassFailover kills one of the servers of many partitions, and writes to all partitions.
func measureMassFailover(ctx context.Context, cfg Config, cluster target.Cluster) (report.Metrics, error) {
	c := cluster.(target.Partitioned)
	g, err := newGrid(ctx, c, max(cfg.Ranges/cfg.Partitions, 1), cfg.Partitions)
	if err != nil {
		return nil, err
	}
	defer g.writer.Close()
	if err := pause.For(ctx, cfg.IdleAfter); err != nil {
		return nil, err
	}
	survivors := slices.Clone(c.Nodes()[1:])
	before, err := readUsage(cfg.Dir, survivors)
	if err != nil {
		return nil, err
	}
	c.Nodes()[0].Kill()
	if err := g.writeToAll(ctx); err != nil {
		return nil, err
	}
	after, err := readUsage(cfg.Dir, survivors)
	if err != nil {
		return nil, err
	}
	m, moved := after.since(before, 0, 0), float64(g.size())/float64(len(c.Nodes()))
	m[report.CPUPerRange] = 1e3 * (after.serverCPU - before.serverCPU) / moved
	return m, g.readBack(ctx, c, 2)
}

// readBack checks the number of records of each topic. One consumer of all would exceed the size
// of a Fetch request.
func (g *grid) readBack(ctx context.Context, c target.Partitioned, perPartition int) error {
	for _, topic := range g.topics {
		t, err := startTail(ctx, c, kgo.ConsumeTopics(topic))
		if err != nil {
			return err
		}
		err = t.await(ctx, perPartition*int(g.partitions))
		t.close()
		if err != nil {
			return fmt.Errorf("topic %s: %w", topic, err)
		}
	}
	return nil
}
