package objectstore

import (
	"context"

	"github.com/malachilog/malachi/internal/panics"
)

const (
	// pipelineTasks is half of a bucket's default concurrency limit, so that one operation cannot
	// take all of it.
	pipelineTasks = 128
	// pipelineBytes bounds the memory that the tasks of one Pipeline declare.
	pipelineBytes = 32 << 20
	// TopicBytes is what a task declares that works on a whole topic, with requests of its own.
	TopicBytes = 1 << 20
)

// Task does the part of a bulk operation that waits for a bucket. It runs concurrently with other
// tasks. The function that it returns uses the result, in the goroutine that owns the Pipeline.
type Task func(ctx context.Context) (use func() error)

// Pipeline overlaps the requests of a bulk operation, and uses their results in order. It bounds
// the tasks whose results have not been used, and their memory. Its requests are background
// requests. It is not safe for concurrent use.
type Pipeline struct {
	ctx     context.Context //nolint:containedctx // lives for one operation
	cancel  func()
	started []startedTask
	bytes   int64
}

type startedTask struct {
	bytes int64
	use   chan func() error
}

// NewPipeline returns an empty pipeline. The caller must call Stop.
func NewPipeline(ctx context.Context) *Pipeline {
	ctx, cancel := context.WithCancel(context.WithValue(ctx, backgroundKey{}, true))
	return &Pipeline{ctx: ctx, cancel: cancel}
}

// Add starts a task that holds the given memory until its result has been used. To make room, it
// first uses earlier results. If one of those fails, it returns the error and starts nothing.
func (p *Pipeline) Add(bytes int64, task Task) error {
	for len(p.started) == pipelineTasks || (len(p.started) > 0 && p.bytes+bytes > pipelineBytes) {
		if err := p.takeOldest()(); err != nil {
			return err
		}
	}
	use := make(chan func() error, 1)
	p.started, p.bytes = append(p.started, startedTask{bytes, use}), p.bytes+bytes
	go func() {
		if caught := panics.Catch(func() { use <- task(p.ctx) }); caught != nil {
			use <- func() error { panic(caught) } // in the owner's goroutine, which can recover
		}
	}()
	return nil
}

// Wait uses the remaining results, up to the first error.
func (p *Pipeline) Wait() error {
	for len(p.started) > 0 {
		if err := p.takeOldest()(); err != nil {
			return err
		}
	}
	return nil
}

// Stop cancels the remaining tasks, waits for them, and discards their results.
func (p *Pipeline) Stop() {
	for p.cancel(); len(p.started) > 0; {
		p.takeOldest()
	}
}

func (p *Pipeline) takeOldest() (use func() error) {
	oldest := p.started[0]
	p.started, p.bytes = p.started[1:], p.bytes-oldest.bytes
	return <-oldest.use
}

type backgroundKey struct{}

// IsBackground reports whether a request belongs to a Pipeline. Other requests go first when a
// bucket is at its concurrency limit.
func IsBackground(ctx context.Context) bool { return ctx.Value(backgroundKey{}) != nil }
