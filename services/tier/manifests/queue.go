package manifests

import (
	"context"
	"sync"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// workersPerBucket is the number of topics that are served concurrently for each bucket.
const workersPerBucket = 8

// workQueue runs a job for topics, never twice at a time for one topic. Each bucket has its own
// workers, so an outage does not block other buckets. It is safe for concurrent use.
type workQueue struct {
	mu      sync.Mutex
	buckets map[root.Location]*bucketQueue
	topics  map[storage.TopicUID]*queuedTopic // waiting or running
	workers jobs.Group
}

type bucketQueue struct {
	uids    []storage.TopicUID
	workers int
}

type queuedTopic struct {
	running bool
	dirty   bool // added again while running
}

// add queues a topic, unless it is already waiting. All calls must pass the same ctx and job, which
// must not panic.
func (w *workQueue) add(
	ctx context.Context, uid storage.TopicUID, at root.Location, job func(context.Context, storage.TopicUID),
) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.topics == nil {
		w.buckets, w.topics = map[root.Location]*bucketQueue{}, map[storage.TopicUID]*queuedTopic{}
	}
	if known := w.topics[uid]; known != nil {
		known.dirty = known.running
		return
	}
	q := w.buckets[at]
	if q == nil {
		q = &bucketQueue{}
		w.buckets[at] = q
	}
	w.topics[uid] = &queuedTopic{}
	q.uids = append(q.uids, uid)
	if q.workers < workersPerBucket {
		q.workers++
		w.workers.Go(ctx, func() { w.drain(ctx, at, q, job) })
	}
}

func (w *workQueue) drain(
	ctx context.Context, at root.Location, q *bucketQueue, job func(context.Context, storage.TopicUID),
) {
	for {
		uid, found := w.takeNext(at, q, ctx.Err() != nil)
		if !found {
			return
		}
		job(ctx, uid)
		w.finish(q, uid)
	}
}

// takeNext returns the next topic of a queue. If it returns none, the worker must end.
func (w *workQueue) takeNext(at root.Location, q *bucketQueue, isStopping bool) (uid storage.TopicUID, found bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(q.uids) == 0 || isStopping {
		q.workers--
		if q.workers == 0 {
			delete(w.buckets, at)
		}
		return uid, false
	}
	uid, q.uids = q.uids[0], q.uids[1:]
	w.topics[uid].running = true
	return uid, true
}

// finish queues a topic again if it was added while its job ran.
func (w *workQueue) finish(q *bucketQueue, uid storage.TopicUID) {
	w.mu.Lock()
	defer w.mu.Unlock()
	state := w.topics[uid]
	state.running = false
	if !state.dirty {
		delete(w.topics, uid)
		return
	}
	state.dirty = false
	q.uids = append(q.uids, uid)
}
