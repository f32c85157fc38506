package member

import (
	"slices"
	"time"

	"github.com/malachilog/malachi/storage"
)

// Task is a delivered record that the application handles while it receives later ones. Tasks
// finish in any order, and the processed position stays below the oldest unfinished one.
type Task struct {
	Key   []byte // nil: it has no order
	Bytes int    // the size of the record
	Job   any    // belongs to the driver

	// RepeatsBackoff means that the driver must make no attempt when the task starts. It calls
	// BackOffTask, and waits for Turnaround. See outage.
	RepeatsBackoff bool
	Turnaround     time.Duration // of the last attempt and its backoff; belongs to the driver

	item    Item
	fetched string // the end of its page
	next    string // if not empty, the cursor of a page that begins before any later task

	started  bool
	failed   bool // an attempt has
	finished bool
	parked   bool // see handover

	workStart storage.Time
}

// Detach turns the delivered item into the task t, after which EndDelivery has no effect. While
// there are tasks, every finished delivery must be one. It needs automatic commits without
// CanFlush. It reports false if it has dropped the item, because its range is released.
func (s *State) Detach(t *Task) bool {
	t.item, t.fetched = s.delivered, s.fetched
	s.pending = false
	return s.tasks.add(t, s.pageGeneration)
}

// StartTask returns a task whose next attempt may start, or nil. The driver asks after Next and
// after every change of a task. An attempt ends with FinishTask or BackOffTask. If the application
// gives the task up instead, the driver must end the loop or the membership.
func (s *State) StartTask() *Task { return s.tasks.start() }

// BackOffTask records that an attempt has failed. The driver calls RetryTask after the backoff.
func (s *State) BackOffTask(t *Task) { s.tasks.backOff(t) }

// RetryTask lets a task start again.
func (s *State) RetryTask(t *Task) { s.tasks.retry(t) }

// FinishTask records that the application has finished a task.
func (s *State) FinishTask(t *Task) {
	s.tasks.finish(t)
	s.advancePastTasks()
}

func (s *State) advancePastTasks() {
	for _, t := range s.tasks.takeProcessed() {
		s.unflushed = true
		s.processed.advancePast(t)
	}
}

func (m *Mark) advancePast(t *Task) {
	m.advance(t.item, t.fetched)
	if t.next != "" {
		*m = Mark{Cursor: t.next}
	}
}

// IsBusy reports whether a task is running, or can start.
func (s *State) IsBusy() bool { return s.tasks.isBusy() }

// IsBackingOff reports whether a task waits for its retry.
func (s *State) IsBackingOff() bool { return s.tasks.backingOff > 0 }

// StopTasks parks the tasks that a commit of all started tasks does not need. The loop has ended.
func (s *State) StopTasks() {
	s.tasks.plan(s.assignment, true)
	s.advancePastTasks()
}

// ListCrowded returns the slices that the next page should leave out, if it can.
func (s *State) ListCrowded() []storage.Slice { return s.tasks.listCrowded(len(s.assignment.Owned)) }

func (s *State) hasTasks() bool { return len(s.tasks.window) > 0 }

// planTasks applies the latest assignment to the tasks.
func (s *State) planTasks() {
	s.tasks.plan(s.assignment, s.isReleasePending() && len(s.assignment.Releasable) == 0)
	s.advancePastTasks()
	if s.tasks.mustRewind() {
		s.tasks = newScheduler(s.tasks.limit)
		s.resuming, s.atEnd = true, false
	}
	if s.unflushed && !s.hasTasks() && (s.resuming || s.isReleasePending()) {
		s.urgent = true
	}
}

// BuildRelease returns the request of a Release step.
func (s *State) BuildRelease() Request {
	req := s.BuildRequest()
	req.Generation = s.tasks.generation
	for _, slice := range s.tasks.offer() {
		// The mark can pass unfinished tasks of other slices, because the group ignores it there.
		mark := s.processed.clone()
		for _, t := range s.tasks.window {
			if !t.finished && slice.Overlaps(t.item.Slice) {
				break
			}
			mark.advancePast(t)
		}
		req.Releases = append(req.Releases, RangeRelease{slice, mark})
	}
	return req
}

// SetTaskWorking is SetWorking for a task.
func (s *State) SetTaskWorking(t *Task, now Clock, working bool) {
	s.workingTasks = slices.DeleteFunc(s.workingTasks, func(o *Task) bool { return o == t })
	if working {
		t.workStart = now.Monotonic
		s.workingTasks = append(s.workingTasks, t)
	}
}

// isWorkOverdue reports whether the delivery or a task has exceeded WorkTimeout.
func (s *State) isWorkOverdue(now Clock) bool {
	limit := now.Monotonic - s.cfg.WorkTimeout
	return (s.working && s.workStart <= limit) || (len(s.workingTasks) > 0 && s.workingTasks[0].workStart <= limit)
}
