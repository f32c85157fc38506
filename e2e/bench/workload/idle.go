package workload

import (
	"context"
	"time"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/internal/load"
	"github.com/malachilog/malachi/internal/pause"
)

// measureIdle writes one record to each of many topics, disconnects, and measures the servers.
func measureIdle(ctx context.Context, cfg Config, c target.Cluster) (report.Metrics, error) {
	start := time.Now()
	w, err := closedLoop{producers: 1, size: 1024, inFlight: 16}.open(ctx, c, cfg.Topics)
	if err != nil {
		return nil, err
	}
	defer w.close()
	created := time.Since(start)
	if _, err := w.run(ctx, load.Load{Duration: time.Minute, Records: int64(cfg.Topics)}); err != nil {
		return nil, err
	}
	w.close()
	var samples [2]usage
	for i, wait := range []time.Duration{cfg.IdleAfter, cfg.Duration} {
		if err := pause.For(ctx, wait); err != nil {
			return nil, err
		}
		if samples[i], err = readUsage(cfg.Dir, c.Nodes()); err != nil {
			return nil, err
		}
	}
	m := samples[1].since(samples[0], 0, 0)
	m[report.CreateSeconds] = created.Seconds()
	return m, forEach(w.topics, func(_ int, topic string) error { return c.(target.Store).CheckCount(ctx, topic, 1) })
}
