package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
)

const (
	// fetchBudget is shared by the source's leaders. No fetch starts above maxQueuedBytes.
	fetchBudget, maxQueuedBytes  = 24 << 20, 32 << 20
	minFetchBytes, maxFetchBytes = 64 << 10, 8 << 20
	minPartitionBytes            = 1 << 20
	// A source returns its first batch whatever the limit is. Only this many leaders with such
	// batches are read at a time, so that memory does not grow with the size of the source.
	maxOversizedFetches = 4
	// A fetch waits briefly if it leaves out partitions that will soon be ready.
	longWait, shortWait = 500 * time.Millisecond, 20 * time.Millisecond
	// minRound separates fetches of under smallFetch bytes, so that a trickle costs little CPU.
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
	mayBeOversized := true // until a fetch has shown the size of its batches
	for ctx.Err() == nil {
		var work round
		changed := r.view(func() { work = r.planRound(leader) })
		if len(work.bounds) == 0 && len(work.fetches) == 0 {
			await(ctx, changed, 100*time.Millisecond)
			continue
		}
		if len(work.bounds) > 0 {
			r.readBounds(ctx, work.bounds)
		}
		if len(work.fetches) == 0 {
			continue
		}
		began, spacing := time.Now(), minRound
		var size int
		if mayBeOversized {
			work, size = r.fetchOversized(ctx, leader)
		} else {
			size = r.fetch(ctx, work)
		}
		switch {
		case len(work.fetches) == 0:
			continue
		case size > 0: // a failed or empty fetch says nothing about the batches
			mayBeOversized = size > work.limits.Bytes
		case mayBeOversized: // it waits here instead of in the source, where it would hold a token
			spacing = max(spacing, work.limits.Wait)
		}
		if size < smallFetch {
			await(ctx, nil, spacing-time.Since(began))
		}
	}
}

// fetchOversized is fetch under a token, for a leader whose batches may exceed the limits. It
// plans the round again, because the earlier holders of the token may have filled the queue.
func (r *runner) fetchOversized(ctx context.Context, leader int32) (work round, size int) {
	r.oversized <- struct{}{} // each holder's request ends with ctx
	defer func() { <-r.oversized }()
	r.view(func() { work = r.planRound(leader) })
	if len(work.fetches) == 0 {
		return work, 0
	}
	brief := work
	brief.limits.Wait = shortWait
	return work, r.fetch(ctx, brief)
}

// planRound needs the mutex. A stale step is harmless, because its machine ignores the result.
func (r *runner) planRound(leader int32) (work round) {
	began := time.Now()
	wait := longWait
	mayFetch := r.queue.bytes < maxQueuedBytes && !began.Before(r.readAfter)
	for _, p := range r.byLeader[leader] {
		hasLeft := p.at.Leader != leader || p.owner.isDropped
		if hasLeft || began.Before(p.notBefore) {
			continue
		}
		step := p.machine.Next()
		switch {
		case step.Action == copier.ReadBounds:
			work.bounds = append(work.bounds, task{p, p.at, step})
			wait = shortWait
		case step.Action == copier.Fetch && mayFetch:
			work.fetches = append(work.fetches, task{p, p.at, step})
		case p.isAppending || p.isReading:
			wait = shortWait
		}
	}
	// The partitions that have waited longest come first, where even a batch above the limits is
	// returned.
	slices.SortFunc(work.fetches, func(a, b task) int {
		return cmp.Or(cmp.Compare(a.part.served, b.part.served), cmp.Compare(a.part.topic, b.part.topic),
			cmp.Compare(a.part.number, b.part.number))
	})
	work.limits = chooseLimits(len(r.byLeader), len(work.fetches), r.flags.rate)
	work.limits.Wait = wait
	return work
}

// chooseLimits returns the sizes of one leader's fetch. A rate of 0 means no limit.
func chooseLimits(leaders, partitions int, rate uint64) source.Limits {
	budget := uint64(fetchBudget)
	if rate > 0 {
		budget = min(budget, rate/4) // a quarter of a second, so that the load is even
	}
	size := int(budget) / max(leaders, 1)
	size = min(max(size, minFetchBytes), maxFetchBytes)
	// Even a single partition gets only half, because it can have two spans in the queue.
	share := size / max(partitions, 2)
	share = min(max(share, minPartitionBytes), size)
	return source.Limits{Bytes: size, PartitionBytes: share}
}

