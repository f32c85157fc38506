package workload

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/internal/load"
)

// measureMixed measures the delivery from two producers to three consumer groups, first alone and
// then while another consumer reads a backlog from the bucket as fast as it can. A backlog under
// 512 MiB may be served from the brokers' caches instead.
func measureMixed(ctx context.Context, cfg Config, c target.Cluster) (m report.Metrics, _ error) {
	cluster := c.(*target.Malachi)
	backlog, evicted, err := fillBucket(ctx, cfg, cluster)
	if err != nil {
		return nil, err
	}
	tail := func(ctx context.Context) (report.Metrics, error) {
		group := cluster.ConsumeInNewGroup
		return measureTail(ctx, cfg, c, 2, group, group, group)
	}
	alone, err := tail(ctx)
	if err != nil {
		return nil, err
	}
	g, running := errgroup.WithContext(ctx)
	reading, stopReading := context.WithCancel(running)
	defer stopReading()
	read, start := uint64(0), time.Now()
	g.Go(func() (err error) {
		for err == nil {
			end := read + evicted
			err = cluster.Consume(reading, backlog, func(value []byte) bool {
				read += uint64(len(value))
				return read < end
			})
		}
		if reading.Err() != nil {
			return nil
		}
		return err
	})
	g.Go(func() (err error) {
		defer stopReading()
		m, err = tail(running)
		return err
	})
	if err := g.Wait(); err != nil {
		return nil, err
	}
	m[report.ColdRead] = float64(read) / 1e6 / time.Since(start).Seconds()
	m[report.UndisturbedP99] = alone[report.Delivery+report.P99]
	m[report.Slowdown] = m[report.Delivery+report.P99] / m[report.UndisturbedP99]
	return m, nil
}

// fillBucket writes a topic, and returns how many of its first bytes are only in the bucket.
func fillBucket(ctx context.Context, cfg Config, c *target.Malachi) (topic string, evicted uint64, _ error) {
	w, err := pipelined().open(ctx, c, 1)
	if err != nil {
		return "", 0, err
	}
	defer w.close()
	topic = w.topics[0]
	fill := load.Load{Duration: time.Hour, Records: max(1, cfg.BacklogBytes/int64(w.shape.size))}
	if err := errors.Join(w.warmUp(ctx, fill), c.Flush(ctx, topic)); err != nil {
		return "", 0, err
	}
	err = target.Retry(ctx, func(ctx context.Context) (err error) {
		if _, evicted, err = c.Tiered(ctx, topic); err == nil && evicted < uint64(cfg.BacklogBytes)/2 {
			err = fmt.Errorf("only %d bytes were evicted: use a larger -backlog", evicted)
		}
		return err
	})
	return topic, evicted, errors.Join(err, Settle(ctx, cfg.Dir, patience))
}
