package member

import "slices"

// A bad record should delay only its key, so its backoffs free their handler. In an outage of the
// handler's database, that would let the whole window use its attempts at once, and become dead
// letters. The two cases differ in the results of first attempts:
//
//   - An outage begins when failures lead successes by outageLead. The tasks that have built up the
//     lead, and those that fail later, then keep their handlers during their backoffs. At most one
//     task for each handler uses its attempts at a time.
//   - It ends when successes have made up the lead. Each success then frees one kept handler.
//
// Retries say nothing about an outage, because those of scattered bad records can come all at once.

// outageLead is so large that scattered bad records rarely reach it: about once in 50 million
// records if a tenth are bad. It does not depend on the number of handlers. Once all of them are
// kept, no first attempt runs that could show a mistake.
const outageLead = 8

type outage struct {
	lead     int // of failed over successful first attempts, from 0 to outageLead
	isOutage bool
	resting  []*Task // they back off, and keep their handler
	// suspects are the unfinished tasks that have failed since the lead was 0.
	suspects []*Task
	// isConfirmed means that the outage's failures cannot be those of one bad key.
	isConfirmed bool
}

// noteFailure must precede the first change of t.failed.
func (o *outage) noteFailure(t *Task) {
	if !t.failed {
		// A resting task is first in its key's queue, so it has another key than t.
		o.isConfirmed = o.isConfirmed || (o.lead == outageLead && len(o.resting) > 0)
		o.lead = min(o.lead+1, outageLead)
		o.isOutage = o.isOutage || o.lead == outageLead
		o.suspects = append(o.suspects, t)
	}
	// Bad records from before the outage keep no handler, or they would delay the recovery.
	if o.isOutage && slices.Contains(o.suspects, t) {
		t.keepsHandler = true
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
	o.lead = max(o.lead-1, 0)
	if o.lead > 0 {
		return
	}
	o.suspects, o.isOutage, o.isConfirmed = nil, false, false
	if len(o.resting) > 0 {
		o.resting[0].keepsHandler = false
		o.resting = o.resting[1:]
	}
}

func removeTask(tasks []*Task, t *Task) []*Task {
	return slices.DeleteFunc(tasks, func(other *Task) bool { return other == t })
}
