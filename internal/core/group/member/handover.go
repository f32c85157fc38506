package member

import (
	"slices"

	"github.com/malachilog/malachi/storage"
)

// A concurrent member hands a revoked range over in three stages, while its other ranges continue:
//
//	held     its tasks up to the last started one finish, and the later ones are parked
//	offered  the member has sent a release, so the parked tasks must never start
//	gone     the range has another owner, so its parked tasks and fetched records are dropped
//
// A parked task is unfinished, so no commit passes it, and it can still run if the revocation is
// withdrawn before the offer.
//
// If the broker cannot release single ranges, or an offer has failed, the member drains instead: it
// holds the whole keyspace, and then returns to its commit.

// maxOffers is the most releases that a broker takes in one call.
const maxOffers = 16

type handover struct {
	held     []hold
	offered  []storage.Slice
	gone     map[storage.Slice]uint64 // the first generation in which the member did not own it
	draining bool

	generation uint64 // of the last plan
	offeredIn  uint64 // the generation of the last offer; a release starts another
}

type hold struct {
	storage.Slice
	tasks int // unfinished, and not parked
}

func (h *handover) isHeld(s storage.Slice) bool {
	return slices.ContainsFunc(h.held, func(o hold) bool { return o.Overlaps(s) })
}

// isGone reports whether a record from a page of this generation is of a range that has been
// released since. The record stays void even if the range has returned.
func (h *handover) isGone(s storage.Slice, generation uint64) bool {
	for released, since := range h.gone {
		if generation < since && released.Overlaps(s) {
			return true
		}
	}
	return false
}

func (h *handover) countHeld(t *Task, change int) {
	for i := range h.held {
		if h.held[i].Overlaps(t.item.Slice) {
			h.held[i].tasks += change
		}
	}
}

// plan applies the latest assignment. It must not be called while an offer is in flight.
func (c *scheduler) plan(a Assignment, mustDrain bool) {
	c.generation = a.Generation
	var owned []storage.Slice
	for _, s := range c.offered {
		if !slices.ContainsFunc(a.Owned, s.Overlaps) {
			c.dropRange(s)
			continue
		}
		owned = append(owned, s)
		// If the range is no longer revoked, it may have been released and have returned. Only the
		// group knows where to continue.
		mustDrain = mustDrain || a.Generation == c.offeredIn || !slices.Contains(a.Releasable, s)
	}
	c.offered, c.draining = owned, mustDrain
	wanted := a.Releasable
	if mustDrain {
		wanted = append([]storage.Slice{{}}, c.offered...)
	}
	if !slices.EqualFunc(c.held, wanted, func(h hold, s storage.Slice) bool { return h.Slice == s }) {
		c.holdSlices(wanted)
	}
}

// dropRange finishes the parked tasks of a released range. Commits can then pass them, which is
// safe because the group ignores the cursors of an earlier ownership (INV-G3).
func (c *scheduler) dropRange(s storage.Slice) {
	c.gone[s] = c.generation
	for _, t := range c.window {
		if !t.finished && s.Overlaps(t.item.Slice) {
			c.markFinished(t)
		}
	}
}

// holdSlices parks the tasks after the last started task of each slice, and no others. A commit has
// one offset for each range, so parking an earlier task would repeat the finished ones after it.
func (c *scheduler) holdSlices(wanted []storage.Slice) {
	c.held = nil
	for _, s := range wanted {
		c.held = append(c.held, hold{Slice: s})
	}
	unstarted := slices.Clone(wanted)
	for _, t := range slices.Backward(c.window) {
		if t.started {
			unstarted = slices.DeleteFunc(unstarted, t.item.Slice.Overlaps)
		}
		t.parked = slices.ContainsFunc(unstarted, t.item.Slice.Overlaps)
	}
	// Rebuild the queues, in which a started task is always first.
	clear(c.queues)
	clear(c.waiting)
	c.ready = slices.DeleteFunc(c.ready, func(t *Task) bool { return !t.started })
	for _, started := range []bool{true, false} {
		for _, t := range c.window {
			if t.started == started && !t.finished && !t.parked {
				c.enqueue(t)
				c.countHeld(t, 1)
			}
		}
	}
}

// listReleasable returns the held slices that have only parked tasks left. A member without tasks
// releases its ranges with a poll instead.
func (c *scheduler) listReleasable() (out []storage.Slice) {
	if c.draining || len(c.window) == 0 {
		return nil
	}
	for _, h := range c.held {
		if h.tasks == 0 && len(out) < maxOffers {
			out = append(out, h.Slice)
		}
	}
	return out
}

// offer returns the releasable slices, and records that the member sends their release.
func (c *scheduler) offer() []storage.Slice {
	out := c.listReleasable()
	for _, s := range out {
		if !slices.Contains(c.offered, s) {
			c.offered = append(c.offered, s)
		}
	}
	c.offeredIn = c.generation
	return out
}

// mustRewind reports whether a drain has ended, and has left records that must be fetched again.
func (c *scheduler) mustRewind() bool {
	return c.draining && c.isIdle() && len(c.window)+len(c.offered) > 0
}
