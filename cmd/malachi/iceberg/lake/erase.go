package lake

import (
	"context"
	"slices"
	"time"

	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
)

// Progress is the result of one call of Erase, even of one that fails.
type Progress struct {
	// Rows is how many rows the call has removed.
	Rows int64
	// Set has the erasures of which the call has found no more rows in the current snapshot, or is
	// nil.
	Set *ledger.ErasureSet
	// AwaitsRead means that some erasures need a read of the topic. Its unread records can bring
	// more rows or, if LacksErasures, its markers must restore the list.
	AwaitsRead, LacksErasures bool
	// Completed is the number of erasures that are now complete.
	Completed int64
	// Obstacle, if not empty, says why other erasures cannot complete yet, and what to do.
	Obstacle string
	// Note, if not empty, names copies that someone else deletes.
	Note string
}

// IsErasing reports whether Erase has begun a pass, and should be called again.
func (t *Table) IsErasing() bool { return t.pass != nil && !t.pass.isSuspended }

// SuspendErasing follows a result with AwaitsRead if that read cannot be made. The next call of
// Erase then includes the erasures that were requested since its pass began.
func (t *Table) SuspendErasing() { t.pass.isSuspended = true }

// Erase works on the pending erasures until about the deadline. It removes the rows of the listed
// erasures from the current snapshot, and then replaces their digests with a purge. It completes a
// purge once no snapshot or other file can hold the rows (INV-I2). settled is how many erasures the
// table had before its last read that reached the topic's end.
func (t *Table) Erase(ctx context.Context, deadline time.Time, settled int64) (Progress, error) {
	var progress Progress
	err := t.erase(ctx, deadline, settled, &progress)
	return progress, t.fail(ctx, err)
}

func (t *Table) erase(ctx context.Context, deadline time.Time, settled int64, progress *Progress) error {
	if err := t.checkWitnesses(ctx); err != nil {
		return err
	}
	list, missing, err := t.readErasures(ctx)
	if err != nil {
		return err
	}
	if t.State.Erasures.CountListed() == 0 {
		t.pass = nil
		return t.purge(ctx, t.State.Erasures.FindLastPurge(), progress)
	}
	p := t.continuePass(list, missing)
	p.deadline, p.hasWorked = deadline, false
	if isClean, err := p.rewrite(ctx, &progress.Rows); err != nil || !isClean {
		return err
	}
	purge, isKnown, err := p.planPurge(ctx)
	if err != nil || !isKnown {
		return err
	}
	progress.Set, progress.LacksErasures = p.set, missing > 0
	progress.AwaitsRead = missing > 0 || (p.set.RemovesLaterRows() && p.total > settled)
	// Erasures that await a read stay in the list, but their snapshots need not wait.
	if !progress.AwaitsRead {
		if err := p.recordPurge(ctx, purge, list[len(p.erasures):]); err != nil {
			return err
		}
		t.pass = nil
	}
	return t.purge(ctx, purge, progress)
}

// checkWitnesses turns the purges into a gap if a rollback has brought their rows back. The later
// commits of the call fail if anyone changes the main branch after this check.
func (t *Table) checkWitnesses(ctx context.Context) error {
	returned, err := t.findWitnesses(ctx, t.State.Erasures.Witnesses)
	if err != nil || len(returned) == 0 {
		return err
	}
	a := t.Begin()
	a.operation = table.OpReplace
	a.State.AbandonPurges()
	return a.Commit(ctx)
}

// continuePass returns the pass for the start of a list. A pass keeps to the erasures that it began
// with, so that a stream of markers cannot restart it.
func (t *Table) continuePass(list []ledger.Erasure, missing int64) *pass {
	if p := t.pass; p != nil && p.id == t.current.TableUUID() && p.missing == missing {
		n := len(p.erasures)
		// Another process can have finished these erasures, or have restored the list in another
		// order.
		isStart := n <= len(list) && slices.EqualFunc(p.erasures, list[:n], ledger.Erasure.Equal)
		if isStart && (!p.isSuspended || n == len(list)) {
			p.isSuspended = false
			return p
		}
	}
	set, _ := ledger.NewErasureSet(list) // readErasures has checked them
	t.pass = &pass{
		table: t, id: t.current.TableUUID(), erasures: list, set: set, missing: missing,
		total: t.State.Erasures.Total(), began: t.findPosition(),
		holds: map[string]bool{}, erasedRow: map[string]int64{},
	}
	return t.pass
}

// recordPurge drops the digests of a pass, which leaves the rest of the list. Its commit fails if
// anyone has changed the main branch since it was examined.
func (p *pass) recordPurge(ctx context.Context, purge ledger.Purge, rest []ledger.Erasure) error {
	witnesses, err := p.chooseWitnesses(ctx)
	if err != nil {
		return err
	}
	a := p.table.Begin()
	a.operation = table.OpReplace
	a.State.Erasures.BeginPurge(purge, rest, p.began)
	a.State.Erasures.UpdateWitnesses(witnesses, p.table.describeLineage())
	if err := a.storeErasures(ctx, rest); err != nil {
		return err
	}
	return a.Commit(ctx)
}
