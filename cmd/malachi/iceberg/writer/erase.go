package writer

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/storage/compaction"
)

// obstacleDelay is the pause before an erasure that cannot complete is examined again.
const obstacleDelay = 10 * time.Minute

// lossCauses says how a table can lose pending erasures.
const lossCauses = "another program deleted their list or rolled the table back"

// erasureVisits is what the erasures of one visit leave to the next.
type erasureVisits struct {
	// groupCursor is the position that the group is known to have, if hasGroup.
	groupCursor string
	hasGroup    bool
	// settled is how many erasures the table had before the last read that reached the end.
	settled int64
	// removedRows counts the rows of the erasures whose completion is not reported yet.
	removedRows int64
	blockedAt   time.Time
	obstacles   reminder
}

// moveGroup commits the table's position, so that erase markers stay until the table no longer
// needs them. It follows the table's commit.
func (w *Writer) moveGroup(ctx context.Context, e *entry) (hasMore bool, _ error) {
	cursor := e.table.State.FindGroupCursor()
	if (e.hasGroup && e.groupCursor == cursor) || e.isMissing {
		return false, nil
	}
	group := compaction.TableGroupPrefix + e.tableID
	if err := w.deps.Source.MoveGroup(ctx, e.topic, group, cursor); err != nil {
		return false, fmt.Errorf("commit the position to the group %s: %w", group, err)
	}
	e.groupCursor, e.hasGroup = cursor, true
	return false, nil
}

func (w *Writer) erase(ctx context.Context, e *entry) (hasMore bool, _ error) {
	t, pending := e.table, e.table.State.Erasures
	pending.IsUrgent = pending.IsUrgent || e.isMissing // no more markers can come
	isDue := pending.IsDue(time.Now()) && time.Since(e.blockedAt) >= obstacleDelay
	isLast := !w.cfg.Follow && !e.hasMore && pending.Count > 0
	if !isDue && !isLast && !t.IsErasing() {
		return false, nil
	}
	before := t.State.FindGroupCursor()
	// A failure of the cluster does not keep the other erasures from removing their rows.
	readErr := w.restoreErasures(ctx, e)
	if !t.IsLoaded() {
		return false, readErr
	}
	progress, err := t.Erase(ctx, time.Now().Add(maxSlice), e.settled)
	e.removedRows += progress.Rows
	if err != nil {
		return false, err
	}
	if progress.Completed > 0 {
		w.erased.Add(progress.Completed)
		w.deps.Say("topic %s: %s", e.topic, describeCompletion(progress, e.removedRows))
		e.removedRows = 0
	}
	if readErr != nil {
		return false, readErr
	}
	if t.State.FindGroupCursor() != before {
		if _, err := w.moveGroup(ctx, e); err != nil {
			return false, err
		}
	}
	switch {
	case progress.AwaitsRead && e.isMissing:
		t.SuspendErasing()
		return false, w.reportObstacle(e, describeAwaitedRead(progress), isLast)
	case t.IsErasing() || (!w.cfg.Follow && t.State.Erasures.CountListed() > 0):
		return true, nil // an obstacle must not keep these rows in the current snapshot
	case progress.Obstacle != "":
		return false, w.reportObstacle(e, progress.Obstacle, isLast)
	}
	return false, nil
}

// reportObstacle returns an error if the run ends with this visit.
func (w *Writer) reportObstacle(e *entry, obstacle string, isLast bool) error {
	if isLast {
		return fmt.Errorf("%w: an erasure is incomplete, because %s", exit.ErrPartly, obstacle)
	}
	e.blockedAt = time.Now()
	if e.obstacles.isDue(obstacle) {
		w.deps.Say("topic %s: an erasure is incomplete, because %s", e.topic, obstacle)
	}
	return nil
}

// restoreErasures replaces a deleted list of erasures. If the topic is missing, its markers can
// return by an undelete, so only a person can declare them lost.
func (w *Writer) restoreErasures(ctx context.Context, e *entry) error {
	t, origin := e.table, e.table.State.Erasures.Origin
	if origin != nil && e.isMissing {
		return nil
	}
	if isLacking, err := t.LacksErasures(ctx); err != nil || !isLacking {
		return err
	}
	var markers []ledger.Erasure
	if origin != nil {
		var err error
		if markers, err = w.readMarkers(ctx, e.topic, *origin, t.State.Cursor); err != nil {
			return fmt.Errorf("read the pending erase markers again: %w", err)
		}
	}
	a := t.Begin()
	if err := a.RestoreErasures(ctx, markers); err != nil {
		return err
	}
	return a.Commit(ctx)
}

// readMarkers returns the erasures that a topic has between two cursors. It ignores gaps and
// damaged batches, because the table's count shows whether they have hidden a marker.
func (w *Writer) readMarkers(ctx context.Context, topic, from, until string) (markers []ledger.Erasure, _ error) {
	cfg := client.ConsumeConfig{Until: client.Cursor(until), IDs: true, MaxBytes: pageBytes, OnGap: func(client.Gap) {}}
	if from != "" {
		cfg.From = client.Cursor(from)
	}
	consumer, err := w.deps.Source.Consume(topic, cfg)
	if err != nil {
		return nil, err
	}
	for record, err := range consumer.Records(ctx) {
		if _, isDamaged := errors.AsType[*client.BatchError](err); err != nil && !isDamaged {
			return nil, err
		}
		if record.EraseMarker {
			markers = append(markers, describeMarker(&record))
		}
	}
	return markers, nil
}

// describeAwaitedRead returns the obstacle of erasures that await a read which cannot be made now.
func describeAwaitedRead(p lake.Progress) string {
	cause := "unread records of the topic can have its key"
	if p.LacksErasures {
		cause = "another program deleted the list of pending erasures, which only the topic can restore"
	}
	return cause + ": run `malachi-iceberg sync` or, if the topic will never return, `malachi-iceberg erase` with " +
		"--topic-is-gone"
}

// describeCompletion reports complete erasures, without their keys.
func describeCompletion(p lake.Progress, removedRows int64) string {
	text := fmt.Sprintf("completed %s, and removed %s", terminal.Count(p.Completed, "erasure"),
		terminal.Count(removedRows, "row"))
	if p.Note != "" {
		text += "; " + p.Note
	}
	return text
}
