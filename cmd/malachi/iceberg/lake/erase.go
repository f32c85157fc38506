package lake

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const erasuresName = "erasures.json"

// RequestErasures makes the attempt record some erasures. The commit that passes a marker must do
// so, or a crash could forget it (INV-I2).
func (a *Attempt) RequestErasures(ctx context.Context, erasures []ledger.Erasure) error {
	if len(erasures) == 0 {
		return nil
	}
	pending, err := a.table.readErasures(ctx)
	if err == nil {
		err = a.storeErasures(ctx, append(pending, erasures...), 0)
	}
	return a.table.fail(ctx, err)
}

func (t *Table) readErasures(ctx context.Context) (pending []ledger.Erasure, _ error) {
	p := t.State.Erasures
	if p.Count == 0 {
		return nil, nil
	}
	if err := t.readJSON(ctx, p.File, &pending); err != nil {
		return nil, err
	}
	if _, ok := ledger.NewErasureSet(pending); !ok || int64(len(pending)) != p.Count {
		return nil, fmt.Errorf("%s is damaged: restore it: %w", t.current.place.locate(p.File), ledger.ErrUnfit)
	}
	return pending, nil
}

func (a *Attempt) storeErasures(ctx context.Context, pending []ledger.Erasure, completed int64) (err error) {
	var key string
	if len(pending) > 0 {
		key, err = a.writeJSON(ctx, erasuresName, pending)
	}
	a.State.Erasures = a.State.Erasures.With(key, pending, completed)
	return err
}

// Progress is the result of one call of Erase.
type Progress struct {
	// Completed is the number of erasures that are now complete.
	Completed int64
	// Rows is how many rows this process has removed for them.
	Rows int64
	// AwaitsRead means that their rows are gone, but the topic's unread records can bring more.
	AwaitsRead bool
	// Set has the erasures whose rows are gone, or is nil.
	Set *ledger.ErasureSet
	// Obstacle, if not empty, says why they cannot complete yet, and what to do.
	Obstacle string
	// Note, if not empty, names copies that someone else deletes.
	Note string
}

// IsErasing reports whether Erase has begun a pass, and should be called again.
func (t *Table) IsErasing() bool { return t.pass != nil && !t.pass.isBlocked }

// SuspendErasing follows a result with AwaitsRead if that read cannot be made. The next call of Erase
// then includes the erasures that were requested since its pass began.
func (t *Table) SuspendErasing() { t.pass.isBlocked = true }

// Erase works on the pending erasures until about the deadline. It keeps no phase: each call looks
// at the table as it is, and completes the erasures only if it finds none of their rows in any
// snapshot, and has deleted all other files (INV-I2). settled is how many erasures the table had
// before its last read that reached the topic's end.
func (t *Table) Erase(ctx context.Context, deadline time.Time, settled int64) (Progress, error) {
	progress, err := t.erase(ctx, deadline, settled)
	return progress, t.fail(ctx, err)
}

func (t *Table) erase(ctx context.Context, deadline time.Time, settled int64) (progress Progress, _ error) {
	p, err := t.continuePass(ctx)
	if p == nil {
		return progress, err
	}
	p.deadline, p.hasWorked = deadline, false
	if isClean, err := p.rewrite(ctx); err != nil || !isClean {
		return progress, err
	}
	holding, isKnown, err := p.findHoldingSnapshots(ctx)
	if err != nil || !isKnown {
		return progress, err
	}
	if progress.Obstacle, err = t.purge(ctx, holding); err != nil || progress.Obstacle != "" {
		p.isBlocked = err == nil
		return progress, err
	}
	if p.set.RemovesLaterRows() && p.done+p.count > settled {
		return Progress{AwaitsRead: true, Rows: p.rows, Set: p.set}, nil
	}
	if err := t.completeErasures(ctx, p.count); err != nil {
		return progress, err
	}
	progress.Completed, progress.Rows, progress.Set, t.pass = p.count, p.rows, p.set, nil
	if t.isMaintainedByCatalog() {
		progress.Note = "the catalog deletes the replaced files, after the time that its settings give"
	}
	return progress, nil
}

