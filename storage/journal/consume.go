package journal

import (
	"context"
	"slices"
	"time"
)

const (
	// GatherBytes is how much of small appends makes the consumer stop waiting for more.
	GatherBytes = 8 << 20
	// smallBytes is the mean size of appends below which the number of writes decides their cost.
	smallBytes = 16 << 10
)

// hasOnlySmallAppends reports whether the consumer gains by delaying a group. Callers wait for
// entries of the other kinds to be applied, and an empty group means that the journal is idle.
func (g *group) hasOnlySmallAppends() bool {
	return len(g.entries) > 0 && g.bytes <= smallBytes*int64(len(g.entries)) &&
		!slices.ContainsFunc(g.entries, func(e Entry) bool { return e.Kind != KindAppend })
}

// Await waits until durable groups should be taken with TryNext. Small appends are left for up to
// delay, so that the consumer can write those of a segment together. It returns ctx's error, or the
// storage failure once every durable group was taken. One consumer only.
func (j *Journal) Await(ctx context.Context, delay time.Duration) error {
	var overdue <-chan time.Time
	for {
		j.mu.Lock()
		waiting, needed, failed := len(j.durable) > 0, j.isNeeded(), j.failed
		j.mu.Unlock()
		switch {
		case needed, waiting && failed != nil:
			return nil
		case failed != nil:
			return failed
		case waiting && overdue == nil:
			overdue = time.After(delay)
		}
		select {
		case <-j.ready:
		case <-overdue:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// EndDelay ends the delay of all groups whose Done functions have been called.
func (j *Journal) EndDelay() {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.needed = j.seq
	if j.isNeeded() {
		j.signal(j.ready)
	}
}

// isNeeded reports whether the oldest durable group must not be delayed. Called with mu held.
func (j *Journal) isNeeded() bool { return len(j.durable) > 0 && j.durable[0].Number <= j.needed }

// TryNext returns the oldest durable group that was not taken yet, if there is one. Otherwise it
// returns the storage failure, if any.
func (j *Journal) TryNext() (Group, bool, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if len(j.durable) > 0 {
		g := j.durable[0]
		j.durable[0] = Group{}
		j.durable, j.gathered = j.durable[1:], j.gathered-g.Bytes
		return g, true, nil
	}
	j.durable = nil
	return Group{}, false, j.failed
}

// Applied releases a group whose data the consumer no longer needs. Call it once per group.
func (j *Journal) Applied(g Group) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.pending -= g.Bytes
	if g.lent != nil {
		j.lent, j.lentBytes = j.lent-1, j.lentBytes-len(g.lent.buf)
		j.recycleBuffer(g.lent)
	}
}
