package member

import "slices"

// A bad record should delay only its key, so its backoffs free their handler. In an outage of the
// handler's database, that would let the whole window use its attempts at once, and become dead
// letters. The two cases differ in the results of first attempts, so a failed task is a suspect
// until successful first attempts have made up the lead of the failed ones. Two rules apply:
//
//   - A suspect needs a turn to retry, and keeps it until it finishes. There are only as many turns
//     as tasks could run if each backoff kept its handler, and a turn lasts for all attempts and
//     backoffs of its task. That bounds the dead letters. A turn takes no handler from other tasks.
//   - Once the lead reaches outageLead, each suspect also keeps a handler, so few more can fail.
//
// Retries say nothing about an outage, because those of scattered bad records can come all at once.

// outageLead is so large that scattered bad records rarely reach it: about once in 50 million
// records if a tenth are bad. It does not depend on the number of handlers. Once all of them are
// kept, no first attempt runs that could show a mistake.
const outageLead = 8

type outage struct {
	lead     int // of failed over successful first attempts, from 0 to outageLead
	isOutage bool
	// isConfirmed means that the outage's failures cannot be those of one bad key.
	isConfirmed bool

	suspects map[*Task]bool // the unfinished tasks that have failed since the lead was 0
	resting  int            // the suspects that are not running
	turns    map[*Task]bool // the suspects that may retry
	// deferred are the suspects that have ended a backoff without a turn. Another task then has a
	// turn, and passes it on when it finishes.
	deferred []*Task
}

// noteFailure must precede the first change of t.failed.
func (c *scheduler) noteFailure(t *Task) {
	if !t.failed {
		// A suspect is first in its key's queue, so it has another key than t.
		c.isConfirmed = c.isConfirmed || (c.lead == outageLead && len(c.suspects) > 0)
		c.lead = min(c.lead+1, outageLead)
		c.isOutage = c.isOutage || c.lead == outageLead
		c.suspects[t] = true
	}
	if !c.suspects[t] {
		return
	}
	c.resting++
	if c.hasFreeTurn() {
		c.turns[t] = true
	}
}

// hasFreeTurn allows only one turn if the member has read past a full backlog. If backoffs kept
// their handlers, it might not have found a second key.
func (c *scheduler) hasFreeTurn() bool {
	return len(c.turns) == 0 || (len(c.turns) < c.limit && !c.isBacklogFull(true))
}

func (c *scheduler) noteFinish(t *Task) {
	delete(c.suspects, t)
	delete(c.turns, t)
	if !t.failed {
		c.lead = max(c.lead-1, 0)
	}
	if c.lead == 0 {
		c.ready = append(c.ready, c.deferred...)
		c.backingOff -= len(c.deferred)
		clear(c.suspects)
		clear(c.turns)
		c.isOutage, c.isConfirmed, c.resting, c.deferred = false, false, 0, nil
	}
	c.passTurns()
}

// passTurns gives the free turns to deferred tasks. Each first waits as long as its attempt and its
// backoff took, because a turn that began with the retry would make a dead letter too soon.
func (c *scheduler) passTurns() {
	for len(c.deferred) > 0 && c.hasFreeTurn() {
		t := c.deferred[0]
		c.deferred = c.deferred[1:]
		c.turns[t], t.RepeatsBackoff = true, true
		c.retry(t)
	}
}

// retry ends the backoff of a task.
func (c *scheduler) retry(t *Task) {
	switch {
	case c.turns[t]:
		// It goes first, because the other ready tasks may wait for the handler that it keeps.
		c.backingOff--
		c.ready = slices.Insert(c.ready, 0, t)
	case c.suspects[t]:
		c.deferred = append(c.deferred, t)
		c.passTurns()
	default:
		c.backingOff--
		c.ready = append(c.ready, t)
	}
}
