package workload

import (
	"context"
	"encoding/binary"
	"runtime"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/internal/load"
)

// fixedRate returns an open loop. Latency counts from a record's scheduled time, so a stall is
// charged to every record that it delays.
func fixedRate(cfg Config, d time.Duration) load.Load {
	records := max(1, int64(d.Seconds()*float64(cfg.Rate)))
	return load.Load{Duration: d + time.Second, Records: records, Rate: float64(cfg.Rate), Sleep: sleepPrecisely}
}

// measureManyTopics writes to many topics in turn at a fixed rate.
func measureManyTopics(ctx context.Context, cfg Config, c target.Cluster) (report.Metrics, error) {
	w, err := closedLoop{producers: 1, size: 1024}.open(ctx, c, cfg.Topics)
	if err != nil {
		return nil, err
	}
	defer w.close()
	if err := w.warmUp(ctx, fixedRate(cfg, cfg.Warmup)); err != nil {
		return nil, err
	}
	m, err := w.measure(ctx, cfg.Dir, fixedRate(cfg, cfg.Duration))
	if err != nil {
		return nil, err
	}
	return m, w.checkCounts(ctx)
}

// measureDelivery writes to a new topic at a fixed rate, while a consumer reads all of it.
func measureDelivery(ctx context.Context, cfg Config, c target.Cluster) (m report.Metrics, _ error) {
	w, err := closedLoop{producers: 1, size: 1024}.open(ctx, c, 1)
	if err != nil {
		return nil, err
	}
	defer w.close()
	for _, s := range w.senders {
		s.stamped = true
	}
	warmup, counted := fixedRate(cfg, cfg.Warmup), fixedRate(cfg, cfg.Duration)
	ctx, cancel := context.WithTimeout(ctx, cfg.Warmup+cfg.Duration+2*patience)
	defer cancel()
	read, delivery := int64(0), load.NewRecorder()
	g, running := errgroup.WithContext(ctx)
	g.Go(func() error {
		return c.(target.Store).Consume(running, w.topics[0], func(value []byte) bool {
			read++
			if read > warmup.Records {
				delivery.Record(time.Since(time.Unix(0, int64(binary.LittleEndian.Uint64(value)))))
			}
			return read < warmup.Records+counted.Records
		})
	})
	g.Go(func() (err error) {
		if err = w.warmUp(running, warmup); err == nil {
			m, err = w.measure(running, cfg.Dir, counted)
		}
		return err
	})
	if err := g.Wait(); err != nil {
		return nil, err
	}
	addLatencies(m, report.Delivery, load.Summary(delivery))
	return m, w.checkCounts(ctx)
}

// sleepPrecisely bypasses Go's timers, which are accurate to only about a millisecond.
func sleepPrecisely(d time.Duration) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	_ = unix.Prctl(unix.PR_SET_TIMERSLACK, 1, 0, 0, 0) // without it, the sleep is up to 50 µs longer
	for left := unix.NsecToTimespec(int64(d)); unix.Nanosleep(&left, &left) == unix.EINTR; {
	}
}
