package mirror

import (
	"context"

	"github.com/malachilog/malachi/internal/core/mirror/copier"
)

// readLastRecords reads the last record of each partition that starts again, which the next fetch
// compares with the source's. Each read has its own goroutine, so that a slow one delays no other.
func (r *runner) readLastRecords(ctx context.Context) {
	slots := make(chan struct{}, concurrency)
	for ctx.Err() == nil {
		var tasks []task
		r.view(func() { tasks = r.planLastReads() })
		for _, t := range tasks {
			slots <- struct{}{} // each read ends with ctx
			r.spawn(func() {
				defer func() { <-slots }()
				r.readLastRecord(ctx, t)
			})
		}
		await(ctx, r.listed, retryPause)
	}
}

// planLastReads needs the mutex.
func (r *runner) planLastReads() (tasks []task) {
	for p := range r.allParts() {
		step := p.machine.Next()
		switch {
		case step.Action == copier.ReadEnd: // the last listing lacked its end
			r.refresh.raise()
		case step.Action == copier.ReadLast && !p.isReading:
			p.isReading = true
			tasks = append(tasks, task{part: p, step: step})
		}
	}
	return tasks
}

func (r *runner) readLastRecord(ctx context.Context, t task) {
	p := t.part
	span := copier.Span{To: t.step.From}
	r.view(func() { span.From = p.start })
	last, err := r.findLast(ctx, p.place, span)
	r.log.warn(ctx, "waiting to read the last copied record of topic "+p.topic, err)
	r.update(func() {
		p.isReading = false
		if err == nil {
			p.machine.SetLast(t.step, last)
		}
	})
}
