package writer

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/pause"
)

// Request is what a person asks of a table.
type Request struct {
	// Keys are erased from all rows that the table has now. With IsText, they also match the text
	// of keys that have a schema.
	Keys   [][]byte
	IsText bool
	// AcceptsGaps declares that no gap so far hides an erasure that is still needed.
	AcceptsGaps bool
	// IsTopicGone declares that the table will get no more records, so no erasure waits for them.
	IsTopicGone bool
}

// EraseByHand records a request, and then removes the rows of all pending erasures. It needs no
// broker, and can run beside a Writer, which then helps.
func EraseByHand(ctx context.Context, t *lake.Table, req Request, deps Deps) error {
	var outages reminder
	job := &handJob{table: t, req: req, say: deps.Say}
	for backoff := newBackoff(); ; {
		isDone, err := job.step(ctx)
		if isDone || needsRepair(err) {
			return deps.Explain(err)
		}
		if err != nil && !errors.Is(err, lake.ErrChanged) && ctx.Err() == nil && outages.isDue(true) {
			deps.Say("%s; retrying", exit.Message(deps.Explain(err)))
		}
		if (err != nil && pause.For(ctx, backoff.Next()) != nil) || ctx.Err() != nil {
			return fmt.Errorf("%w: %w; run the command again to resume", exit.ErrPartly, exit.ErrInterrupted)
		}
	}
}

// handJob is one call of EraseByHand.
type handJob struct {
	table *lake.Table
	req   Request
	say   func(format string, args ...any)

	isRecorded bool
	// before is what the table had once the request was recorded.
	before      ledger.Pending
	removedRows int64
}

// step loads the table, and makes some progress.
func (j *handJob) step(ctx context.Context) (isDone bool, _ error) {
	t := j.table
	if err := t.Load(ctx); err != nil {
		return false, err
	}
	if !j.isRecorded { // repeating a request whose outcome is unknown does no harm
		if err := record(ctx, t, j.req); err != nil {
			return false, err
		}
		j.isRecorded, j.before = true, t.State.Erasures
	}
	if err := j.abandonLostErasures(ctx); err != nil {
		return false, err
	}
	if j.hasEnded() {
		return true, j.checkLosses()
	}
	settled := int64(0)
	if j.req.IsTopicGone {
		settled = j.before.Total()
	}
	progress, err := t.Erase(ctx, time.Now().Add(maxSlice), settled)
	j.report(progress)
	obstacle := progress.Obstacle
	if progress.AwaitsRead {
		obstacle = describeAwaitedRead(progress)
	}
	if err != nil || obstacle == "" || j.hasEnded() {
		return false, err
	}
	j.say("removed %s", terminal.Count(j.removedRows, "row"))
	return false, errors.Join(fmt.Errorf("%w: the erasure is recorded but incomplete, because %s", exit.ErrPartly,
		obstacle), j.checkLosses())
}

// abandonLostErasures records a gap for the erasures of a deleted list, unless the topic can
// restore some of them.
func (j *handJob) abandonLostErasures(ctx context.Context) error {
	t := j.table
	if t.State.Erasures.Origin != nil && !j.req.IsTopicGone {
		return nil
	}
	if isLacking, err := t.LacksErasures(ctx); err != nil || !isLacking {
		return err
	}
	a := t.Begin()
	if err := a.RestoreErasures(ctx, &ledger.Replay{}); err != nil {
		return err
	}
	return a.Commit(ctx)
}

// hasEnded reports whether as many erasures are complete or lost as the table had with the request.
func (j *handJob) hasEnded() bool {
	now := j.table.State.Erasures
	return now.Done+now.Lost >= j.before.Total()
}

// checkLosses fails if an erasure was lost during the job, because it can be the job's own
// (INV-I2).
func (j *handJob) checkLosses() error {
	lost := j.table.State.Erasures.Lost - j.before.Lost
	if lost == 0 {
		return nil
	}
	return fmt.Errorf("the table has lost %s, because %s: repeat the recent erasures, and then pass "+
		"--accept-gaps: %w", terminal.Count(lost, "pending erasure"), lossCauses, exit.ErrCheck)
}

func (j *handJob) report(progress lake.Progress) {
	j.removedRows += progress.Rows
	if progress.Completed > 0 {
		j.say("%s", describeCompletion(progress, j.removedRows))
		j.removedRows = 0
	}
	if progress.Set == nil {
		return
	}
	for i, key := range j.req.Keys {
		if progress.Set.IsUnmatched(key) {
			j.say("warning: found no row of key %d of %d: compare it with the columns _key and _key_bytes",
				i+1, len(j.req.Keys))
		}
	}
}

func record(ctx context.Context, t *lake.Table, req Request) error {
	if len(req.Keys) == 0 && (!req.AcceptsGaps || t.State.UncheckedSince.IsZero()) {
		return nil
	}
	a := t.Begin()
	var erasures []ledger.Erasure
	for _, key := range req.Keys {
		erasures = append(erasures, ledger.Erasure{
			Digest: ledger.DigestOf(key), MatchesText: req.IsText, Before: t.State.Rows, Requested: time.Now().UTC(),
		})
		a.State.Erasures.IsUrgent = true
	}
	if req.AcceptsGaps {
		a.State.UncheckedSince = time.Time{}
	}
	if err := a.RequestErasures(ctx, erasures); err != nil {
		return err
	}
	return a.Commit(ctx)
}
