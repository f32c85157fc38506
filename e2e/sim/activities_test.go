package sim

import (
	"slices"
	"strings"
	"time"
)

// activity is an operation that continues while later steps run.
type activity struct {
	// owner has at most one activity at a time.
	owner string
	// conflicts lists the kinds of step before which it ends, besides endsEverything. The manual
	// promises no single result for those overlaps.
	conflicts string
	// done is closed when it has ended by itself. It is nil if only finish ends it.
	done chan struct{}
	// finish ends it or waits for that, and then updates and checks the model.
	finish func()
}

// endsEverything lists the kinds that stop all clients, or that make their calls fail.
var endsEverything = strings.Fields(`restore recover recover-several day delete-policy corrupt-objects
	lose-objects fill-disks`)

// reductions are the kinds that can make a topic delete its newest records.
const reductions = " recreate late-commit trim trim-older retention size-limit move-retention bind override protect "

// startCall runs work in the background. Only finish may use the model.
func (r *run) startCall(owner, conflicts string, work, finish func()) *activity {
	done := make(chan struct{})
	go func() {
		defer close(done)
		work()
	}()
	a := &activity{owner, conflicts, done, func() {
		<-done
		finish()
	}}
	r.activities = append(r.activities, a)
	r.sleepUpTo(10 * time.Millisecond) // the next step meets any phase of it
	return a
}

// finishWhere ends the selected activities, including any that this starts.
func (r *run) finishWhere(selects func(*activity) bool) {
	for {
		i := slices.IndexFunc(r.activities, selects)
		if i < 0 {
			return
		}
		a := r.activities[i]
		r.activities = slices.Delete(r.activities, i, i+1)
		a.finish()
	}
}

func (r *run) finishOwn(owner string) {
	r.finishWhere(func(a *activity) bool { return a.owner == owner })
}

// finishCalls leaves open transactions and followers running.
func (r *run) finishCalls() {
	r.endStall()
	r.finishWhere(func(a *activity) bool { return a.done != nil })
}

// finishWrites also commits the open transactions.
func (r *run) finishWrites() {
	r.finishCalls()
	for _, name := range writerNames {
		r.finishOwn(name)
	}
}

func (r *run) finishAll() {
	r.finishWrites()
	r.finishWhere(func(*activity) bool { return true })
	r.closeWriters()
}

// finishBefore ends the activities that are done, or that must not overlap a kind of step.
func (r *run) finishBefore(kind string) {
	if slices.Contains(endsEverything, kind) {
		r.finishAll()
	}
	r.finishWhere(func(a *activity) bool {
		select {
		case <-a.done:
			return true
		default:
			return slices.Contains(strings.Fields(a.conflicts), kind)
		}
	})
}

// release ends a stall, and waits for the calls in progress.
func (r *run) release(step) string {
	r.finishCalls()
	return ""
}
