package member

import "slices"

// A bad record should delay only its key, so its backoffs free their handler. In an outage of the
// handler's database, that would let the whole window use its attempts at once, and become dead
// letters. The two cases differ in the results of first attempts:
//
//   - A task that fails soon after another keeps its handler during its backoffs. In an outage, at
//     most one task for each handler then uses its attempts at a time.
//   - Once first attempts succeed again, each success frees one kept handler.
//
// Retries say nothing about an outage, because those of scattered bad records can come all at once.

// healthyRun is the number of first attempts that must succeed in a row before a failure counts as
// a bad record. A few lucky calls in an outage do not reach it.
const healthyRun = 4

type outage struct {
	doubt   int     // the successes that are missing for a healthy run
	resting []*Task // they back off, and keep their handler
	// suspects are the unfinished tasks that have failed since the last healthy run.
	suspects []*Task
	// isConfirmed means that failures have come in a row, and cannot be those of one bad key.
	isConfirmed bool
}

// noteFailure must precede the first change of t.failed.
func (o *outage) noteFailure(t *Task) {
	if !t.failed {
		t.keepsHandler = o.doubt > 0
		// A resting task is first in its key's queue, so it has another key than t.
		o.isConfirmed = o.isConfirmed || (o.doubt == healthyRun && len(o.resting) > 0)
		o.doubt = healthyRun
		o.suspects = append(o.suspects, t)
	}
	if t.keepsHandler {
		o.resting = append(o.resting, t)
	}
}

func (o *outage) noteFinish(t *Task) {
	if t.failed {
		o.suspects = removeTask(o.suspects, t)
		return
	}
	o.doubt = max(o.doubt-1, 0)
	if o.doubt > 0 {
		return
	}
	o.suspects, o.isConfirmed = nil, false
	if len(o.resting) > 0 {
		o.resting[0].keepsHandler = false
		o.resting = o.resting[1:]
	}
}

func removeTask(tasks []*Task, t *Task) []*Task {
	return slices.DeleteFunc(tasks, func(other *Task) bool { return other == t })
}
