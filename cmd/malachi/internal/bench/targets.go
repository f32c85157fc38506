package bench

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/floor"
	"github.com/malachilog/malachi/internal/load"
	"github.com/malachilog/malachi/internal/pause"
)

const (
	repeats         = 3
	batchesInFlight = 32
)

// latencyTarget measures one record at a time. Baseline and run alternate, so that background noise
// affects both.
func latencyTarget(ctx context.Context, s *Suite) (rows []Row, err error) {
	var p50, floors, ratios []float64
	err = s.withNode(ctx, func(n *Node) error {
		for range repeats {
			f, err := floor.Measure(ctx, n.Dir(), 2*time.Second)
			if err != nil {
				return err
			}
			r, err := s.runBench(ctx, n, Config{InFlight: 1, Duration: 3 * time.Second})
			if err != nil {
				return err
			}
			low := float64((f.Barrier + f.RoundTrip).Microseconds())
			p50, floors, ratios = append(p50, float64(r.Latency.P50)), append(floors, low),
				append(ratios, float64(r.Latency.P50)/low)
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	r := newRow("one record at a time, p50", load.Median(p50), "us", load.Median(floors), 2, true)
	r.Ratio, r.Runs = load.Median(ratios), repeats
	r.Met = r.Ratio <= r.Target
	r.Note = "1 KiB, SDK; against barrier + round trip measured just before each run"
	return []Row{r}, nil
}

// runAfterWarmUp discards one run, which preallocates the journal, and returns the reports of the
// following ones.
func (s *Suite) runAfterWarmUp(ctx context.Context, n *Node, first, c Config) (out []*Report, err error) {
	for i := range repeats + 1 {
		use := c
		if i == 0 {
			use = first
		}
		r, err := s.runBench(ctx, n, use)
		if err != nil {
			return nil, err
		}
		if i > 0 {
			out = append(out, r)
		}
	}
	return out, nil
}

func medianOf(reports []*Report, f func(*Report) float64) float64 {
	var v []float64
	for _, r := range reports {
		v = append(v, f(r))
	}
	return load.Median(v)
}

// pipelinedTarget measures write and read throughput with 1 KiB records and SDK batching.
func pipelinedTarget(ctx context.Context, s *Suite) (rows []Row, err error) {
	err = s.withNode(ctx, func(n *Node) error {
		f, err := floor.Measure(ctx, n.Dir(), 2*time.Second)
		if err != nil {
			return err
		}
		c := Config{Duration: 4 * time.Second, ReadPass: true, Keys: 64}
		runs, err := s.runAfterWarmUp(ctx, n, Config{Duration: 8 * time.Second, Keys: 64}, c)
		if err != nil {
			return err
		}
		write := newRow("1 KiB pipelined by the SDK", medianOf(runs, func(r *Report) float64 {
			return r.Written.MBps
		}), "MB/s", min(f.DirectMBps, 200), 0.6, false)
		write.Note = "1 producer, no compression; against the smaller of direct 1 MiB writes and 200 MB/s"
		read := newRow("cached raw read", medianOf(runs, func(r *Report) float64 { return r.Read.MBps }), "MB/s", 600,
			1, false)
		read.Note = fmt.Sprintf("1 SDK consumer, all records of the run just written; loopback streams %.0f MB/s",
			f.LoopbackMBps)
		write.Runs, read.Runs = repeats, repeats
		rows = []Row{write, read}
		return nil
	})
	return rows, err
}

// batchTarget measures throughput with explicit batches of 256 B records.
func batchTarget(records int, wanted float64) func(context.Context, *Suite) ([]Row, error) {
	return func(ctx context.Context, s *Suite) (rows []Row, err error) {
		err = s.withNode(ctx, func(n *Node) error {
			c := Config{RecordBytes: 256, Batch: records, Producers: batchesInFlight, Duration: 3 * time.Second}
			runs, err := s.runAfterWarmUp(ctx, n, c, c)
			if err != nil {
				return err
			}
			r := newRow(fmt.Sprintf("256 B in batches of %d", records), medianOf(runs, func(r *Report) float64 {
				return r.Written.RecordsPerSecond
			}),
				"records/s", wanted, 1, false)
			r.Runs = repeats
			r.Note = fmt.Sprintf("%d requests of one batch in flight", batchesInFlight)
			rows = []Row{r}
			return nil
		})
		return rows, err
	}
}

// quietTarget compares the fsync rate of 1,000 topics at 10 records/s with one topic at 10,000
// records/s.
func quietTarget(ctx context.Context, s *Suite) (rows []Row, err error) {
	const wanted = 10_000
	measure := func(topics int) (r *Report, err error) {
		err = s.withNode(ctx, func(n *Node) (err error) {
			r, err = s.runBench(ctx, n, Config{
				RecordBytes: 256, Topics: topics, Keys: 1, Producers: 4, Rate: wanted, Duration: 6 * time.Second,
			})
			return err
		})
		return r, err
	}
	one, err := measure(1)
	if err != nil {
		return nil, err
	}
	many, err := measure(1000)
	if err != nil {
		return nil, err
	}
	r := newRow("1,000 topics x 10/s", many.Usage.GroupsPerSecond, "barriers/s", one.Usage.GroupsPerSecond, 1.2, true)
	r.Note = fmt.Sprintf("against one topic at 10,000/s; reached %.0f and %.0f records/s",
		many.Written.RecordsPerSecond, one.Written.RecordsPerSecond)
	if min(many.Written.RecordsPerSecond, one.Written.RecordsPerSecond) < 0.9*wanted {
		r.Met = false // fewer barriers for less work prove nothing
		r.Note += ": not the load that was asked for"
	}
	return []Row{r}, nil
}

// idleTarget measures resident memory with 1,000 idle topics, each with an open segment.
func idleTarget(ctx context.Context, s *Suite) (rows []Row, err error) {
	const topics, settle = 1000, 20 * time.Second
	err = s.withNode(ctx, func(n *Node) error {
		if err := MakeTopics(ctx, n.API, topics); err != nil {
			return err
		}
		if err := pause.For(ctx, settle); err != nil {
			return err
		}
		rss, err := residentBytes(n.PID)
		if err != nil {
			return err
		}
		r := newRow("idle with 1,000 topics", float64(rss)/1e6, "MB resident", 100, 1, true)
		r.Note = fmt.Sprintf("each with an open segment and one record; after %s", settle)
		rows = []Row{r}
		return nil
	})
	return rows, err
}

// allocationTarget checks that allocations per batch do not depend on the number of records.
func allocationTarget(ctx context.Context, s *Suite) (rows []Row, err error) {
	err = s.withNode(ctx, func(n *Node) error {
		run := func(records int) (*Report, error) {
			return s.runBench(ctx, n, Config{
				RecordBytes: 100, Batch: records, Producers: 8, Records: int64(records) * 10_000, Duration: time.Minute,
			})
		}
		if _, err := run(10); err != nil {
			return err
		}
		few, err := run(10)
		if err != nil {
			return err
		}
		many, err := run(500)
		if err != nil {
			return err
		}
		r := newRow("allocations per batch",
			many.Usage.AllocationsPerBatch, "allocations", few.Usage.AllocationsPerBatch, 1.1, true)
		r.Note = fmt.Sprintf("batches of 500 against batches of 10; %.0f and %.0f bytes a batch",
			many.Usage.AllocatedPerBatch, few.Usage.AllocatedPerBatch)
		rows = []Row{r}
		return nil
	})
	return rows, err
}
