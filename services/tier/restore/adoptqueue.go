package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// maxAdoptions limits the topics that a cluster adopts at a time. Each buffers objects in memory.
const maxAdoptions = 4

// The bounds of the delay after a failed attempt. An attempt reads every object that it cannot
// copy.
const firstAdoptionRetry, lastAdoptionRetry = 5 * time.Second, 5 * time.Minute

// adoptionResult is the outcome of one attempt. copied includes the earlier ones.
type adoptionResult struct {
	copied Adopted
	err    error
}

// adoptionWaiter is a caller that waits for a topic.
type adoptionWaiter struct {
	result chan adoptionResult
	// hasSeenStart means that an attempt has begun since the call. An earlier one can fail for a
	// reason that the caller has removed.
	hasSeenStart bool
}

// queuedAdoption is a topic that has metadata.Topic.Adopts, or a caller that waits for it.
type queuedAdoption struct {
	topic *metadata.Topic
	order uint64 // lower goes first
	// isDue means that the topic is marked, and has a bucket or nothing left to copy.
	isDue   bool
	waiters []*adoptionWaiter
	stop    context.CancelFunc // nil unless an attempt is running
	copied  Adopted

	retry        pause.Breaker
	failingSince time.Time
}

// rank puts a topic first if someone waits for it, or if its drain has a deadline.
func (a *queuedAdoption) rank() int {
	switch {
	case len(a.waiters) > 0:
		return 0
	case a.topic.IsDraining():
		return 1
	}
	return 2
}

// compareAdoptions prefers the running one of equal topics, because an interruption wastes copies.
func compareAdoptions(a, b *queuedAdoption) int {
	isIdle := func(a *queuedAdoption) int {
		if a.stop == nil {
			return 1
		}
		return 0
	}
	return cmp.Or(a.rank()-b.rank(), isIdle(a)-isIdle(b), cmp.Compare(a.order, b.order))
}

// adoptionQueue decides which topics adopt now. It does no I/O, and is safe for concurrent use.
// Every broker keeps one, so that any can take over.
type adoptionQueue struct {
	wake chan struct{}

	mu        sync.Mutex
	byTopic   map[storage.TopicUID]*queuedAdoption
	lastOrder uint64
}

func newAdoptionQueue() *adoptionQueue {
	return &adoptionQueue{wake: make(chan struct{}, 1), byTopic: map[storage.TopicUID]*queuedAdoption{}}
}

func (q *adoptionQueue) notify() {
	select {
	case q.wake <- struct{}{}:
	default:
	}
}

// put adds or updates a topic's entry. The caller holds mu.
func (q *adoptionQueue) put(t *metadata.Topic) *queuedAdoption {
	a := q.byTopic[t.UID]
	if a == nil {
		q.lastOrder++
		a = &queuedAdoption{order: q.lastOrder}
		a.retry.First, a.retry.Last = firstAdoptionRetry, lastAdoptionRetry
		q.byTopic[t.UID] = a
	}
	a.topic = t
	return a
}

// update records the state of a topic. t is nil if it is no longer due.
func (q *adoptionQueue) update(uid storage.TopicUID, t *metadata.Topic) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if t != nil {
		q.put(t).isDue = true
	} else if a := q.byTopic[uid]; a != nil {
		a.isDue = false
	}
}

func (q *adoptionQueue) listTopics() []storage.TopicUID {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.Collect(maps.Keys(q.byTopic))
}

// addWaiter returns the result of the topic's next attempt, or the success of the running one. The
// caller must call leave.
func (q *adoptionQueue) addWaiter(t *metadata.Topic) (_ <-chan adoptionResult, leave func()) {
	q.mu.Lock()
	defer q.mu.Unlock()
	a, waiter := q.put(t), &adoptionWaiter{result: make(chan adoptionResult, 1)}
	a.waiters = append(a.waiters, waiter)
	q.notify()
	return waiter.result, func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		a.waiters = slices.DeleteFunc(a.waiters, func(w *adoptionWaiter) bool { return w == waiter })
	}
}

