package workload

import (
	"context"
	"errors"
	"time"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/internal/load"
)

// measureSteadyState is w2 while segments are uploaded and evicted. The warm-up starts to count at
// the first eviction.
func measureSteadyState(ctx context.Context, cfg Config, c target.Cluster) (report.Metrics, error) {
	cluster := c.(*target.Malachi)
	w, err := pipelined().open(ctx, c, 1)
	if err != nil {
		return nil, err
	}
	defer w.close()
	w.helpers = []*target.Process{cluster.Bucket.Server()}
	// A new cluster waits before its first upload. Load during that time would leave a backlog.
	if err := w.warmUp(ctx, load.Load{Duration: patience, Records: 1}); err != nil {
		return nil, err
	}
	if err := cluster.Flush(ctx, w.topics[0]); err != nil {
		return nil, err
	}
	for start, evicted := time.Now(), uint64(0); evicted == 0; {
		if time.Since(start) > patience {
			return nil, errors.New("no segment was evicted during the warm-up")
		}
		if err := w.warmUp(ctx, load.Load{Duration: 500 * time.Millisecond}); err != nil {
			return nil, err
		}
		if _, evicted, err = cluster.Tiered(ctx, w.topics[0]); err != nil {
			return nil, err
		}
	}
	if err := w.warmUp(ctx, load.Load{Duration: cfg.Warmup}); err != nil {
		return nil, err
	}
	uploadedBefore, evictedBefore, err := cluster.Tiered(ctx, w.topics[0])
	if err != nil {
		return nil, err
	}
	m, err := w.measure(ctx, cfg.Dir, load.Load{Duration: cfg.Duration})
	if err != nil {
		return nil, err
	}
	uploaded, evicted, err := cluster.Tiered(ctx, w.topics[0])
	if err != nil {
		return nil, err
	}
	if evicted == evictedBefore {
		return nil, errors.New("no segment was evicted during the measurement: use a longer -duration")
	}
	written := m[report.Megabytes] * 1e6 * m[report.Seconds]
	m[report.UploadedShare] = float64(uploaded-uploadedBefore) / written
	m[report.EvictedShare] = float64(evicted-evictedBefore) / written
	return m, w.checkCounts(ctx)
}
