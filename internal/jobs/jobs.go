// Package jobs keeps a panic in a background job from ending the broker. All brokers run the same
// jobs on the same metadata, so one panic would otherwise end all of them, at every start.
//
// Run restarts a job's loop after a panic. Inside the loop, Try confines a panic to one topic, so
// that the job continues for the others. Both report to the Supervisor in their context. Without a
// supervisor, as in the tests of a single service, they recover nothing.
//
// Abandoning work at any point is safe for stored data, because a job must also survive a crash at
// any point. For its memory, a job must release locks, slots and waiters in deferred calls.
package jobs

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
)

// ErrPanicked is the result of work that has panicked.
var ErrPanicked = errors.New("internal error in a background job; the broker's log has the details")

// Subject is what a part of a job works on. The zero value is the whole job.
type Subject struct {
	Topic [16]byte // a topic's UID
	Name  string   // anything else, such as a transactional ID
}

// Topic returns the subject for a topic's UID.
func Topic(uid [16]byte) Subject { return Subject{Topic: uid} }

type (
	scopeKey struct{}
	scope    struct {
		supervisor *Supervisor
		job        string
	}
)

func findScope(ctx context.Context) scope {
	found, _ := ctx.Value(scopeKey{}).(scope)
	return found
}

// WithName returns a context in which Try and Guard report panics for the named job. It is for
// jobs that start their work on demand, and so have no loop.
func WithName(ctx context.Context, job string) context.Context {
	return context.WithValue(ctx, scopeKey{}, scope{findScope(ctx).supervisor, job})
}

// Run calls loop, and calls it again after each panic, with a backoff. It returns when loop has
// returned, or when ctx ends during a backoff. The name appears in the status and in metrics.
//
// A loop must not wait in a deferred call for goroutines that run until ctx ends, because that
// would hide its panic. Make those goroutines jobs of their own.
func Run(ctx context.Context, name string, loop func(context.Context)) {
	ctx = WithName(ctx, name)
	s := findScope(ctx).supervisor
	if s == nil {
		loop(ctx)
		return
	}
	s.register(name)
	whole := Task{Job: name}
	for !s.attempt(ctx, whole, func() { s.deps.Intercept(ctx, whole, loop) }) {
		if pause.For(ctx, time.Until(s.findRetryTime(whole))) != nil {
			return
		}
	}
}

// RunUntilError is Run for a loop whose error stops the broker.
func RunUntilError(ctx context.Context, name string, loop func(context.Context) error) (err error) {
	Run(ctx, name, func(ctx context.Context) { err = loop(ctx) })
	return err
}

// Try does the current job's work on a subject, and reports whether work has returned. After a
// panic, it skips that subject until its backoff ends. In both cases the caller must try again
// later, and must not use partial results to justify a deletion or to report success.
func Try(ctx context.Context, subject Subject, work func()) bool {
	current := findScope(ctx)
	s := current.supervisor
	if s == nil {
		work()
		return true
	}
	task := Task{current.job, subject}
	if retry := s.findRetryTime(task); !retry.IsZero() && time.Now().Before(retry) {
		return false
	}
	return s.attempt(ctx, task, func() {
		s.deps.Intercept(ctx, task, func(context.Context) {})
		work()
	})
}

// Guard does a part of the current job that must not be skipped, and reports whether work has
// returned. The caller limits how often work that has panicked is repeated.
func Guard(ctx context.Context, work func()) bool {
	current := findScope(ctx)
	if current.supervisor == nil {
		work()
		return true
	}
	return current.supervisor.attempt(ctx, Task{Job: current.job}, work)
}

// Group is a set of supervised goroutines. The zero value is ready to use.
type Group struct{ running sync.WaitGroup }

// Start calls Run in a new goroutine.
func (g *Group) Start(ctx context.Context, name string, loop func(context.Context)) {
	g.running.Go(func() { Run(ctx, name, loop) })
}

// Go calls Guard in a new goroutine.
func (g *Group) Go(ctx context.Context, work func()) {
	g.running.Go(func() { Guard(ctx, work) })
}

// Wait waits for all goroutines.
func (g *Group) Wait() { g.running.Wait() }
