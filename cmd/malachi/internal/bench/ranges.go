package bench

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/load"
	"github.com/malachilog/malachi/internal/pause"
)

// span is a time interval.
type span struct{ from, to time.Time }

func (s span) overlaps(o span) bool { return s.from.Before(o.to) && o.from.Before(s.to) }

// splitTarget measures the longest write during each of many splits and merges.
func splitTarget(ctx context.Context, s *Suite) (rows []Row, err error) {
	const busy, perSecond = 40 * time.Second, 1000
	err = s.withBrokers(ctx, Three, func(n *Node) error {
		b, err := New(Config{Server: n.API, Producers: 4, Rate: perSecond, Duration: busy})
		if err != nil {
			return err
		}
		var mu sync.Mutex
		var writes, changes []span
		b.onAck = func(due, at time.Time) {
			mu.Lock()
			defer mu.Unlock()
			writes = append(writes, span{due, at})
		}
		if err := b.makeTopics(ctx); err != nil { // Run reuses the topic
			return err
		}
		var r *Report
		g, ctx := errgroup.WithContext(ctx)
		g.Go(func() (err error) { r, err = b.Run(ctx); return err })
		g.Go(func() (err error) { changes, err = splitAndMerge(ctx, n.API, b.topics[0], busy*9/10); return err })
		if err := g.Wait(); err != nil {
			return err
		}
		if !r.OK() {
			return fmt.Errorf("%w: %v", errFailed, r.Failures)
		}
		during, between := longestWrites(changes, writes)
		w := newRow("longest write during a split or merge, p99", quantile(during, 99), "ms", 100, 1, true)
		w.Note = fmt.Sprintf("three brokers, %d records/s to the range; %d splits and merges, "+
			"median %.0f ms, longest %.0f ms; between them p99 %.0f ms", perSecond, len(changes),
			quantile(during, 50), quantile(during, 100), quantile(between, 99))
		rows = []Row{w}
		return nil
	})
	return rows, err
}

// longestWrites returns, sorted, the longest write that overlaps each change, and the longest
// unaffected write between each pair of changes.
func longestWrites(changes, writes []span) (during, between []time.Duration) {
	during, between = make([]time.Duration, len(changes)), make([]time.Duration, max(len(changes)-1, 0))
	for _, w := range writes {
		met := false
		for i, c := range changes {
			if w.overlaps(c) {
				met, during[i] = true, max(during[i], w.to.Sub(w.from))
			}
		}
		for i := range between {
			if !met && w.overlaps(span{changes[i].to, changes[i+1].from}) {
				between[i] = max(between[i], w.to.Sub(w.from))
			}
		}
	}
	slices.Sort(during)
	slices.Sort(between)
	return during, between
}

// quantile returns a percentile in milliseconds, or 0 for no samples.
func quantile(sorted []time.Duration, percent int) float64 {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[(len(sorted)*percent+99)/100-1].Seconds() * 1000
}

// splitAndMerge repeatedly splits and merges the only range of a topic.
func splitAndMerge(ctx context.Context, server, topic string, during time.Duration) (changes []span, err error) {
	c, err := client.New(client.Config{Servers: []string{server}})
	if err != nil {
		return nil, err
	}
	defer func() { _ = c.Close(context.WithoutCancel(ctx)) }() // nothing is in flight
	const rest = 100 * time.Millisecond                        // let the writes delayed by the previous change finish
	ends, one := time.Now().Add(during), uint32(0)
	change := func(f func() error) error {
		if err := pause.For(ctx, rest); err != nil {
			return err
		}
		from := time.Now()
		if err := f(); err != nil {
			return err
		}
		changes = append(changes, span{from, time.Now()})
		return nil
	}
	for time.Now().Before(ends) {
		var halves []string
		if err := change(func() error {
			res, err := c.Admin().SplitRange(ctx, &v1.SplitRangeRequest{Topic: topic, Range: strconv.Itoa(int(one))})
			for _, r := range res.GetRanges() {
				halves = append(halves, r.GetId())
			}
			return err
		}); err != nil {
			return nil, fmt.Errorf("split: %w", err)
		}
		if err := change(func() error {
			res, err := c.Admin().MergeRanges(ctx, &v1.MergeRangesRequest{Topic: topic, Ranges: halves})
			one = res.GetRange().GetSeq()
			return err
		}); err != nil {
			return nil, fmt.Errorf("merge: %w", err)
		}
	}
	return changes, nil
}

// rangesTarget compares the throughput of many and few ranges. The runs alternate, so that
// background noise affects both.
func rangesTarget(ctx context.Context, s *Suite) (rows []Row, err error) {
	const few, many, settle = 8, 64, 3 * time.Second // settle lets the previous topic's deletion finish
	rates := map[int][]float64{}
	err = s.withBrokers(ctx, Three, func(n *Node) error {
		for i := range repeats + 1 {
			for _, ranges := range []int{few, many} {
				if err := pause.For(ctx, settle); err != nil {
					return err
				}
				r, err := s.runBench(ctx, n, Config{Ranges: ranges, Keys: 4096, Duration: 4 * time.Second})
				if err != nil {
					return err
				}
				if i > 0 { // the first run preallocates the journal
					rates[ranges] = append(rates[ranges], r.Written.MBps)
				}
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	r := newRow(
		fmt.Sprintf("1 KiB to a topic of %d ranges", many),
		load.Median(rates[many]),
		"MB/s",
		load.Median(rates[few]),
		1,
		false,
	)
	r.Runs, r.Note = repeats, fmt.Sprintf("three brokers, 1 producer with the SDK; against %d ranges", few)
	return []Row{r}, nil
}
