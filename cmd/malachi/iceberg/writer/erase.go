package writer

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

// obstacleDelay is the pause before an erasure that cannot complete is examined again.
const obstacleDelay = 10 * time.Minute

// unreadRecords is the obstacle of an erasure that awaits a read which cannot be made now.
const unreadRecords = "unread records of the topic can have its key: run `malachi-iceberg sync` or, if the topic " +
	"will never return, `malachi-iceberg erase` with --topic-is-gone"

// GroupPrefix starts the name of the consumer group that holds a table's position.
const GroupPrefix = "iceberg-"

// erasureVisits is what the erasures of one visit leave to the next.
type erasureVisits struct {
	// groupCursor is the position that the group is known to have, if hasGroup.
	groupCursor string
	hasGroup    bool
	// settled is how many erasures the table had before the last read that reached the end.
	settled   int64
	blockedAt time.Time
	obstacles reminder
}

// moveGroup commits the table's position, so that erase markers stay until the table has them. It
// follows the table's commit, which has recorded the markers before that position.
func (w *Writer) moveGroup(ctx context.Context, e *entry) (hasMore bool, _ error) {
	cursor := e.table.State.Cursor
	if (e.hasGroup && e.groupCursor == cursor) || e.isMissing {
		return false, nil
	}
	group := GroupPrefix + e.tableID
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
	progress, err := t.Erase(ctx, time.Now().Add(maxSlice), e.settled)
	if progress.AwaitsRead && e.isMissing {
		progress.Obstacle = unreadRecords
		t.SuspendErasing()
	}
	switch {
	case err != nil:
		return false, err
	case progress.Obstacle != "" && isLast:
		return false, fmt.Errorf("%w: an erasure is incomplete, because %s", exit.ErrPartly, progress.Obstacle)
	case progress.Obstacle != "":
		e.blockedAt = time.Now()
		if e.obstacles.isDue(progress.Obstacle) {
			w.deps.Say("topic %s: an erasure is incomplete, because %s", e.topic, progress.Obstacle)
		}
		return false, nil
	case progress.Completed > 0:
		w.erased.Add(progress.Completed)
		w.deps.Say("topic %s: %s", e.topic, DescribeCompletion(progress))
	}
	return t.IsErasing() || (!w.cfg.Follow && t.State.Erasures.Count > 0), nil
}

// DescribeCompletion reports complete erasures, without their keys.
func DescribeCompletion(p lake.Progress) string {
	text := fmt.Sprintf("completed %s, and removed %s", terminal.Count(p.Completed, "erasure"),
		terminal.Count(p.Rows, "row"))
	if p.Note != "" {
		text += "; " + p.Note
	}
	return text
}
