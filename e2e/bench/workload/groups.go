package workload

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
)

const (
	// trickleGap is the time from one batch of a trickle to the next.
	trickleGap = 6 * time.Millisecond
	// joinTime lets several members divide their ranges before the measurement.
	joinTime = 10 * time.Second
	// elasticRanges is the power of two that is nearest to eventPartitions.
	elasticRanges = 32
)

// groupLoad is a variant of the first phase of eventLoad, in which groups follow the writes.
type groupLoad struct {
	members int
	// isTrickle writes the batches of a step one at a time, at a fixed rate.
	isTrickle bool
	// isElastic lets the keys choose the ranges of an elastic topic.
	isElastic bool
}

// groupProgress verifies what the members of one group read. Each key has one event in each step.
type groupProgress struct {
	mu       sync.Mutex
	next     [eventsPerStep]uint64 // the step that each key's next event must have
	verified int
	changed  chan struct{}
}

// verify ignores repeated events, which a member can get when it takes over a range.
func (g *groupProgress) verify(e target.Event) error {
	key, step := binary.BigEndian.Uint16(e.Key), binary.BigEndian.Uint64(e.Value)
	g.mu.Lock()
	defer g.mu.Unlock()
	if step > g.next[key] {
		return fmt.Errorf("key %d has skipped from step %d to step %d", key, g.next[key], step)
	}
	if step == g.next[key] {
		g.next[key]++
		if g.verified++; g.verified%eventsPerStep == 0 {
			tasks.Notify(g.changed)
		}
	}
	return nil
}

func (g *groupProgress) await(ctx context.Context, steps int) error {
	for {
		g.mu.Lock()
		isDone := g.verified >= steps*eventsPerStep
		g.mu.Unlock()
		if isDone {
			return nil
		}
		select {
		case <-g.changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

func (l groupLoad) measure(ctx context.Context, cfg Config, c target.Cluster) (_ report.Metrics, err error) {
	ctx, cancel := context.WithTimeout(ctx, cfg.Warmup+joinTime+cfg.Duration+4*patience)
	defer cancel()
	r := &eventRun{dir: cfg.Dir, cluster: c.(target.EventStore), values: makeEventValues()}
	topic := nameTopics(1)[0]
	if l.isElastic {
		err = c.(target.FeedServer).CreateKeyed(ctx, topic, elasticRanges)
	} else {
		err = r.cluster.CreatePartitioned(ctx, topic, eventPartitions)
	}
	if err != nil {
		return nil, err
	}
	if r.client, err = r.cluster.OpenEvents(topic, false); err != nil {
		return nil, err
	}
	defer r.client.Close()
	if _, err := l.writeStep(ctx, r); err != nil { // only then does every broker know the topic
		return nil, err
	}

	var members sync.WaitGroup
	defer members.Wait()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	groups := make([]*groupProgress, eventGroups)
	for i := range groups {
		groups[i] = &groupProgress{changed: make(chan struct{}, 1)}
		for range l.members {
			members.Go(func() { fail(follow(ctx, r.client, fmt.Sprint(topic, "-", i), groups[i])) })
		}
	}
	step := func() (int, error) {
		bytes, err := l.writeStep(ctx, r)
		for _, g := range groups {
			if err == nil {
				err = g.await(ctx, r.steps)
			}
		}
		return bytes, cmp.Or(context.Cause(ctx), err)
	}
	if _, err := step(); err != nil { // it waits for the groups to form
		return nil, err
	}
	warmup := cfg.Warmup
	if l.members > 1 {
		warmup += joinTime
	}
	if _, err := r.repeat(warmup, step); err != nil {
		return nil, err
	}
	return r.repeat(cfg.Duration, step)
}

// follow runs one member until it fails, or ctx is done.
func follow(ctx context.Context, c target.EventClient, group string, progress *groupProgress) error {
	var wrong error
	err := c.Read(ctx, group, func(e target.Event) bool {
		wrong = progress.verify(e)
		return wrong == nil
	})
	return cmp.Or(wrong, err)
}

// writeStep writes one event for each key, and returns their bytes.
func (l groupLoad) writeStep(ctx context.Context, r *eventRun) (bytes int, _ error) {
	events := make([]target.Event, eventsPerStep)
	for i := range events {
		value := binary.BigEndian.AppendUint64(nil, uint64(r.steps))
		events[i] = target.Event{
			Partition: int32(i / eventsPerBatch), Key: binary.BigEndian.AppendUint16(nil, uint16(i)),
			Value: append(value, r.values[(r.steps*eventsPerStep+i)%len(r.values)]...),
		}
		if l.isElastic {
			events[i].Partition = target.NoPartition
		}
		bytes += len(events[i].Key) + len(events[i].Value)
	}
	r.steps++
	if !l.isTrickle {
		return bytes, r.client.Write(ctx, events)
	}
	for batch := range slices.Chunk(events, eventsPerBatch) {
		began := time.Now()
		if err := r.client.Write(ctx, batch); err != nil {
			return 0, err
		}
		if err := pause.For(ctx, trickleGap-time.Since(began)); err != nil {
			return 0, err
		}
	}
	return bytes, nil
}
