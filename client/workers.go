package client

import (
	"cmp"
	"errors"
	"sync"
)

const (
	// maxConcurrency bounds HandleConfig.Concurrency.
	maxConcurrency = 1024
	// backlogPerWorker bounds the records that wait for their key, which Stop and a rebalance must
	// wait for too.
	backlogPerWorker = 4
	// maxTasks bounds how far Handle gets ahead of its oldest unfinished record.
	maxTasks = 10_000
)

var errHandlerExited = errors.New("the handler ended its goroutine")

// workers runs jobs concurrently, but the jobs of one key in order. After a failure it starts no
// more, so none overtakes the failed one.
type workers struct {
	limit     int
	onFailure func()

	mu      sync.Mutex
	changed sync.Cond
	queues  map[any][]func() error // the waiting jobs of each key that has a goroutine
	waiting int
	failure error
}

func newWorkers(limit int, onFailure func()) *workers {
	w := &workers{limit: limit, onFailure: onFailure, queues: map[any][]func() error{}}
	w.changed.L = &w.mu
	return w
}

// awaitRoom waits until another job may be submitted, and returns the first failure. isFarAhead may
// only become false when a job ends.
func (w *workers) awaitRoom(isFarAhead func() bool) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for len(w.queues) > 0 && (len(w.queues) == w.limit || w.waiting >= backlogPerWorker*w.limit || isFarAhead()) {
		w.changed.Wait()
	}
	return w.failure
}

// drain waits until no job runs, and returns the first failure. w may be nil.
func (w *workers) drain() error {
	if w == nil {
		return nil
	}
	return w.awaitRoom(func() bool { return true })
}

// submit adds a job. Jobs with a nil key have no order.
func (w *workers) submit(key []byte, job func() error) {
	var id any = string(key)
	if key == nil {
		id = new(byte)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	queue, isRunning := w.queues[id]
	w.queues[id] = append(queue, job)
	w.waiting++
	if !isRunning {
		go w.runQueue(id) // drain waits for it
	}
}

func (w *workers) runQueue(id any) {
	job := w.takeJob(id, nil)
	defer func() {
		if job != nil { // as by t.Fatal
			w.takeJob(id, errHandlerExited)
		}
	}()
	for job != nil {
		job = w.takeJob(id, job())
	}
}

// takeJob records the result of a key's previous job. It returns nil if the goroutine must end.
func (w *workers) takeJob(id any, result error) func() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	defer w.changed.Broadcast()
	w.failure = cmp.Or(w.failure, result)
	if result != nil {
		w.onFailure()
	}
	queue := w.queues[id]
	if len(queue) == 0 || w.failure != nil {
		w.waiting -= len(queue)
		delete(w.queues, id)
		return nil
	}
	w.queues[id] = queue[1:]
	w.waiting--
	return queue[0]
}
