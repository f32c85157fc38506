package member

import (
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Task is a delivered record that the application handles while it receives later ones. Tasks
// finish in any order, and the processed position stays below the oldest unfinished one.
type Task struct {
	item     Item
	fetched  string // the end of its page
	next     string // if not empty, the cursor of a page that begins before any later task
	finished bool

	workStart storage.Time
}

// Detach turns the delivered item into a task, after which EndDelivery has no effect. While there
// are tasks, every finished delivery must be one. It needs automatic commits without CanFlush.
func (s *State) Detach() *Task {
	t := &Task{item: s.delivered, fetched: s.fetched}
	s.pending = false
	s.tasks = append(s.tasks, t)
	return t
}

// Tasks counts the tasks from the oldest unfinished one on. A crash would repeat them all.
func (s *State) Tasks() int { return len(s.tasks) }

// FinishTask records that the application has finished a task. If it gives one up instead, the
// driver must end the loop or the membership.
func (s *State) FinishTask(t *Task) {
	t.finished = true
	for len(s.tasks) > 0 && s.tasks[0].finished {
		oldest := s.tasks[0]
		s.tasks = s.tasks[1:]
		s.unflushed = true
		s.processed.advance(oldest.item, oldest.fetched)
		if oldest.next != "" {
			s.processed = Mark{Cursor: oldest.next}
		}
	}
}

// SetTaskWorking is SetWorking for a task.
func (s *State) SetTaskWorking(t *Task, now Clock, working bool) {
	s.workingTasks = slices.DeleteFunc(s.workingTasks, func(o *Task) bool { return o == t })
	if working {
		t.workStart = now.Monotonic
		s.workingTasks = append(s.workingTasks, t)
	}
}

// mustDrain reports whether the member is about to give up ranges in which it may have tasks.
func (s *State) mustDrain() bool {
	mustRelease := s.isReleasePending()
	return len(s.tasks) > 0 && s.lost == nil && (s.atEnd || mustRelease)
}

// isWorkOverdue reports whether the delivery or a task has exceeded WorkTimeout.
func (s *State) isWorkOverdue(now Clock) bool {
	limit := now.Monotonic - s.cfg.WorkTimeout
	return (s.working && s.workStart <= limit) || (len(s.workingTasks) > 0 && s.workingTasks[0].workStart <= limit)
}