func (r *runner) readBounds(ctx context.Context, tasks []task) {
	partitions := make([]source.Partition, len(tasks))
	for i, t := range tasks {
		partitions[i] = t.at
	}
	results := r.source.ReadBounds(ctx, partitions)
	r.confirmGaps(ctx, tasks, results)
	var failure error
	var notes []string
	r.update(func() {
		for i, t := range tasks {
			if err := results[i].Err; err != nil {
				failure = cmp.Or(failure, r.failRead(t.part, err))
				continue
			}
			span := t.part.machine.SetBounds(t.step, results[i].Bounds)
			if !span.IsEmpty() {
				r.enqueue(t.part, span, source.BuildUnused(span), 0)
				notes = append(notes, fmt.Sprintf("partition %s: the source has deleted the offsets %d to %d, "+
					"so the copy continues without them", t.part.place, span.From, span.To-1))
			}
			if t.part.machine.IsHalted() {
				t.part.notBefore = time.Now().Add(interval)
			}
		}
	})
	r.tellResults(ctx, tasks[0].at.Leader, failure, notes)
}

// confirmGaps fails each result that starts past its mirror, unless the source still has the same
// topic afterwards. Offsets are listed by name, so the start could be that of a new topic, and the
// unused offsets of a gap cannot be taken back.
func (r *runner) confirmGaps(ctx context.Context, tasks []task, results []source.Bounds) {
	describe := sync.OnceValues(func() (*source.Cluster, error) { return r.source.Describe(ctx, nil) })
	for i, t := range tasks {
		if results[i].Err != nil || results[i].Start <= t.step.From {
			continue
		}
		cluster, err := describe()
		if err == nil && !isSource(cluster, t.part.topic, t.part.owner.origin) {
			err = fmt.Errorf("the source no longer shows the same topic: %w", storage.ErrUnavailable)
		}
		results[i].Err = err
	}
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
	r.refresh.raise()
	return fmt.Errorf("partition %s: %w", p.place, err)
}

// fetch returns the bytes that it has read.
func (r *runner) fetch(ctx context.Context, work round) int {
	tasks := work.fetches
	positions := make([]source.Position, len(tasks))
	for i, t := range tasks {
		positions[i] = source.Position{Partition: t.at, Offset: t.step.Offset()}
	}
	began := time.Now()
	pages := r.source.Fetch(ctx, positions, work.limits)
	if ctx.Err() != nil { // not the source's failure, which would keep finish from copying its deletions
		return 0
	}
	converted := r.convert(pages, tasks, storage.Time(began.UnixNano()))
	size := 0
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
			// During a pause, the topic can be deleted and created again without failing a fetch.
			if pages[i].IsByName && time.Since(t.part.fetchedAt) > interval {
				converted[i].Fetched.IsReconnected = true
			}
			t.part.fetchedAt = began
			notes = append(notes, r.takeFetched(t, converted[i])...)
		}
		r.chargeRate(began, size)
	})
	r.tellResults(ctx, tasks[0].at.Leader, failure, notes)
	return size
}

// convert returns the result of each page without an error.
func (r *runner) convert(pages []source.Page, tasks []task, sent storage.Time) []source.Converted {
	converted := make([]source.Converted, len(pages))
	each.Run(len(pages), source.MaxConverters, func(i int) {
		if pages[i].Err == nil {
			converted[i] = r.converters.Convert(&pages[i], tasks[i].at.Number, tasks[i].step, sent)
			converted[i].Fetched.Sent = sent
		}
	})
	return converted
}

// chargeRate delays the next fetches by the time that --rate allows for a fetch's bytes. It needs
// the mutex.
func (r *runner) chargeRate(began time.Time, bytes int) {
	if r.flags.rate == 0 {
		return
	}
	if r.readAfter.Before(began) { // idle time is not saved up
		r.readAfter = began
	}
	seconds := float64(bytes) / float64(r.flags.rate)
	r.readAfter = r.readAfter.Add(time.Duration(seconds * float64(time.Second)))
}

// takeFetched needs the mutex. It returns messages.
func (r *runner) takeFetched(t task, c source.Converted) (notes []string) {
	p := t.part
	if c.Fetched.End > t.step.Offset() {
		p.served = r.turn
	}
	span := p.machine.SetFetched(t.step, c.Fetched)
	if !span.IsEmpty() {
		r.enqueue(p, span, c.Batches, c.Records)
		r.clamped += uint64(c.Clamped)
		if c.Clamped > 0 && r.log.swap("timestamps of "+p.place.String(), "told") {
			notes = append(notes, describeClamped(p.place, span, c.Clamped))
		}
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

func describeClamped(at place, span copier.Span, records int) string {
	return fmt.Sprintf("partition %s: timestamps are clamped to the years 1970 to 2262, starting with %s in the "+
		"offsets %d to %d", at, terminal.Count(records, "record"), span.From, span.To-1)
}