// continuePass returns nil if no erasure is pending. A pass keeps to the erasures that it began
// with, so that a stream of markers cannot restart it.
func (t *Table) continuePass(ctx context.Context) (*pass, error) {
	pending, p := t.State.Erasures, t.pass
	isValid := p != nil && p.id == t.current.TableUUID() && p.done == pending.Done
	if isValid && (!p.isBlocked || p.count == pending.Count) {
		p.isBlocked = false
		return p, nil
	}
	t.pass = nil
	erasures, err := t.readErasures(ctx)
	if len(erasures) == 0 {
		return nil, err
	}
	set, _ := ledger.NewErasureSet(erasures) // readErasures has checked them
	t.pass = &pass{
		table: t,
		id:    t.current.TableUUID(),
		done:  pending.Done,
		count: pending.Count,
		set:   set,
		holds: map[string]bool{},
	}
	return t.pass, nil
}

// purge removes the snapshots that hold erased rows, and then all files that no snapshot needs. It
// returns what has prevented that, or "".
func (t *Table) purge(ctx context.Context, holding map[int64]bool) (obstacle string, _ error) {
	ids, blocking := ledger.PlanPurge(t.describeSnapshots(), func(id int64) bool { return holding[id] })
	switch {
	case t.isMaintainedByCatalog() && len(holding) > 0:
		return "older snapshots hold the rows until the catalog expires them", nil
	case t.isMaintainedByCatalog():
		return "", nil
	case !t.mayDelete():
		return "the table's property gc.enabled forbids deleting files: set it to true", nil
	}
	if len(ids) > 0 {
		a := t.Begin()
		a.operation = table.OpReplace
		if err := a.expire(ctx, ids); err != nil {
			return "", err
		}
		if err := a.Commit(ctx); err != nil {
			return "", err
		}
	}
	// This also deletes the files of failed attempts. One that can still commit began with a
	// snapshot that has none of the rows.
	if err := t.sweep(ctx); err != nil {
		return "", err
	}
	if len(blocking) > 0 {
		return fmt.Sprintf("the rows are kept by the %s: drop it", strings.Join(blocking, " and the ")), nil
	}
	return t.findLeftovers(ctx)
}

// findLeftovers names a data file that can hold erased rows, and that the writer must not delete.
// It also shows whether the store has really deleted the writer's own.
func (t *Table) findLeftovers(ctx context.Context) (obstacle string, _ error) {
	needed, directories, current := t.listNeeded(t.current.Snapshots()), t.findDirectories(), t.findSequence()
	err := objectstore.Each(ctx, t.current.place.Bucket, "data/", func(object objectstore.Info) error {
		key := object.Key
		switch {
		case needed[key] || obstacle != "":
		case directories.HasEnded(key, current):
			return objectstore.DeleteAndVerify(ctx, t.current.place.Bucket, []string{key})[0]
		case !strings.HasPrefix(key, directories.ListRoots()[0]) && strings.HasSuffix(key, ".parquet"):
			obstacle = fmt.Sprintf("another engine or an earlier table has left %s, which no snapshot lists: delete "+
				"such files if nothing else needs them", t.current.place.locate(key))
		}
		return nil
	})
	return obstacle, err
}

// completeErasures drops the oldest requests. Its commit fails if anyone has changed the snapshots
// since they were examined.
func (t *Table) completeErasures(ctx context.Context, count int64) error {
	pending, err := t.readErasures(ctx)
	if err != nil {
		return err
	}
	a := t.Begin()
	a.operation = table.OpReplace
	if err := a.storeErasures(ctx, slices.Clip(pending[count:]), count); err != nil {
		return err
	}
	if err := a.Commit(ctx); err != nil || t.isMaintainedByCatalog() {
		return err
	}
	return t.sweep(ctx) // for the digests
}
