package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage/mirror/copier"
)

const (
	// fetchBudget is shared by the source's leaders. No fetch starts above maxQueuedBytes.
	fetchBudget, maxQueuedBytes  = 24 << 20, 32 << 20
	minFetchBytes, maxFetchBytes = 64 << 10, 8 << 20
	minPartitionBytes            = 1 << 20
	// A fetch waits briefly if it leaves out partitions that will soon be ready.
	longWait, shortWait = 500 * time.Millisecond, 20 * time.Millisecond
	// minRound separates fetches of under smallFetch bytes, so that a trickle costs little CPU time.
	minRound, smallFetch = 50 * time.Millisecond, 256 << 10
)

// task is a step of a partition.
type task struct {
	part *part
	at   source.Partition
	step copier.Step
}

// round is the work of one leader.
type round struct {
	bounds, fetches []task
	limits          source.Limits
}

// readLeader reads the partitions of one source broker, so that no other can delay them.
func (r *runner) readLeader(ctx context.Context, leader int32) {
	for ctx.Err() == nil {
		var work round
		changed := r.view(func() { work = r.planRound(leader) })
		if len(work.bounds) > 0 {
			r.readBounds(ctx, work.bounds)
		}
		if len(work.fetches) > 0 {
			r.fetch(ctx, work)
		} else if len(work.bounds) == 0 {
			await(ctx, changed, 100*time.Millisecond)
		}
	}
}

// planRound needs the mutex. A stale step is harmless, because its machine ignores the result.
func (r *runner) planRound(leader int32) (work round) {
	at, wait := time.Now(), longWait
	mayFetch := r.queuedBytes < maxQueuedBytes && !at.Before(r.readAfter)
	for _, t := range r.topics {
		for _, p := range t.partitions {
			if p.at.Leader != leader || at.Before(p.notBefore) {
				continue
			}
			switch step := p.machine.Next(); {
			case step.Action == copier.ReadBounds:
				work.bounds, wait = append(work.bounds, task{p, p.at, step}), shortWait
			case step.Action == copier.Fetch && mayFetch:
				work.fetches = append(work.fetches, task{p, p.at, step})
			case p.isAppending || p.isReading:
				wait = shortWait
			}
		}
	}
	// Those that have waited longest come first, where even a batch above the limits is returned.
	slices.SortFunc(work.fetches, func(a, b task) int {
		return cmp.Or(cmp.Compare(a.part.served, b.part.served), cmp.Compare(a.part.topic, b.part.topic),
			cmp.Compare(a.part.number, b.part.number))
	})
	size := min(fetchBudget/max(r.fetchers, 1), maxFetchBytes)
	if r.flags.rate > 0 {
		size = int(min(uint64(size), r.flags.rate/uint64(4*max(r.fetchers, 1))))
	}
	size = max(size, minFetchBytes)
	share := min(max(size/max(len(work.fetches), 2), minPartitionBytes), size)
	work.limits = source.Limits{Bytes: size, PartitionBytes: share, Wait: wait}
	return work
}

func (r *runner) readBounds(ctx context.Context, tasks []task) {
	partitions := make([]source.Partition, len(tasks))
	for i, t := range tasks {
		partitions[i] = t.at
	}
	results := r.source.ReadBounds(ctx, partitions)
	var failure error
	var notes []string
	r.update(func() {
		for i, t := range tasks {
			if err := results[i].Err; err != nil {
				failure = cmp.Or(failure, r.failRead(t.part, err))
				continue
			}
			if span := t.part.machine.SetBounds(t.step, results[i].Bounds); !span.IsEmpty() {
				r.enqueue(t.part, span, source.BuildUnused(span), 0)
				notes = append(notes, fmt.Sprintf("partition %s: the source has deleted the offsets %d to %d, "+
					"so the copy continues without them", t.part.place, span.From, span.To-1))
			}
			if t.part.machine.Next().Action == copier.ReadBounds { // it has stopped
				t.part.notBefore = time.Now().Add(interval)
			}
		}
	})
	r.tellResults(ctx, tasks[0].at.Leader, failure, notes)
}

func (r *runner) tellResults(ctx context.Context, leader int32, failure error, notes []string) {
	r.log.warn(ctx, fmt.Sprint("waiting for source broker ", leader), failure)
	for _, note := range notes {
		terminal.Say(r.log.w, "malachi: %s", note)
	}
}

// failRead needs the mutex. It returns the error, unless a stop reports it.
func (r *runner) failRead(p *part, err error) error {
	if errors.Is(err, source.ErrDenied) {
		p.machine.Deny()
		p.notBefore = time.Now().Add(interval)
		return nil
	}
	p.machine.Suspect()
	p.notBefore = time.Now().Add(refreshPause)
	r.requestRefresh()
	return fmt.Errorf("partition %s: %w", p.place, err)
}

func (r *runner) fetch(ctx context.Context, work round) {
	tasks, positions := work.fetches, make([]source.Position, len(work.fetches))
	for i, t := range tasks {
		positions[i] = source.Position{Partition: t.at, Offset: t.step.Offset()}
	}
	began, sent := time.Now(), now()
	pages := r.source.Fetch(ctx, positions, work.limits)
	converted, size := make([]source.Converted, len(pages)), 0
	each.Run(source.MaxConverters, source.MaxConverters, func(worker int) {
		for i := worker; i < len(pages); i += source.MaxConverters {
			if pages[i].Err == nil {
				converted[i] = r.converters.Convert(&pages[i], tasks[i].at.Number, tasks[i].step, sent)
				converted[i].Fetched.Sent = sent
			}
		}
	})
	var failure error
	var notes []string
	r.update(func() {
		r.turn++
		for i, t := range tasks {
			size += pages[i].Bytes()
			if pages[i].Err != nil {
				failure = cmp.Or(failure, r.failRead(t.part, pages[i].Err))
				continue
			}
			notes = append(notes, r.takeFetched(t, converted[i])...)
		}
		if r.flags.rate > 0 {
			if r.readAfter.Before(began) {
				r.readAfter = began
			}
			r.readAfter = r.readAfter.Add(time.Duration(float64(size) / float64(r.flags.rate) * float64(time.Second)))
		}
	})
	r.tellResults(ctx, tasks[0].at.Leader, failure, notes)
	if size < smallFetch {
		await(ctx, nil, minRound-time.Since(began))
	}
}

// takeFetched needs the mutex. It returns messages.
func (r *runner) takeFetched(t task, c source.Converted) (notes []string) {
	p := t.part
	if c.Fetched.End > t.step.Offset() {
		p.served = r.turn
	}
	if span := p.machine.SetFetched(t.step, c.Fetched); !span.IsEmpty() {
		r.enqueue(p, span, c.Batches, c.Records)
		for _, left := range c.Skipped {
			notes = append(notes, fmt.Sprintf("partition %s: --skip leaves out the offsets %d to %d",
				p.place, left.From, left.To-1))
		}
	}
	if c.Refusal != nil {
		notes = append(notes, fmt.Sprintf("partition %s: offset %d cannot be stored: %v",
			p.place, c.Fetched.End, c.Refusal))
	}
	return notes
}
