package member

import (
	"cmp"
	"maps"
	"slices"

	"github.com/malachilog/malachi/storage"
)

const (
	// backlogPerHandler bounds the tasks that wait for their key.
	backlogPerHandler = 4
	// maxWindow bounds how far a member gets ahead of its oldest unfinished task.
	maxWindow = 10_000
	// maxWindowBytes bounds the memory that backoffs and parked tasks can add. It counts finished
	// tasks too, because an unfinished one can keep their page in memory.
	maxWindowBytes = 64 << 20
)

// scheduler decides which tasks run: at most limit at a time, and those of a key in order. The
// other SDKs have ports of it, and all three run sdk/testdata/members.txt.
type scheduler struct {
	limit      int
	window     []*Task // in the order of delivery, from the oldest unfinished task
	bytes      int     // of the window
	unfinished int

	queues     map[string][]*Task // the unfinished tasks of each key, except the parked ones
	ready      []*Task            // they wait only for a handler
	waiting    map[*Task]bool     // for their key, unless its first task has failed
	running    int
	backingOff int // including the deferred tasks

	outage
	handover
}

func newScheduler(limit int) *scheduler {
	return &scheduler{
		limit: limit, queues: map[string][]*Task{}, waiting: map[*Task]bool{},
		outage:   outage{suspects: map[*Task]bool{}, turns: map[*Task]bool{}},
		handover: handover{gone: map[storage.Slice]uint64{}},
	}
}

// hasRoom reports whether the member should take another record.
func (c *scheduler) hasRoom() bool {
	hasIdleHandler := c.countTaken()+len(c.ready) < c.limit
	isTooLarge := c.bytes >= maxWindowBytes && c.unfinished >= (1+backlogPerHandler)*c.limit
	// In an outage, reading past a frequent key would only find more records that fail.
	return hasIdleHandler && !c.isBacklogFull(c.isConfirmed) && len(c.window) < maxWindow && !isTooLarge
}

// countTaken returns the number of handlers that run a task, or are kept for one.
func (c *scheduler) countTaken() int {
	if c.isOutage {
		return c.running + c.resting
	}
	return c.running
}

// isBacklogFull counts the waiting tasks, and optionally those that follow a suspect of their key.
func (c *scheduler) isBacklogFull(withSuspects bool) bool {
	backlog := len(c.waiting)
	if withSuspects {
		for t := range c.suspects {
			if t.Key != nil {
				backlog += len(c.queues[string(t.Key)]) - 1
			}
		}
	}
	return backlog >= backlogPerHandler*c.limit
}

// canStart reports whether the first ready task may start. A task with a turn ignores the kept
// handlers, or the suspects would wait for each other.
func (c *scheduler) canStart() bool {
	return len(c.ready) > 0 && c.running < c.limit && (c.turns[c.ready[0]] || c.countTaken() < c.limit)
}

// isBusy reports whether a task is running, or can start.
func (c *scheduler) isBusy() bool { return c.running > 0 || c.canStart() }

// isIdle reports whether all unfinished tasks are parked.
func (c *scheduler) isIdle() bool { return c.running+len(c.ready)+c.backingOff == 0 }

// add takes a task from a page of the given generation. It drops the task if the member has
// released its range since.
func (c *scheduler) add(t *Task, generation uint64) bool {
	if c.isGone(t.item.Slice, generation) {
		return false
	}
	c.window = append(c.window, t)
	c.bytes += t.Bytes
	c.unfinished++
	if t.parked = c.isHeld(t.item.Slice); !t.parked {
		c.enqueue(t)
	}
	return true
}

func (c *scheduler) enqueue(t *Task) {
	var earlier []*Task
	if t.Key != nil {
		earlier = c.queues[string(t.Key)]
		c.queues[string(t.Key)] = append(earlier, t)
	}
	switch {
	case t.started:
	case len(earlier) == 0:
		c.ready = append(c.ready, t)
	case !earlier[0].failed:
		c.waiting[t] = true
	}
}

// start returns the next task to attempt, or nil.
func (c *scheduler) start() *Task {
	if !c.canStart() {
		return nil
	}
	t := c.ready[0]
	c.ready = c.ready[1:]
	c.running++
	if c.suspects[t] {
		c.resting--
	}
	t.started = true
	return t
}

// backOff ends an attempt that has failed. The task stays first in its key's queue. The later tasks
// of that key leave the backlog, or they would soon stop all other keys.
func (c *scheduler) backOff(t *Task) {
	c.running--
	c.backingOff++
	if t.Key != nil {
		for _, later := range c.queues[string(t.Key)] {
			delete(c.waiting, later)
		}
	}
	c.noteFailure(t)
	t.failed, t.RepeatsBackoff = true, false
}

// finish ends a running task, and lets the next task of its key start.
func (c *scheduler) finish(t *Task) {
	key := t.Key
	c.running--
	c.countHeld(t, -1)
	c.markFinished(t)
	defer c.noteFinish(t) // it needs the new backlog
	if key == nil {
		return
	}
	later := c.queues[string(key)][1:]
	if len(later) == 0 {
		delete(c.queues, string(key))
		return
	}
	c.queues[string(key)] = later
	if t.failed {
		for _, o := range later {
			c.waiting[o] = true
		}
	}
	delete(c.waiting, later[0])
	c.ready = append(c.ready, later[0])
}

func (c *scheduler) markFinished(t *Task) {
	c.unfinished--
	t.finished = true
	t.Key, t.Job = nil, nil // the window must not keep the record in memory
}

// takeProcessed removes and returns the tasks before the oldest unfinished one.
func (c *scheduler) takeProcessed() []*Task {
	n := 0
	for n < len(c.window) && c.window[n].finished {
		c.bytes -= c.window[n].Bytes
		n++
	}
	processed := c.window[:n]
	c.window = c.window[n:]
	return processed
}

// listCrowded returns the slices that have over half of their share of the backlog. If pages kept
// an equal share of a range with few keys, its records would fill the backlog.
func (c *scheduler) listCrowded(ranges int) []storage.Slice {
	counts := map[storage.Slice]int{}
	for t := range c.waiting {
		counts[t.item.Slice]++
	}
	maps.DeleteFunc(counts, func(_ storage.Slice, n int) bool { return 2*n*ranges <= backlogPerHandler*c.limit })
	return slices.Collect(maps.Keys(counts))
}

// Interleave returns the indexes of a page's items in an order that spreads the items of each range
// evenly, and keeps their order. A page never has both a range and its descendant.
func Interleave(items []Item) []int {
	counts := map[storage.Slice]float64{}
	order, places := make([]int, len(items)), make([]float64, len(items))
	for i, item := range items {
		order[i], places[i] = i, counts[item.Slice]
		counts[item.Slice]++
	}
	for i, item := range items {
		places[i] /= counts[item.Slice]
	}
	slices.SortFunc(order, func(a, b int) int { return cmp.Or(cmp.Compare(places[a], places[b]), a-b) })
	return order
}
