package client

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/group/member"
)

// maxConcurrency bounds HandleConfig.Concurrency.
const maxConcurrency = 1024

var errHandlerExited = errors.New("the handler ended its goroutine")

// job makes one attempt at a task. It returns the backoff before the next one, or 0 if the task is
// finished. An error gives the task up.
type job func() (time.Duration, error)

// workers runs the attempts that the state machine of one membership starts. After a task is given
// up, it starts no more.
type workers struct {
	membership *membership
	onFailure  func()
	halt       func()
	halted     <-chan struct{}
	changed    chan struct{} // an attempt has ended
	goroutines sync.WaitGroup
	failure    error // guarded by membership.mu
}

func newWorkers(m *membership, onFailure func()) *workers {
	halted := make(chan struct{})
	return &workers{
		membership: m, onFailure: onFailure, changed: make(chan struct{}, 1),
		halt: sync.OnceFunc(func() { close(halted) }), halted: halted,
	}
}

// updateTasks changes the state, and starts the attempts that the change allows.
func (w *workers) updateTasks(change func(*member.State)) {
	w.membership.updateState(func(s *member.State) {
		change(s)
		w.startTasksLocked(s)
	})
}

// startTasksLocked does nothing if w is nil.
func (w *workers) startTasksLocked(s *member.State) {
	for w != nil && !isClosed(w.halted) {
		t := s.StartTask()
		if t == nil {
			return
		}
		w.goroutines.Go(func() { w.runTask(t) })
	}
}

// runTask makes one attempt, and waits for the backoff after it.
func (w *workers) runTask(t *member.Task) {
	if backoff := w.runAttempt(t); backoff > 0 {
		select {
		case <-time.After(backoff):
			w.updateTasks(func(s *member.State) { s.RetryTask(t) })
		case <-w.halted:
		}
	}
}

func (w *workers) runAttempt(t *member.Task) (backoff time.Duration) {
	err := errHandlerExited // stays so after t.Fatal, for example
	defer w.updateTasks(func(s *member.State) {
		switch {
		case err != nil:
			w.halt()
			if w.failure = cmp.Or(w.failure, dropIfLost(s.Lost(), err)); w.failure != nil {
				w.onFailure()
			}
		case backoff > 0:
			s.BackOffTask(t)
		default:
			s.FinishTask(t)
		}
		select {
		case w.changed <- struct{}{}:
		default:
		}
	})
	if t.RepeatsBackoff {
		err = nil
		return t.Turnaround
	}
	start := time.Now()
	backoff, err = t.Job.(job)()
	t.Turnaround = time.Since(start) + backoff
	return backoff
}

// awaitChange waits until an attempt ends, at most for limit.
func (w *workers) awaitChange(ctx context.Context, limit time.Duration) {
	select {
	case <-w.changed:
	case <-ctx.Done():
	case <-time.After(limit):
	}
}

// awaitWhile waits until a condition that needs a running task is false. It reports false if a task
// has been given up.
func (w *workers) awaitWhile(condition func(*member.State) bool) bool {
	for !isClosed(w.halted) && queryState(w.membership, condition) {
		<-w.changed
	}
	return !isClosed(w.halted)
}

// close finishes the tasks that the last commit needs, unless one of them backs off. It returns the
// first failure when all handlers have returned. w may be nil.
func (w *workers) close() error {
	if w == nil {
		return nil
	}
	w.updateTasks((*member.State).StopTasks)
	w.awaitWhile(func(s *member.State) bool { return s.IsBusy() && !s.IsBackingOff() })
	w.halt()
	w.goroutines.Wait()
	return w.failure
}