// schedule calls start for each attempt that begins now, and stops those that have to make room.
// start must not block. While tiering is paused, only waiters get an attempt, which tells them so.
func (q *adoptionQueue) schedule(now time.Time, isPaused bool, start func(*metadata.Topic) context.CancelFunc) {
	q.mu.Lock()
	defer q.mu.Unlock()
	var chosen, running []*queuedAdoption
	for uid, a := range q.byTopic {
		if a.stop != nil {
			running = append(running, a)
		}
		isReady := a.stop != nil || (a.isDue && !a.retry.IsOpen(now))
		switch {
		case len(a.waiters) > 0, isReady && !isPaused:
			at, _ := slices.BinarySearchFunc(chosen, a, compareAdoptions)
			chosen = slices.Insert(chosen, at, a)
			chosen = chosen[:min(len(chosen), maxAdoptions)]
		case !a.isDue && a.stop == nil:
			delete(q.byTopic, uid)
		}
	}
	for _, a := range running {
		if !slices.Contains(chosen, a) {
			a.stop() // it keeps its place until it has ended
		}
	}
	free := maxAdoptions - len(running)
	for _, a := range chosen {
		if a.stop == nil && free > 0 {
			a.stop = start(a.topic)
			free--
			for _, w := range a.waiters {
				w.hasSeenStart = true
			}
		}
	}
}

// stopAll ends the attempts of a broker that no longer runs the adoptions, and sends its waiters to
// the one that does.
func (q *adoptionQueue) stopAll() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for uid, a := range q.byTopic {
		for _, w := range a.waiters {
			w.result <- adoptionResult{err: errAdoptsElsewhere}
		}
		a.waiters, a.failingSince = nil, time.Time{}
		if a.stop != nil {
			a.stop()
		} else if !a.isDue {
			delete(q.byTopic, uid)
		}
	}
}

var errAdoptsElsewhere = fmt.Errorf("another broker runs the adoptions: %w", storage.ErrStaleRoute)

// finish records the end of an attempt. One that was stopped has no result, and is repeated.
func (q *adoptionQueue) finish(uid storage.TopicUID, now time.Time, r adoptionResult, wasStopped bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	defer q.notify()
	a := q.byTopic[uid]
	a.stop()
	a.stop = nil
	a.copied.Segments += r.copied.Segments
	a.copied.Bytes += r.copied.Bytes
	if r.copied.Segments > 0 {
		a.retry.Reset()
	}
	switch {
	case r.err == nil:
		a.isDue = false
	case wasStopped:
		return
	case !errors.Is(r.err, errPaused):
		a.retry.Trip(now, r.err)
		if a.failingSince.IsZero() {
			a.failingSince = now
		}
	}
	var remaining []*adoptionWaiter
	for _, w := range a.waiters {
		if r.err == nil || w.hasSeenStart {
			w.result <- adoptionResult{a.copied, r.err}
		} else {
			remaining = append(remaining, w)
		}
	}
	a.waiters = remaining
}

// noteProgress records that an attempt has copied an object, so its topic is not stuck.
func (q *adoptionQueue) noteProgress(uid storage.TopicUID) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.byTopic[uid].failingSince = time.Time{}
}

// FailingAdoption is a topic whose adoption has failed for a minute without copying anything.
type FailingAdoption struct{ Topic, Why string }

// listFailing returns the failing adoptions by topic.
func (q *adoptionQueue) listFailing(now time.Time) (out []FailingAdoption) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, a := range q.byTopic {
		err := a.retry.LastError()
		if a.isDue && err != nil && !a.failingSince.IsZero() && now.Sub(a.failingSince) >= time.Minute {
			out = append(out, FailingAdoption{a.topic.Name, storage.Text(err)})
		}
	}
	slices.SortFunc(out, func(a, b FailingAdoption) int { return cmp.Compare(a.Topic, b.Topic) })
	return out
}
