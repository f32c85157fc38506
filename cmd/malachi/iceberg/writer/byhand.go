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
	isRecorded, last, settled := false, int64(0), int64(0)
	step := func() (isDone bool, _ error) {
		if err := t.Load(ctx); err != nil {
			return false, err
		}
		if !isRecorded { // repeating a request whose outcome is unknown does no harm
			if err := record(ctx, t, req); err != nil {
				return false, err
			}
			isRecorded, last = true, t.State.Erasures.Total()
			if req.IsTopicGone {
				settled = last
			}
		}
		if t.State.Erasures.Done >= last {
			return true, nil
		}
		progress, err := t.Erase(ctx, time.Now().Add(maxSlice), settled)
		if progress.AwaitsRead {
			deps.Say("removed %s", terminal.Count(progress.Rows, "row"))
			progress.Obstacle = unreadRecords
		} else if progress.Completed > 0 {
			deps.Say("%s", DescribeCompletion(progress))
		}
		if progress.Set != nil {
			for i, key := range req.Keys {
				if progress.Set.IsUnmatched(key) {
					deps.Say("warning: found no row of key %d of %d: compare it with the columns _key and _key_bytes",
						i+1, len(req.Keys))
				}
			}
		}
		if progress.Obstacle != "" {
			return false, fmt.Errorf("%w: the erasure is recorded but incomplete, because %s", exit.ErrPartly,
				progress.Obstacle)
		}
		return false, err
	}
	for backoff := newBackoff(); ; {
		isDone, err := step()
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
